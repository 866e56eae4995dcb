"""The setting MAGNETAR, and the shared client that connects with it."""

import sys
import weakref
from collections.abc import Mapping
from typing import Any

import django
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


def check_task_signals(**_: object) -> list[Any]:
    """Warns about receivers of the backport's signals, because workers send Django's own where it has them."""
    signals = sys.modules.get("django_tasks.signals")
    if (
        django.VERSION < (6, 0)
        or signals is None
        or "magnetar.integrations.django.tasks" not in str(getattr(settings, "TASKS", ""))
    ):
        return []
    names = ("task_enqueued", "task_started", "task_finished")
    modules = {getattr(one, "__module__", "") for name in names for one in _receivers_of(getattr(signals, name))}
    return [
        checks.Warning(
            f"{module} has a receiver for django_tasks.signals, which Magnetar's backend does not send on Django 6",
            hint="Import the signals from django.tasks.signals.",
            id="magnetar.W004",
        )
        for module in sorted(modules)
        if not module.startswith("django_tasks.")
    ]


def _receivers_of(signal: Any) -> list[object]:
    return [entry[1]() if isinstance(entry[1], weakref.ref) else entry[1] for entry in signal.receivers]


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
