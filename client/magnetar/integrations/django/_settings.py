"""The setting MAGNETAR, and the shared client that connects with it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from magnetar.client import sync
from magnetar.client.app import SharedClient

ARGUMENTS = {
    "SERVER": "servers",
    "TIMEOUT": "timeout",
    "TLS": "tls",
    "CA": "ca",
    "TOKEN": "token",
    "CERTIFICATE": "certificate",
    "CONTEXT": "context",
}
"""The argument of `connect` for each key of the setting."""


def _arguments() -> dict[str, Any]:
    """Raises ImproperlyConfigured."""
    given = getattr(settings, "MAGNETAR", {})
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured('the setting MAGNETAR must be a dict, such as {"SERVER": "localhost:7650"}')
    if unknown := [key for key in given if key not in ARGUMENTS]:
        raise ImproperlyConfigured(
            f"the setting MAGNETAR has the unknown key {unknown[0]!r}: use {', '.join(ARGUMENTS)}"
        )
    return {ARGUMENTS[key]: value for key, value in given.items() if value is not None}


def check_settings(**_: object) -> list[Any]:
    """Reports a misspelt key at the start, and not only when the first message is sent."""
    try:
        _arguments()
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="magnetar.E001")]
    return []


client = SharedClient(lambda: sync.connect(**_arguments()))


def _disconnect_on_change(setting: str, **_: object) -> None:
    """Lets `override_settings` redirect the producers and consumers that were declared at import time."""
    if setting == "MAGNETAR":
        client.close()


setting_changed.connect(_disconnect_on_change)
