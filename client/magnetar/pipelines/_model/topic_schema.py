"""What the newest schema of a topic says about its rows: their types, and the defaults and aliases of their fields.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import date, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from magnetar.client._tooling.schemas import parse_timestamp
from magnetar.pipelines._model.json_values import DECIMAL_TEXT, DecimalFromText

if TYPE_CHECKING:
    from magnetar.pipelines._model.value_types import ValueType


class Shape(NamedTuple):
    """The rules for one value of a row.

    Attributes:
        fields: The rules for the fields of a record, by name.
        items: The rules for the items of a list, or the values of a map.
        aliases: The former names of the field.
        default: A tuple with the value that replaces a missing field, or an empty tuple if there is none.
        text: What a string in JSON stands for: "decimal", "date-time", "date", "time", "uuid", or "" for plain text.
        is_bytes_or_text: Whether the value is of a union that has both bytes and text.
        may_be_decimal: Whether the schema allows a number or a string, without saying if the string is a decimal.
        source_type: The original type of a value that is read as text although it is not text, such as `interval`.
        is_hex: Whether a string in JSON is the hexadecimal text of bytes.
    """

    fields: Mapping[str, Shape] = {}
    items: Shape | None = None
    aliases: tuple[str, ...] = ()
    default: tuple[Any, ...] = ()
    text: str = ""
    is_bytes_or_text: bool = False
    may_be_decimal: bool = False
    source_type: str = ""
    is_hex: bool = False


NO_RULES = Shape()


@dataclass(frozen=True, slots=True)
class TopicSchema:
    """The column types and rules of a schema. Both are empty if the schema does not define columns."""

    types: Mapping[str, ValueType] = field(default_factory=dict)
    shape: Shape = NO_RULES
    accepts: Callable[[object], bool] | None = field(default=None, compare=False)
    """Returns whether a decoded row is valid. None if every row that can be decoded is valid."""
    ended: str = field(default="", compare=False)
    """Why a mirror no longer writes to the topic, or "" for any other topic."""
    results: Mapping[str, ValueType] = field(default_factory=dict, compare=False)
    """The recorded types of results and CSV files. They replace inference, and never change a known column."""
    has_decimals: bool = field(default=False, compare=False)
    """Whether a fraction in any other column is a decimal too, because the topic has the rows of CSV files."""


NO_SCHEMA = TopicSchema()


def completed(value: Any, shape: Shape) -> Any:
    """Returns a value with its fields renamed and defaults added. Fields that the schema lacks are kept."""
    if shape.items is not None:
        if isinstance(value, list):
            return [completed(one, shape.items) for one in value]
        return {key: completed(one, shape.items) for key, one in value.items()} if isinstance(value, dict) else value
    if not shape.fields or not isinstance(value, dict):
        return value
    found = dict(value)
    for name, rules in shape.fields.items():
        if name not in found:
            if former := [alias for alias in rules.aliases if alias in found and alias not in shape.fields]:
                found[name] = found.pop(former[0])
            elif rules.default:
                found[name] = deepcopy(rules.default[0])
        if name in found:
            found[name] = completed(found[name], rules)
    return found


def typed(value: Any, shape: Shape) -> Any:
    """Converts the strings that stand for other types. A string that cannot be converted exactly stays a string."""
    return _converted(value, shape, _from_text)


def with_decimals(value: Any, shape: Shape) -> Any:
    """Converts only the strings that stand for decimals. Each decimal remembers its text."""
    return _converted(value, shape, _decimal_with_text)


def _converted(value: Any, shape: Shape, convert: Callable[[str, str], Any]) -> Any:
    if isinstance(value, str):
        return convert(value, shape.text) if shape.text else value
    if isinstance(value, dict) and (shape.fields or shape.items):
        others = shape.items or NO_RULES
        return {key: _converted(one, shape.fields.get(key, others), convert) for key, one in value.items()}
    if isinstance(value, list) and shape.items is not None:
        return [_converted(one, shape.items, convert) for one in value]
    return value


def _decimal_with_text(text: str, kind: str) -> Any:
    if kind != "decimal" or not isinstance(number := _from_text(text, kind), Decimal):
        return text
    found = DecimalFromText(number)
    found.original_text = text
    return found


def _from_text(text: str, kind: str) -> Any:
    with suppress(ValueError, ArithmeticError):
        if kind == "decimal":
            return Decimal(text) if DECIMAL_TEXT.fullmatch(text) else text
        if kind == "date-time":
            return parse_timestamp(text)
        value = (
            UUID(text) if kind == "uuid" else date.fromisoformat(text) if kind == "date" else time.fromisoformat(text)
        )
        return value if str(value) == text.lower() else text
    return text
