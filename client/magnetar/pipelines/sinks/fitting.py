"""Rows, names and messages as a table wants them. Pure."""

from __future__ import annotations

import re

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import SinkRejected

_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_FULL = re.compile(r"no space left on device|disk is full|free disk space", re.IGNORECASE)


def fitted(target: str, rows: pa.Table, table: pa.Schema) -> pa.Table:
    """The rows with the types that the columns of the table have; columns that it has not stay as they are.

    Raises SinkRejected, which names column and value, if that would change a value.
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
    """Times with their zone, which is UTC: else each reader would take them for local ones."""
    fields = [
        field.with_type(pa.timestamp("us", "UTC")) if pa.types.is_timestamp(field.type) else field
        for field in rows.schema
    ]
    return rows.cast(pa.schema(fields))


def newest(rows: pa.Table, key: str) -> pa.Table:
    """The last row of each key."""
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
    """A name as SQL has it."""
    return '"' + name.replace('"', '""') + '"'


def quoted_table(table: str) -> str:
    """`orders` or `sales.orders` as SQL has it. Raises InvalidArgument."""
    parts = table.split(".") if isinstance(table, str) else []
    if not 1 <= len(parts) <= 2 or not all(parts) or "\0" in table:
        raise InvalidArgument(f"a table is `name` or `schema.name`: table=`{table}`")
    return ".".join(map(quoted, parts))


def one_line(error: Exception) -> str:
    """What a library says, without colours, and without the SQL that SQLAlchemy adds."""
    text = _COLOUR.sub("", str(error)).partition("\n[SQL: ")[0]
    return "No space left on device" if _FULL.search(text) else " ".join(text.split())
