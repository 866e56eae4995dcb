"""Subscription filters, which select messages by their properties.

A filter has one condition for each of some property names. A message matches if it has each of these properties, with
one of the condition's values. Conditions and values are sorted, so that equal filters compare equal.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any

Filter = tuple[tuple[str, tuple[str, ...]], ...]
"""Pairs of a property name and its accepted values. The empty filter matches every message."""

Where = Mapping[str, str | Collection[str]]
"""A filter as users write it: for each property name, one value or several."""

PROPERTIES_MAX = 16
FILTER_BYTES_MAX = 8_192
"""The maximum total size of a filter's names and values. A consumer sends its filter to every shard."""

READ_KEY_BYTES_MAX = 8_192
"""The maximum size of the key by which a reader selects messages."""

_EXAMPLE = '{"type": ["paid", "shipped"]}'


class InvalidFilter(ValueError):
    """A filter is malformed or too large."""


def filter_of(where: Where | None) -> Filter:
    """Checks and sorts a filter. Raises InvalidFilter."""
    if where is None:
        return ()
    if not isinstance(where, Mapping) or not all(isinstance(name, str) and name for name in where):
        raise InvalidFilter(f"a filter must map property names to values, such as {_EXAMPLE}")
    if len(where) > PROPERTIES_MAX:
        raise InvalidFilter(f"a filter can name at most {PROPERTIES_MAX} properties (properties=`{len(where)}`)")
    found = tuple((name, _values_of(name, where[name])) for name in sorted(where))
    try:
        size = sum(len(text.encode()) + 1 for name, values in found for text in (name, *values))
    except UnicodeEncodeError:
        raise InvalidFilter("the names and values of a filter must be valid Unicode") from None
    if size > FILTER_BYTES_MAX:
        raise InvalidFilter(
            f"the filter is too large: give the messages a property with fewer values (bytes=`{size}` "
            f"max=`{FILTER_BYTES_MAX}`)"
        )
    return found


def _values_of(name: str, given: object) -> tuple[str, ...]:
    values = [given] if isinstance(given, str) else given
    if not isinstance(values, list | tuple | set | frozenset) or not all(isinstance(one, str) for one in values):
        raise InvalidFilter(
            f"properties are strings, so a filter needs a string or a list of strings (property=`{name[:100]}`)"
        )
    if not values:
        raise InvalidFilter(f"the filter would match no message: list at least one value (property=`{name[:100]}`)")
    return tuple(sorted({str.__str__(one) for one in values}))  # This turns the members of a `StrEnum` into text.


def parse_filter(assignments: Iterable[str]) -> Filter:
    """Parses texts of the form NAME=VALUE, where a repeated name accepts each of its values. Raises InvalidFilter."""
    where: dict[str, list[str]] = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not name or not equals:
            raise InvalidFilter(f"a condition must be NAME=VALUE, such as type=paid (condition=`{assignment[:100]}`)")
        where.setdefault(name, []).append(value)
    return filter_of(where)


def matches(conditions: Filter, properties: Mapping[str, str] | None) -> bool:
    return all(properties and properties.get(name) in values for name, values in conditions)


def covers(wider: Filter, other: Filter) -> bool:
    """Returns whether every message that matches `other` also matches `wider`."""
    theirs = dict(other)
    return all(name in theirs and set(theirs[name]) <= set(values) for name, values in wider)


def filter_text(conditions: Filter) -> str:
    """Returns the filter as JSON, or "none" for the empty filter."""
    return json.dumps(dict(conditions), ensure_ascii=False) if conditions else "none"


def filter_to_messages(conditions: Filter) -> list[dict[str, object]]:
    """Returns the fields of the protocol's `FilterCondition` messages."""
    return [{"property": name, "values": values} for name, values in conditions]


def filter_from_messages(messages: Collection[Any]) -> Filter:
    """Returns the filter with these `FilterCondition` messages. Raises InvalidFilter."""
    if not messages:
        return ()
    where = {message.property: list(message.values) for message in messages}
    if len(where) < len(messages):
        raise InvalidFilter("a filter can have only one condition for each property")
    return filter_of(where)
