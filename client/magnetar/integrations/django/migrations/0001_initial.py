"""Creates the outbox table."""

from django.db import migrations, models
from django.db.models.functions import Now


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("idempotency_key", models.TextField()),
                ("topic", models.TextField()),
                ("message_key", models.BinaryField(null=True)),
                ("payload", models.BinaryField()),
                ("properties", models.TextField(null=True)),
                ("value_schema", models.TextField(null=True)),
                ("event_time_us", models.BigIntegerField(null=True)),
                ("due_time_us", models.BigIntegerField(null=True)),
                ("created_at", models.DateTimeField(db_default=Now())),
                ("attempts", models.IntegerField(db_default=0)),
                ("error", models.TextField(null=True)),
                ("retry_at", models.DateTimeField(null=True)),
            ],
            options={
                "db_table": "magnetar_outbox",
                "default_permissions": (),
                "indexes": [
                    models.Index(
                        fields=["retry_at"], name="magnetar_outbox_failed", condition=models.Q(error__isnull=False)
                    )
                ],
            },
        ),
    )
