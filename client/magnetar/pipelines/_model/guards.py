"""Prepares the JSON values that a query compares, so that DuckDB's comparison equals that of the values.

Pure: this module does no I/O.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from decimal import Context, Decimal
from typing import Any, NamedTuple

from magnetar.pipelines._model.json_values import LongNumber, json_text

_INTEGER_DIGITS_MAX = 400

_ROUNDED_MAX = Decimal("0.51")
"""How far rounding moves a number, in units of the last kept place. DuckDB first parses the number as a double."""


class RequiredText(NamedTuple):
    """The values for which an operation on their text gives the right result.

    Attributes:
        pattern: A regular expression for that text.
        refusal: The error with which any other value stops the query.
        is_json: Whether the query reads the value as JSON.
        has_items: Whether the query may read the items of a list instead of the list.
        calls: The functions that the query applies to a padded value before the operation.
        is_search: Whether `pattern` is instead what the query searches for. It must then have the same result in a
            string as in that string's JSON text.
    """

    pattern: str
    refusal: str
    is_json: bool
    has_items: bool
    calls: tuple[Callable[[str], str], ...] = ()
    is_search: bool = False

    def accepts(self, value: Any, keys: Sequence[str | None]) -> bool:
        if self.is_search:
            strings = (one for one in self._parts(value, keys) if isinstance(one, str))
            return all(self._is_found(one) == self._is_found(json_text(one)) for one in strings)
        if self.calls:
            unpadded = value.rstrip(" ")
            for call in self.calls:
                value, unpadded = call(value), call(unpadded)
            if value == unpadded:
                return True
            if value.rstrip(" ") != unpadded:
                return False
        texts = map(json_text, self._parts(value, keys)) if self.is_json else [value]
        return all(re.fullmatch(self.pattern, one, re.DOTALL) for one in texts)

    def _is_found(self, text: str) -> bool:
        return re.match(self.pattern, text) is not None

    def _parts(self, value: Any, keys: Sequence[str | None]) -> Iterator[Any]:
        if not keys:
            yield value
        elif isinstance(value, dict) and keys[0] in value:
            yield from self._parts(value[keys[0]], keys[1:])
        for item in value if self.has_items and isinstance(value, list) else ():
            yield from self._parts(item, keys)


class Guard(NamedTuple):
    """A rule for the values of a field.

    Attributes:
        keys: The keys that lead to the part of the value that is compared. None stands for any key.
        places: The number of decimal places that an implicit cast keeps. Values with more are rejected. If this is
            None, the query compares JSON with JSON instead, and the values are normalised.
        bounds: The constants that the cast value is compared with, if that is its only use. Rounding then matters only
            for a value that it would make equal to one of them.
        required: Replaces the other rules for a query that works on the text of the values.
    """

    path: str
    keys: tuple[str | None, ...] = ()
    places: int | None = None
    bounds: tuple[Decimal, ...] = ()
    required: RequiredText | None = None

    @property
    def normalizes(self) -> bool:
        return self.places is None and self.required is None


def is_rounded(value: Any, keys: Sequence[str | None], places: int, bounds: Sequence[Decimal] = ()) -> bool:
    """Returns whether a value has a number with more decimal places under these keys. Text may be a number too."""
    if isinstance(value, list):
        return any(is_rounded(one, keys, places, bounds) for one in value)
    if isinstance(value, dict):
        if keys and keys[0] is not None:
            return is_rounded(value.get(keys[0]), keys[1:], places, bounds)
        return is_rounded(list(value.values()), (), places, bounds)
    if (keys and keys[0] is not None) or not isinstance(value, float | LongNumber | str):
        return False
    try:
        exponent = (number := _shortest(str(value))).as_tuple().exponent
        if bounds and all(abs(number - one).scaleb(places) > _ROUNDED_MAX for one in bounds):
            return False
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
