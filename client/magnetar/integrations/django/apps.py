"""Registers the application and its system check with Django."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from magnetar.integrations.django._settings import check_settings


class MagnetarConfig(AppConfig):  # type: ignore[misc]
    name = "magnetar.integrations.django"
    label = "magnetar"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_settings)
