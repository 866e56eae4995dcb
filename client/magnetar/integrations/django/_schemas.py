"""The part of `manage.py check --deploy` that asks the registry about the project's schemas."""

from typing import Any

from django.conf import settings
from django.core import checks
from django.urls import get_resolver
from django.utils.module_loading import autodiscover_modules

from magnetar.integrations.django._settings import client
from magnetar.integrations.outbox import check_schemas


def check_declared_schemas(**_: object) -> list[Any]:
    """Warns about each schema that its topic would refuse, among those of models, views, workers and tasks."""
    try:
        if getattr(settings, "ROOT_URLCONF", None):
            get_resolver().url_patterns  # noqa: B018  # This imports the views.
        autodiscover_modules("workers", "tasks")
        found = check_schemas(client)
    except Exception as error:  # The project's modules can raise any exception, and this check only ever warns.
        return [
            checks.Warning(
                f"the schemas of the outboxes and producers could not be checked: {type(error).__name__}: {error}",
                hint="Run this check where the cluster of the setting MAGNETAR can be reached.",
                id="magnetar.W003",
            )
        ]
    return [
        checks.Warning(
            f"the topic {one.topic} would refuse this project's messages: {problem}",
            hint="Give each new field a default, and declare several classes of one topic as a union.",
            id="magnetar.W002",
        )
        for one in found
        for problem in one.problems
    ]
