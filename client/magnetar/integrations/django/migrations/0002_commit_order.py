"""Creates the trigger that puts the outbox's rows into the order of their commits."""

from typing import Any

from django.db import migrations

from magnetar.integrations.outbox._trigger import CREATE_TRIGGER, DROP_TRIGGER


class _InPostgres(migrations.RunSQL):  # type: ignore[misc]
    """Unlike a function, this operation is part of the output of `sqlmigrate`."""

    def database_forwards(self, app_label: str, schema_editor: Any, *states: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_forwards(app_label, schema_editor, *states)

    def database_backwards(self, app_label: str, schema_editor: Any, *states: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_backwards(app_label, schema_editor, *states)


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies = (("magnetar", "0001_initial"),)

    operations = (_InPostgres([CREATE_TRIGGER], [DROP_TRIGGER], hints={"model_name": "outboxrow"}),)
