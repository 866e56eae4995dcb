"""What the management commands share: their log, and errors without a traceback."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management import CommandError

from magnetar.client.errors import MagnetarError


@contextmanager
def reporting_to(stream: Any) -> Iterator[None]:
    """Logs to the stream unless the project's LOGGING has a handler, and turns Magnetar's errors into CommandError."""
    log, handler = logging.getLogger("magnetar"), logging.StreamHandler(stream)
    level = log.level
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    if not log.hasHandlers():
        log.addHandler(handler)
        log.setLevel(level or logging.INFO)
    try:
        yield
    except MagnetarError as error:
        raise CommandError(str(error)) from error
    finally:
        log.removeHandler(handler)
        log.setLevel(level)
