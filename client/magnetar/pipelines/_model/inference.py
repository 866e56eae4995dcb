"""Widens the type of a field so that it also holds a new value. The wider type still holds all earlier values.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from magnetar.pipelines._model.converters import Rules, fits, storage_of, unit_of
from magnetar.pipelines._model.json_values import LongNumber, text_of
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BOOLEAN,
    DIGITS_MAX,
    DOUBLE,
    EMPTY_OBJECT,
    FINE_DECIMAL,
    JSON,
    LONG_INTEGER,
    NESTING_MAX,
    NULL,
    OPEN_DECIMAL,
    VARCHAR,
    ValueType,
    fields_of,
    scalar_type,
    struct_of,
)

_WIDER = ((BIGINT, LONG_INTEGER), (BIGINT, DOUBLE), (OPEN_DECIMAL, FINE_DECIMAL))
_OBVIOUS = {str: VARCHAR.id, float: DOUBLE.id, bool: BOOLEAN.id}


class Inference:
    """Widens the types of a topic's fields. Paths name fields, as in `items[].price`.

    Args:
        large: The fields that cannot be widened to a type with more fractional digits, because they have held a number
            that is too large for such a type.
        units: The microseconds per unit of the Unix times in each timestamp field.
        may_be_json: Receives the path and type of a field, and returns whether the field may become untyped JSON.
        is_sample: Whether the values are only inspected. An integer then does not keep a field from being DOUBLE.

    Attributes:
        units: The given units, and the units that the values have determined.
    """

    def __init__(
        self,
        large: Collection[str],
        units: Mapping[str, int],
        may_be_json: Callable[[str, ValueType], bool],
        *,
        is_sample: bool = False,
    ) -> None:
        self.units = dict(units)
        self._large, self._may_be_json, self._is_sample = {*large}, may_be_json, is_sample

    def widened(self, type: ValueType, value: Any, path: str, depth: int = 1) -> ValueType:
        """Returns a type that also holds the value. If there is none, returns the type unchanged."""
        if value is None or _OBVIOUS.get(value.__class__) == type.id or type == JSON:
            return type
        if not isinstance(value, dict | list):
            found = self._scalar(type, value, path)
        elif type == NULL and depth >= NESTING_MAX:
            found = JSON
        elif isinstance(value, dict):
            found = self._object(EMPTY_OBJECT if type == NULL else type, value, path, depth)
        else:
            found = self._list(pa.list_(NULL) if type == NULL else type, value, path, depth)
        return found if found != JSON or type in (NULL, EMPTY_OBJECT) or self._may_be_json(path, type) else type

    def note_unit(self, value: Any, path: str) -> None:
        """Records the unit of a timestamp field if it is not known yet and the value shows it."""
        if isinstance(value, int | float | LongNumber) and -1e17 < value < 1e17 and (unit := unit_of(float(value))):
            self.units.setdefault(path, unit)

    def _object(self, type: ValueType, value: dict[Any, Any], path: str, depth: int) -> ValueType:
        if (fields := fields_of(type)) is not None:
            wider = {
                str(name): self.widened(fields.get(str(name), NULL), one, f"{path}.{name}", depth + 1)
                for name, one in value.items()
            }
            return type if wider.items() <= fields.items() else struct_of(fields | wider)
        if not pa.types.is_map(type):
            return JSON
        return pa.map_(type.key_type, self._items(type.item_type, value.values(), path, depth))

    def _list(self, type: ValueType, value: list[Any], path: str, depth: int) -> ValueType:
        return pa.list_(self._items(type.value_type, value, path, depth)) if pa.types.is_list(type) else JSON

    def _items(self, type: ValueType, items: Collection[Any], path: str, depth: int) -> ValueType:
        for one in items:
            type = self.widened(type, one, f"{path}[]", depth + 1)
        return type

    def _scalar(self, type: ValueType, value: Any, path: str) -> ValueType:
        own = scalar_type(value)
        if own in (JSON, BIGINT) and type in (NULL, own):
            return own
        if self._is_sample and (type, own) == (DOUBLE, BIGINT):
            return type
        if pa.types.is_timestamp(type):
            self.note_unit(value, path)
        type = own if type == NULL else type
        plain = value if own == JSON or isinstance(value, str | int | float | LongNumber) else text_of(value)
        if (type, own) == (BIGINT, DOUBLE) and self._is_sample:
            type = DOUBLE
        if fits(type, plain, path, Rules(self.units)):
            return type
        for narrow, wide in _WIDER:
            is_safe = wide == LONG_INTEGER or path not in self._large
            if type == narrow and is_safe and (narrow != BIGINT or own == wide) and fits(wide, plain, path):
                return wide
        return JSON


def with_places(known: ValueType, value: Any, *, is_large: bool) -> ValueType:
    """Returns a decimal type for a number that does not fit. The type keeps 20 digits for earlier values."""
    is_decimal = pa.types.is_decimal(known)
    if not isinstance(value, float | Decimal) or not (is_decimal or known in (NULL, BIGINT)) or fits(known, value, ""):
        return known
    exponent = Decimal(str(value)).as_tuple().exponent  # That of NaN is a letter.
    if isinstance(exponent, str) or -exponent > FINE_DECIMAL.scale or (is_decimal and is_large):
        return FINE_DECIMAL if isinstance(value, LongNumber) and not is_decimal else known  # A DOUBLE would round it.
    places = max(-exponent, known.scale if is_decimal else 0)
    return pa.decimal128(min(DIGITS_MAX, max(20 + places, known.precision if is_decimal else 0)), places)


def large_fields(values: pa.Array, path: str) -> Iterator[str]:
    """Yields the paths of the fields with a number that a type with more fractional digits cannot hold."""
    type = storage_of(values.type)
    values = values if type == values.type else values.view(type)  # Arrow cannot flatten empty lists of JSON.
    if type.id == BIGINT.id or (pa.types.is_decimal(type) and type.scale):
        limit, found = 1 << 53 if type.id == BIGINT.id else 10**20 - 1, pc.min_max(values)
        if max(-(found[0].as_py() or 0), found[1].as_py() or 0) > limit:
            yield path
    elif pa.types.is_struct(type):
        for field, child in zip(type, values.flatten(), strict=True):
            yield from large_fields(child, f"{path}.{field.name}")
    elif pa.types.is_map(type):
        entries = values.view(pa.list_(pa.struct([type.key_field, type.item_field]))).flatten()
        yield from large_fields(entries.field(1), f"{path}[]")
    elif pa.types.is_list(type):
        yield from large_fields(values.flatten(), f"{path}[]")
