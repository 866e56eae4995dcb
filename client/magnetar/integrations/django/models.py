"""The outbox table as a model, so that Django migrates it and empties it between tests.

The columns are those of `magnetar.integrations.outbox.table_sql`.
"""

from django.db import models
from django.db.models.functions import Now


class OutboxRow(models.Model):  # type: ignore[misc]
    """A message that has not been published yet. `error` is set if the relay could not publish it."""

    idempotency_key = models.TextField()
    topic = models.TextField()
    message_key = models.BinaryField(null=True)
    payload = models.BinaryField()
    properties = models.TextField(null=True)
    value_schema = models.TextField(null=True)
    event_time_us = models.BigIntegerField(null=True)
    due_time_us = models.BigIntegerField(null=True)
    created_at = models.DateTimeField(db_default=Now())
    attempts = models.IntegerField(db_default=0)
    error = models.TextField(null=True)
    retry_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "magnetar_outbox"
        default_permissions = ()
        indexes = (
            models.Index(fields=["retry_at"], name="magnetar_outbox_failed", condition=models.Q(error__isnull=False)),
        )
