from shop.models import Invoice

try:
    from django.tasks import task
except ImportError:  # Before Django 6.
    from django_tasks import task


@task
def send_invoice(invoice_id):
    Invoice.objects.filter(id=invoice_id).update(is_sent=True)
