from django.db import models


class Order(models.Model):
    reference = models.SlugField(unique=True)
    customer = models.TextField()
    cents = models.PositiveIntegerField()


class Invoice(models.Model):
    reference = models.SlugField(unique=True)
    cents = models.PositiveIntegerField()
    is_sent = models.BooleanField(default=False)
