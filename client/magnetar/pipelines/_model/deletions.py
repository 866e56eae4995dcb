"""Deletions: results that remove a key from their target, and the rule for passing on the deletions of an input topic.

A deletion in an input topic contains only its message key. A step passes the deletion on only if every result of the
step so far has had the same key as its input message. Consider a step that reads orders and writes customers. Without
this rule, the deletion of order 7 would remove customer 7 from the target.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from magnetar.pipelines._model.evolution.names import respelled
from magnetar.pipelines._model.json_values import key_text, object_of, text_of, to_json

PLACES_MAX = 100
"""The most digits on either side of the point with which a number in a key is written in another form."""


@dataclass(frozen=True, slots=True)
class Deletion:
    """A result of a function that deletes a key in the step's target.

    Example:
        @pipeline.each("orders", to=DuckDB("shop.duckdb", "open_orders", key="id"))
        def open_orders(order):
            return Deletion(order["id"]) if order["shipped"] else order

    Attributes:
        key: The value of the key, or a dict with the values of the key columns. For a topic, the default is the key of
            the input row.
    """

    key: Any = None


def named_values(key: str | bytes | None, columns: Sequence[str]) -> dict[str, Any] | None:
    """Returns the values of the columns if a message key is a JSON object that has them all, as Debezium's keys are."""
    encoded = key.encode() if isinstance(key, str) else key
    if encoded and encoded.startswith(b"{"):
        with suppress(ValueError):
            found = object_of(encoded)
            if found.keys() == {"schema", "payload"} and isinstance(found["payload"], dict):
                found = found["payload"]
            if found.keys() != set(columns):  # The source may have changed the case of a name.
                found = respelled(found, columns, ())
            if found.keys() == set(columns) and None not in found.values():
                return found
    return None


def renamed_key(key: str | bytes | None, names: Mapping[str, str]) -> str | bytes | None:
    """Returns a message key that is a JSON object with its fields renamed. The keys of `names` are lowercase."""
    if names and isinstance(key, str) and key.startswith("{"):
        with suppress(ValueError):
            return to_json(
                {names.get(name.lower(), name): one for name, one in object_of(key.encode()).items()}
            ).decode()
    return key


def has_key(result: Mapping[str, Any], columns: Sequence[str], key: str | bytes | None) -> bool:
    """Returns whether the key columns of a result have the values encoded in a message key."""
    if len(columns) == 1 and key_text(result.get(columns[0])) == key:
        return True
    values = named_values(key, columns)
    return values is not None and all(_is_same(result.get(name), one) for name, one in values.items())


def key_form(value: Any, in_key: Any) -> str | None:
    """Returns the form in which a result's key differs from the equal value in its input's key, or None."""
    if (text := key_text(value) or "") == key_text(in_key):
        return None
    forms = ("timestamp", "time", "float", "uuid", f".{min(len(text.partition('.')[2]), PLACES_MAX)}f")
    return next((form for form in forms if spelled(in_key, form) == text), None)


def spelled(in_key: Any, form: str) -> str | None:
    """Returns the message key for a value in a form from `key_form`, or None if that would be another value."""
    text = str(in_key)
    with suppress(ValueError, ArithmeticError):
        if form in ("timestamp", "time"):
            return key_text(time.fromisoformat(text) if form == "time" else datetime.fromisoformat(text))
        if form == "uuid":
            return str(UUID(text))
        if abs((number := Decimal(text)).adjusted()) <= PLACES_MAX:
            found = repr(float(number)) if form == "float" else format(number, form)
            return found if Decimal(found) == number else None
    return None


def _is_same(value: Any, in_key: Any) -> bool:
    """Returns whether a value of a result equals a value of a key in JSON, which has neither times nor decimals."""
    if isinstance(value, datetime) and isinstance(in_key, str):
        with suppress(ValueError):
            return text_of(value) == text_of(datetime.fromisoformat(in_key))
    if key_text(value) == key_text(in_key):
        return True
    if isinstance(value, time):
        return key_text(value) == spelled(in_key, "time")
    if isinstance(value, int | float | Decimal):
        with suppress(ArithmeticError):
            return Decimal(str(value)) == Decimal(str(in_key))
    return isinstance(value, date | UUID) and text_of(value) == str(in_key).removesuffix("T00:00:00Z").lower()
