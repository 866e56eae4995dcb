"""Finds the message keys that differ as text, but that a copy of the table may treat as the same key.

Pure: this module does no I/O.
"""

import re
import unicodedata
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

from magnetar.pipelines._model.json_values import json_text, object_of


def loose_form(key: str | bytes) -> str:
    """Returns a text that ignores the order, types, case and accents of a key's columns."""
    try:
        values = object_of(key.encode() if isinstance(key, str) else key)
    except ValueError:  # Another program has published this key.
        return ""
    return ascii(sorted((name.lower(), _loose(value)) for name, value in values.items()))


def _loose(value: object) -> str:
    text = (value if isinstance(value, str) else json_text(value)).strip()
    with suppress(ValueError):
        return str(UUID(text))
    with suppress(ArithmeticError):
        return str(Decimal({"true": "1", "false": "0"}.get(text.lower(), text)).normalize() + 0)
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(text)
        return (time.astimezone(UTC) if time.tzinfo else time).replace(tzinfo=None).isoformat()
    return re.sub("[\u0300-\u036f]", "", unicodedata.normalize("NFKD", text)).casefold()
