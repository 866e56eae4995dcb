"""Text handling that is common to all schema languages.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import Any

from magnetar.metadata.model.schema_records import SchemaType

SCHEMA_BYTES_MAX = 512 << 10
REASON_CHARACTERS_MAX = 300


class InvalidSchema(ValueError):
    """The text is not a schema of its type. The message is one line."""


@dataclass(frozen=True, slots=True)
class SchemaText:
    """The text of a schema.

    Attributes:
        named: The name and text of each referenced schema, listed after the schemas that it references in turn.
    """

    type: SchemaType
    text: str
    named: tuple[tuple[str, str], ...] = ()


def invalid(type: SchemaType, why: object) -> InvalidSchema:
    """Returns an InvalidSchema error. The reason is truncated, because it may quote the schema's text."""
    return InvalidSchema(f"this is not a valid {type.value} schema: {one_line(str(why), REASON_CHARACTERS_MAX)}")


def one_line(text: str, characters_max: int) -> str:
    """Truncates text to one line and escapes control characters, because names in schemas are user input."""
    line = " ".join(text.split())
    shown = "".join(one if one.isprintable() else ascii(one)[1:-1] for one in line[:characters_max])
    return f"{shown}..." if len(line) > characters_max else shown


def parsed_json(type: SchemaType, text: str) -> Any:
    """Raises InvalidSchema."""
    try:
        return json.loads(text, parse_constant=_refuse, parse_float=_finite)
    except RecursionError:
        raise invalid(type, "it is nested too deeply") from None
    except ValueError as error:
        raise invalid(type, error) from None


def compact_json(type: SchemaType, value: Any) -> str:
    """Returns compact JSON, which is identical for schemas that differ only in whitespace. Raises InvalidSchema."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise invalid(type, "it has half of a surrogate pair, which is not a character") from None
    return text


def _refuse(constant: str) -> Any:
    raise ValueError(f"{constant} is not a JSON number")


def _finite(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(f"a number is too large: {text[:40]}")
    return value
