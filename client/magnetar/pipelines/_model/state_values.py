"""Encodes the values of a function's `state` so that the function reads back what it stored.

A value that JSON can hold is stored as JSON. Any other value is stored as the byte TAGGED, followed by JSON in which
every container and every scalar of another type is a pair of a tag and its content. A third item marks a Counter,
names the time zone of a datetime, or counts the months within a timedelta. Earlier versions ignore it.

Pure: this module does no I/O.
"""

import json
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from magnetar.client._tooling.schemas import MonthDuration, parse_timestamp
from magnetar.pipelines._model.json_values import limited, shown

TAGGED = b"\x01"

_SCALARS = frozenset({str, int, float, bool, type(None)})
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def encode_value(value: Any) -> bytes:
    """Encodes a value. Raises TypeError for an unsupported type, and ValueError if the value is too large."""
    return limited(_encode(value).encode() if _is_json(value) else TAGGED + _encode(_tagged(value)).encode())


def decode_value(stored: bytes) -> Any:
    """Decodes a value that `encode_value` has encoded."""
    return _untagged(json.loads(stored[1:])) if stored.startswith(TAGGED) else json.loads(stored)


def _is_json(value: Any) -> bool:
    if isinstance(value, dict):
        if isinstance(value, Counter) or not {*map(type, value)} <= {str}:
            return False
        value = value.values()
    elif not isinstance(value, list):
        return type(value) in _SCALARS
    return {*map(type, value)} <= _SCALARS or all(map(_is_json, value))


def _tagged(value: Any) -> Any:
    match value:
        case None | str() | int() | float():
            return value
        case Counter():  # Its `update` adds, whereas that of a dict replaces.
            return [*_tagged(dict(value)), "counter"]
        case dict():
            return ["dict", [[_tagged(key), _tagged(one)] for key, one in value.items()]]
        case list() | tuple():
            return ["list" if isinstance(value, list) else "tuple", list(map(_tagged, value))]
        case set() | frozenset():  # Sorted, so that an unchanged set is not stored again.
            return ["set" if isinstance(value, set) else "frozenset", sorted(map(_tagged, value), key=_encode)]
        case datetime(tzinfo=ZoneInfo(key=str(zone))):  # With only its offset, adding days would miss clock changes.
            return ["datetime", value.isoformat(), zone]
        case datetime():
            return ["datetime", value.isoformat()]
        case date() | time():
            return ["date" if isinstance(value, date) else "time", value.isoformat()]
        case MonthDuration():
            return ["timedelta", [value.days, value.seconds, value.microseconds], value.months]
        case timedelta():
            return ["timedelta", [value.days, value.seconds, value.microseconds]]
        case Decimal() | UUID():
            return ["decimal" if isinstance(value, Decimal) else "uuid", str(value)]
        case bytes():
            return ["bytes", value.hex()]
    raise TypeError(f"`state` cannot hold a value of type {type(value).__name__}: {shown(value)}")


def _untagged(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    found = _READERS[value[0]](value[1])
    if len(value) == 2:
        return found
    if value[0] == "timedelta":
        found = MonthDuration(*value[1])
        found.months = value[2]
        return found
    return Counter(found) if value[0] == "dict" else _in_zone(found, value[2])


def _in_zone(value: datetime, name: str) -> datetime:
    """Keeps the local time if the zone still has this offset for it, and otherwise the moment."""
    try:
        zone = ZoneInfo(name)
    except KeyError:  # `state.get` would take this error for a missing key.
        raise ValueError(f"`state` has a time in the unknown zone {name}: install the package tzdata") from None
    local = (value.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return next((one for one in local if one.utcoffset() == value.utcoffset()), None) or value.astimezone(zone)


_READERS: Mapping[str, Callable[[Any], Any]] = {
    "dict": lambda pairs: {_untagged(key): _untagged(one) for key, one in pairs},
    "list": lambda items: list(map(_untagged, items)),
    "tuple": lambda items: tuple(map(_untagged, items)),
    "set": lambda items: set(map(_untagged, items)),
    "frozenset": lambda items: frozenset(map(_untagged, items)),
    "datetime": parse_timestamp,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda parts: timedelta(*parts),
    "decimal": Decimal,
    "uuid": UUID,
    "bytes": bytes.fromhex,
}
