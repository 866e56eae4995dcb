"""Prepares the JSON values that a query compares, so that DuckDB's comparison equals that of the values.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Context, Decimal
from typing import Any, NamedTuple

from magnetar.pipelines._model.json_values import LongNumber

_INTEGER_DIGITS_MAX = 400


class Guard(NamedTuple):
    """A rule for the values of a field.

    Attributes:
        keys: The keys that lead to the part of the value that is compared. None stands for any key.
        places: The number of decimal places that an implicit cast keeps. Values with more are rejected. If this is
            None, the query compares JSON with JSON instead, and the values are normalised.
    """

    path: str
    keys: tuple[str | None, ...] = ()
    places: int | None = None


def is_rounded(value: Any, keys: Sequence[str | None], places: int) -> bool:
    """Returns whether a value has a number with more decimal places under these keys. Text may be a number too."""
    if isinstance(value, list):
        return any(is_rounded(one, keys, places) for one in value)
    if isinstance(value, dict):
        if keys and keys[0] is not None:
            return is_rounded(value.get(keys[0]), keys[1:], places)
        return is_rounded(list(value.values()), (), places)
    if (keys and keys[0] is not None) or not isinstance(value, float | LongNumber | str):
        return False
    try:
        exponent = _shortest(str(value)).as_tuple().exponent
    except ArithmeticError:
        return False
    return isinstance(exponent, int) and -exponent > places


def normalized(value: Any) -> Any:
    """Returns the one form of all equal JSON values: keys are sorted, and whole numbers have no fraction."""
    if isinstance(value, dict):
        return {key: normalized(value[key]) for key in sorted(value)}
    if isinstance(value, list):
        return list(map(normalized, value))
    if isinstance(value, float | LongNumber) and (number := Decimal(str(value))).is_finite():
        is_whole = number.adjusted() < _INTEGER_DIGITS_MAX and number == number.to_integral_value()
        return int(number) if is_whole else value
    return value


def _shortest(text: str) -> Decimal:
    return Decimal(text).normalize(Context(prec=len(text)))
