"""Helpers for sinks that convert rows, quote names and clean up error messages.

Pure: this module does no I/O.
"""

from __future__ import annotations

import re

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import SinkRejected

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_FULL = re.compile(r"no space left on device|disk is full|free disk space", re.IGNORECASE)


def fitted(target: str, rows: pa.Table, table: pa.Schema) -> pa.Table:
    """Casts the rows to the table's column types. Columns that the table lacks are left unchanged.

    Raises:
        SinkRejected: A cast would change a value. The message names the column and the value.
    """
    columns = {}
    for field in rows.schema:
        column = rows.column(field.name)
        if field.name in table.names and field.type != (wanted := table.field(field.name).type):
            try:
                column = column.cast(wanted)
            except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
                raise SinkRejected(
                    f"column {field.name} of {target} has type {wanted}, and this value does not fit: "
                    f"{_first_misfit(column, wanted)!r}"
                ) from None
        columns[field.name] = column
    return pa.table(columns)


def in_utc(rows: pa.Table) -> pa.Table:
    """Marks timestamp columns as UTC. Readers would otherwise interpret them as local time."""
    fields = [
        field.with_type(pa.timestamp("us", "UTC")) if pa.types.is_timestamp(field.type) else field
        for field in rows.schema
    ]
    return rows.cast(pa.schema(fields))


def newest(rows: pa.Table, key: str) -> pa.Table:
    """Returns the last row of each key."""
    places = {value: index for index, value in enumerate(rows.column(key).to_pylist())}
    return rows if len(places) == rows.num_rows else rows.take(sorted(places.values()))


def _first_misfit(column: pa.ChunkedArray, wanted: pa.DataType) -> object:
    for value in column:
        try:
            value.cast(wanted)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError):
            return value.as_py()
    return None


def quoted(name: str) -> str:
    """Quotes a name as an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def quoted_table(table: str) -> str:
    """Quotes a table name such as `orders` or `sales.orders` for SQL. Raises InvalidArgument."""
    parts = table.split(".") if isinstance(table, str) else []
    if not 1 <= len(parts) <= 2 or not all(parts) or "\0" in table:
        raise InvalidArgument(f"a table is `name` or `schema.name`: table=`{table}`")
    return ".".join(map(quoted, parts))


def one_line(error: Exception) -> str:
    """Returns a library's error message on one line, without colour codes or the SQL that SQLAlchemy appends."""
    text = _COLOUR.sub("", str(error)).partition("\n[SQL: ")[0]
    return "No space left on device" if _FULL.search(text) else " ".join(text.split())
