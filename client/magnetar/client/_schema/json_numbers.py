"""Keeps the digits of JSON numbers, which are decimal, where libraries would treat them as binary floats.

Pure: this module does no I/O.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any

from magnetar.client._schema.differences import fields_of
from magnetar.client.errors import SchemaMismatch

_MAY_BE_ROUNDED = re.compile(rb"[0-9.]{16}|[0-9][eE][-+]?[0-9]{3}")
_STRING_OR_NUMBER = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|(-?[0-9][-+.0-9eE]*)')


class SchemaNumber(float):
    """A number in a JSON Schema. The validator divides by it for `multipleOf`, and 4.02 / 0.01 must give 402."""

    def __rtruediv__(self, other: float, /) -> float:
        exact = Fraction(repr(other)) / Fraction(repr(self))
        return float(exact) if exact.denominator == 1 else other / float(self)


def may_be_rounded(data: bytes) -> bool:
    """Checks quickly whether any bytes contain something like a number that a float cannot hold."""
    return _MAY_BE_ROUNDED.search(data) is not None


def rounded_numbers(data: bytes) -> dict[bytes, Decimal]:
    """Returns the numbers in valid JSON that a float cannot hold, each with the value that it is rounded to."""
    found: dict[bytes, Decimal] = {}
    for text in _STRING_OR_NUMBER.findall(data) if may_be_rounded(data) else ():
        if text and not text.lstrip(b"-").isdigit():
            rounded = Decimal(repr(float(text)))
            try:
                if rounded != Decimal(text.decode()):
                    found[text] = rounded
            except ArithmeticError:  # The exponent is too large even for a Decimal.
                found[text] = rounded
    return found


def with_exact_decimals(validate: Callable[[bytes], Any], data: bytes) -> Any:
    """Validates JSON with a model that has Decimal fields. Raises SchemaMismatch.

    Pydantic converts a number to a Decimal by way of a float, but converts a string exactly. If that has rounded a
    Decimal, the data is validated again with that number in quotes.
    """
    value = validate(data)
    if not (rounded := rounded_numbers(data)):
        return value
    decimals = {leaf for leaf in _leaves(value) if isinstance(leaf, Decimal) and not leaf.is_nan()}
    quoted = {text: b'"%s"' % text for text, number in rounded.items() if number in decimals}
    if not quoted:
        return value
    exact = validate(_STRING_OR_NUMBER.sub(lambda match: quoted.get(match[0], match[0]), data))
    if list(map(type, _leaves(exact))) != list(map(type, _leaves(value))):
        raise SchemaMismatch("a long number cannot be read exactly: give each field that holds it the type Decimal")
    return exact


def _leaves(value: Any) -> Iterator[Any]:
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is None and not isinstance(value, list | tuple | set | frozenset | deque):
        yield value
        return
    for part in value if fields is None else fields.values():
        yield from _leaves(part)
