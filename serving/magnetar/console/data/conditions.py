"""The conditions of a search on the properties and the fields of messages.

They have the form and the meaning of a subscription's filter (`wire/filters.py`): all names must match, and a repeated
name accepts each of its values. The name of a field is its path, with dots between the names of nested fields. A
condition on an array matches if one of its elements does.

Pure: this module does no I/O.
"""

import json
import shlex
from collections.abc import Iterator
from decimal import Decimal, InvalidOperation

from magnetar.wire.filters import Filter, parse_filter


def parse_conditions(text: str) -> Filter:
    """Parses conditions that are separated by spaces. Double quotes protect spaces. Raises ValueError."""
    words = shlex.shlex(text, posix=True)
    words.whitespace_split, words.quotes, words.escape, words.commenters = True, '"', "", ""
    try:
        conditions = list(words)
    except ValueError:
        raise ValueError('a condition lacks its closing quote: write it as name="Ann Lee"') from None
    return parse_filter(conditions)


def has_fields(conditions: Filter, document: bytes) -> bool | None:
    """Returns whether a JSON document matches the conditions, or None if it is not JSON."""
    try:
        # Decimal keeps every digit, so that neighbouring ids differ.
        value = json.loads(document, parse_float=Decimal, parse_int=Decimal, parse_constant=str)
        return all(
            any(_equals(found, text) for found in _at(value, path) for text in texts) for path, texts in conditions
        )
    except ValueError, ArithmeticError, RecursionError:
        return None


def _at(value: object, path: str | None) -> Iterator[object]:
    """Yields the values at a path, or the value itself for None. The name of a field may have dots of its own."""
    if isinstance(value, list):
        for element in value:
            yield from _at(element, path)
    elif path is None:
        yield value
    elif isinstance(value, dict):
        for name, inner in value.items():
            if path == name:
                yield from _at(inner, None)
            elif path.startswith(f"{name}."):
                yield from _at(inner, path[len(name) + 1 :])


def _equals(value: object, text: str) -> bool:
    if isinstance(value, Decimal):
        try:
            return value == Decimal(text)
        except InvalidOperation:
            return False
    if value is None or isinstance(value, bool):
        return json.dumps(value) == text
    return value == text
