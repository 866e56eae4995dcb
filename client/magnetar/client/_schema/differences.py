"""Finds the field in which a value that was read back differs from the value that was sent.

Pure: this module does no I/O.
"""

import dataclasses
import reprlib
from collections import deque
from collections.abc import Container, Mapping
from datetime import UTC, datetime
from typing import Any, Self

_REPR = reprlib.Repr()
_REPR.maxstring = 60
_REPR.maxother = 90
_SEQUENCES = (list, tuple, deque)


class BadValue(Exception):
    """A part of a value cannot be sent unchanged. `path` holds the field names and indexes that lead to that part."""

    def __init__(self, reason: str, *path: object) -> None:
        super().__init__(reason)
        self.path = path

    def inside(self, parent: object) -> Self:
        """Prepends a field name or an index to the path, and returns this error."""
        self.path = (parent, *self.path)
        return self

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))}: {self.args[0]}" if self.path else str(self.args[0])


def shown(value: object) -> str:
    """Returns a short representation of a value for an error message."""
    if isinstance(value, datetime):
        return value.isoformat()
    try:
        return _REPR.repr(value)
    except ValueError:  # Python does not convert very long integers to text.
        return f"a very large {type(value).__name__}"


def changed(sent: object, received: object, remedy: str = "") -> BadValue:
    return BadValue(f"{shown(sent)} would be read as {shown(received)}" + (f"; {remedy}" if remedy else ""))


def is_same_instant(sent: object, received: object) -> bool:
    """Returns whether both values are the same time with a time zone.

    `==` is not enough: during a daylight saving transition, it reports times in different zones as unequal.
    """
    if isinstance(sent, datetime) and isinstance(received, datetime) and sent.tzinfo and received.tzinfo:
        return sent.astimezone(UTC) == received.astimezone(UTC)
    return False


def check_unchanged(sent: Any, received: Any, distinct_classes: Container[str] = ()) -> None:
    """Raises BadValue unless `received` has the same contents as `sent`.

    NaN equals NaN, and a tuple equals a list with the same items. Models and dataclasses are compared field by field,
    without private attributes and without the fields that a model excludes from serialization.

    Args:
        distinct_classes: The names of the classes that the schema distinguishes. An instance of any other class may be
            read as its base class, provided that it loses no field.
    """
    parts: Any
    if (fields := fields_of(sent)) is not None:
        kind, received_fields = type(sent), fields_of(received)
        is_subclass = isinstance(sent, type(received)) and kind.__name__ not in distinct_classes
        if received_fields is None or not (kind is type(received) or is_subclass):
            remedy = "to tell classes apart, give each a Literal field with its own value"
            raise BadValue(f"an instance of {kind.__name__} would be read as {type(received).__name__}; {remedy}")
        parts = _paired(fields, received_fields, "the field is not in the schema, so it would be lost")
    elif isinstance(sent, Mapping) and isinstance(received, Mapping):
        parts = _paired(sent, received, "the key would be lost or change its type")
        if len(received) > len(sent):
            raise changed(sent, received)
    elif isinstance(sent, _SEQUENCES) and isinstance(received, _SEQUENCES) and len(sent) == len(received):
        parts = zip(range(len(sent)), sent, received, strict=True)
    elif is_equal(sent, received) or is_same_instant(sent, received) or (_is_nan(sent) and _is_nan(received)):
        return
    elif isinstance(received, str) and not isinstance(sent, str):
        raise changed(sent, received, f"send a str, or declare the field as {type(sent).__name__} in a model")
    else:
        raise changed(sent, received)
    for name, one, other in parts:
        try:
            check_unchanged(one, other, distinct_classes)
        except BadValue as error:
            raise error.inside(name) from None


def is_equal(sent: Any, received: Any) -> bool:
    """Returns `sent == received`, or False if the values cannot be compared."""
    try:
        return bool(sent == received)
    except ValueError, TypeError, ArithmeticError:
        return False


def _is_nan(value: Any) -> bool:
    return isinstance(value, float) and value != value


def _paired(sent: Mapping[Any, Any], received: Mapping[Any, Any], if_missing: str) -> list[tuple[Any, Any, Any]]:
    for name in sent:
        if name not in received:
            raise BadValue(if_missing, name)
    return [(name, value, received[name]) for name, value in sent.items()]


def fields_of(value: Any) -> dict[str, Any] | None:
    """Returns the fields of a Pydantic model or a dataclass by name, or None for any other value."""
    declared = getattr(type(value), "__pydantic_fields__", {})
    if dataclasses.is_dataclass(type(value)):
        names = [field.name for field in dataclasses.fields(value)]
    elif hasattr(type(value), "model_dump_json"):
        names = list(declared or getattr(value, "__dict__", ()))
    else:
        return None
    kept = [name for name in names if not getattr(declared.get(name), "exclude", False) and hasattr(value, name)]
    return {name: getattr(value, name) for name in kept} | (getattr(value, "__pydantic_extra__", None) or {})
