"""Schemas as text: what all languages of schemas have in common. Pure."""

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
    """named: the schemas that the text uses, each with its name and after those that it uses itself."""

    type: SchemaType
    text: str
    named: tuple[tuple[str, str], ...] = ()


def invalid(type: SchemaType, why: object) -> InvalidSchema:
    """The reason may repeat the text of a schema: it is cut off."""
    return InvalidSchema(f"this is not a valid {type.value} schema: {one_line(str(why), REASON_CHARACTERS_MAX)}")


def one_line(text: str, characters_max: int) -> str:
    """The beginning, with escapes for characters that a terminal would obey: names in schemas are texts of users."""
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
    """The same text for schemas that differ by white space only. Raises InvalidSchema."""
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
