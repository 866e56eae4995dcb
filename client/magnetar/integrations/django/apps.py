"""Registers the application and its system checks with Django."""

from django.apps import AppConfig
from django.core import checks
from django.db.backends.signals import connection_created

from magnetar.integrations.django._schemas import check_declared_schemas
from magnetar.integrations.django._settings import check_settings, check_task_signals
from magnetar.integrations.django._sqlite import check_transaction_modes, watch_conflicts


class MagnetarConfig(AppConfig):  # type: ignore[misc]
    name = "magnetar.integrations.django"
    label = "magnetar"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_settings)
        checks.register(check_task_signals)
        checks.register(check_transaction_modes)
        checks.register(check_declared_schemas, "magnetar", deploy=True)
        connection_created.connect(watch_conflicts)
