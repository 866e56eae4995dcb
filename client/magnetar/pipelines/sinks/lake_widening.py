"""Decides when a numeric column of a Delta or Iceberg table gets a wider type.

Most such changes rewrite the table. A decimal column therefore gets the greatest precision at once, and a table is
changed only if it has the property that a sink sets when it creates a table.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

from magnetar.pipelines.sinks.column_types import DECIMAL_DIGITS_MAX, Column, is_retyped, matching_names

WIDENING = "magnetar.widen-columns"
OWN_TABLE = {WIDENING: "true"}


def with_widening(columns: Sequence[Column], properties: Mapping[str, str]) -> list[Column]:
    """Marks the columns of a table that has these properties."""
    return [one._replace(widens=properties.get(WIDENING) == "true") for one in columns]


def with_full_precision(type: pa.DataType) -> pa.DataType:
    return pa.decimal128(DECIMAL_DIGITS_MAX, type.scale) if pa.types.is_decimal(type) else type


def wider_types(existing: Sequence[Column], rows: pa.Table, extremes: Callable[[str], Any]) -> dict[str, pa.DataType]:
    """Returns a type for each column that cannot hold a number of the rows, unless it would change a stored value.

    Args:
        extremes: Returns an Arrow array that includes the least and the greatest stored value of a column.
    """
    columns, found = {one.name: one for one in existing if one.widens}, {}
    for name, stored in matching_names(rows.column_names, columns).items():
        values, type = rows.column(name), columns[stored].type
        if is_retyped(rows.field(name), type):
            found[stored] = values.type
        if (wider := _wider(type, values.type)) is None or _holds(type, values) or not _holds(wider, values):
            continue
        if keeps_values(type, wider) or _holds(wider, extremes(stored)):
            found[stored] = wider
    return found


def keeps_values(type: pa.DataType, wider: pa.DataType) -> bool:
    """Returns whether only the precision of a decimal grows."""
    return bool(pa.types.is_decimal(type) and pa.types.is_decimal(wider) and type.scale == wider.scale)


def _wider(type: pa.DataType, needed: pa.DataType) -> pa.DataType | None:
    if type == pa.int64() and (needed == pa.float64() or pa.types.is_decimal(needed)):
        return with_full_precision(needed)
    if pa.types.is_decimal(type) and pa.types.is_decimal(needed):
        return pa.decimal128(DECIMAL_DIGITS_MAX, max(type.scale, needed.scale))
    return None


def _holds(type: pa.DataType, values: Any) -> bool:
    with suppress(pa.ArrowInvalid):
        values.cast(type)
        return True
    return False
