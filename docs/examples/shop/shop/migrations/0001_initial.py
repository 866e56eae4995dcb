from django.db import migrations, models


def primary_key():
    return "id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")


class Migration(migrations.Migration):
    initial = True

    operations = (
        migrations.CreateModel(
            "Order",
            [
                primary_key(),
                ("reference", models.SlugField(unique=True)),
                ("customer", models.TextField()),
                ("cents", models.PositiveIntegerField()),
            ],
        ),
        migrations.CreateModel(
            "Invoice",
            [
                primary_key(),
                ("reference", models.SlugField(unique=True)),
                ("cents", models.PositiveIntegerField()),
                ("is_sent", models.BooleanField(default=False)),
            ],
        ),
    )
