"""Converts a data frame to an Arrow table with the same values. It imports neither pandas nor Polars.

Columns of Python objects need care. pyarrow infers their type from the first value and makes the others fit, and Polars
exports their addresses. The converted values are therefore compared with the objects.
"""

import sys
from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa

from magnetar.client import InvalidArgument

_ERRORS = (TypeError, ValueError, OverflowError, pa.ArrowException)


def arrow_table(frame: Any) -> pa.Table:
    """Raises InvalidArgument."""
    objects: dict[str, Any] = {}
    try:
        if is_pandas := _is_frame(frame, "pandas"):
            table = pa.Table.from_pandas(frame, preserve_index=any(name is not None for name in frame.index.names))
            objects = dict(zip(table.column_names, _pandas_objects(frame), strict=False))
        elif _is_frame(frame, "polars"):
            objects = {one.name: one.to_list() for one in frame if "Object" in str(one.dtype.base_type())}
            table = pa.table(frame.with_columns(**dict.fromkeys(objects)))
            for name, values in objects.items():
                table = table.set_column(table.schema.get_field_index(name), name, _array(name, values))
        elif isinstance(frame, Mapping):
            objects = {name: one for name, one in frame.items() if _holds_objects(one)}
            table = pa.table({**frame, **{name: _array(name, one) for name, one in objects.items()}})
        else:
            table = frame if isinstance(frame, pa.Table) else pa.table(frame)
        for name, column in zip(table.column_names, table.columns, strict=True):
            if objects.get(name) is not None and column.type != pa.string():
                _check(name, objects[name], column, nan_is_null=is_pandas)
    except InvalidArgument:
        raise
    except _ERRORS as error:
        raise InvalidArgument(
            f"the table must be a pandas, Polars or Arrow table with typed columns: {error}"
        ) from None
    return table


def loses_labels(frame: Any) -> bool:
    """Returns whether `arrow_table` leaves out an index that has more than the numbers of the rows."""
    is_unnamed = _is_frame(frame, "pandas") and all(name is None for name in frame.index.names)
    return is_unnamed and frame.index.inferred_type not in ("integer", "empty")


def _is_frame(frame: Any, library: str) -> bool:
    return library in sys.modules and isinstance(frame, sys.modules[library].DataFrame)


def _holds_objects(values: Any) -> bool:
    return isinstance(values, list | tuple) or str(getattr(values, "dtype", "")).lower() == "object"


def _pandas_objects(frame: Any) -> Iterator[Any]:
    """Yields each column and then each level of the index, or None if it holds no objects."""
    for one in (
        *(column for _, column in frame.items()),
        *map(frame.index.get_level_values, range(frame.index.nlevels)),
    ):
        yield one if _holds_objects(getattr(one.dtype, "categories", one)) else None


def _array(name: str, values: Collection[Any]) -> pa.Array:
    try:
        return pa.array(list(values))
    except _ERRORS as error:
        raise InvalidArgument(f"the column {name} has objects that no type holds: convert them ({error})") from None


def _check(name: str, values: Collection[Any], column: pa.ChunkedArray, *, nan_is_null: bool) -> None:
    for at, (given, found) in enumerate(zip(values, column.to_pylist(), strict=True)):
        if not _is_same(given, found, nan_is_null):
            raise InvalidArgument(
                f"the column {name} cannot be published unchanged: give all its values one type, or convert them to "
                f"text (row=`{at}` value=`{given!r:.100}` converted=`{found!r:.100}`)"
            )


def _is_same(given: Any, found: Any, nan_is_null: bool) -> bool:
    """A field that a dict lacks is the same as null, and any sequence is the same as a list."""
    if found is None:
        return given is None or (nan_is_null and sys.modules["pandas"].isna(given) is True)
    if isinstance(found, dict):
        is_whole = isinstance(given, dict) and given.keys() <= found.keys()
        return is_whole and all(_is_same(given.get(name), one, nan_is_null) for name, one in found.items())
    if isinstance(found, list):
        is_whole = not isinstance(given, str | bytes | dict) and len(given) == len(found)
        return is_whole and all(_is_same(*pair, nan_is_null) for pair in zip(given, found, strict=True))
    if isinstance(given, datetime) and isinstance(found, datetime) and given.tzinfo and found.tzinfo:
        return given.astimezone(UTC) == found.astimezone(UTC)  # A repeated local time equals none of another zone.
    if isinstance(given, bool) and not isinstance(found, bool):
        return False
    return bool(given == found or (given != given and found != found))
