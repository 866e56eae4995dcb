"""Converts rows to columns for SQL: infers the columns of a topic and detects the rows that do not fit them.

A payload is a JSON object. The columns and their types come from the topic's schema or its first rows. No value is
silently rounded or turned into NULL: a row with a value of the wrong type becomes a dead letter. Only a missing field
is NULL.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import date
from decimal import Decimal, InvalidOperation
from types import MappingProxyType
from typing import Any

import duckdb
import pyarrow as pa
from duckdb.sqltypes import DuckDBPyType

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.event_time import time_of
from magnetar.pipelines._model.functions import InputRow, no_json
from magnetar.pipelines._model.json_table import columns_of, schema_of
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.value_types import (
    BIGINT,
    BOOLEAN,
    COLUMNS_MAX,
    DOUBLE,
    JSON,
    NESTING_MAX,
    TIMESTAMP,
    VARCHAR,
    ValueType,
    merged,
    text_of,
    type_of,
)

ROWS_MIN = 128
"""If a row does not fit, the group is halved down to parts of this size, which are then read row by row."""

OWN = "_magnetar_"
"""Prefix of the names reserved for the pipeline. Rows from other programs may contain `_index`, `_time` or `_key`."""

INDEX, TIME = f"{OWN}index", f"{OWN}time"
"""Columns that `to_rows` adds."""

UNDECIDED = '"NULL"'
"""DuckDB's type name for a column that has held only nulls so far. Its first value determines its type."""


@dataclass(frozen=True, slots=True)
class TopicColumns:
    """The columns of a topic.

    Attributes:
        types: The DuckDB type of each column.
        time: The column that holds the event time, or None to use the time of the message.
    """

    types: Mapping[str, str]
    time: str | None = None

    def encode(self) -> bytes:
        return json.dumps({"types": dict(self.types), "time": self.time}).encode()

    @classmethod
    def decode(cls, stored: bytes) -> TopicColumns:
        """The inverse of `encode`."""
        return cls(**json.loads(stored))

    def with_new(self, other: TopicColumns) -> TopicColumns:
        """Returns these columns plus the columns that only `other` has."""
        known = {name.lower() for name in self.types}
        new = {name: type for name, type in other.types.items() if name.lower() not in known}
        return replace(self, types={**self.types, **new}) if new else self

    def declared(self, columns: Mapping[str, str], time: str | None) -> TopicColumns:
        """Returns the columns with the user's declarations applied. Raises InvalidArgument if `time` is no column."""
        names = {name.lower() for name in columns}  # DuckDB ignores the case of names.
        types = {name: type for name, type in self.types.items() if name in columns or name.lower() not in names}
        types |= columns
        if time is not None and types:
            if time not in types:
                raise InvalidArgument(
                    f"the rows have no column {time}, which is declared as their time: "
                    f'columns={{"{time}": "TIMESTAMP"}} adds it: {_names(types)}'
                )
            types[time] = TIMESTAMP
        return TopicColumns(types, time)

    def widened_by(self, table: pa.Table) -> TopicColumns:
        """Returns the columns with the types that `to_rows` found for undecided columns and widened integer columns."""
        wider = {
            name: _name_of(table.schema.field(name).type)
            for name, type in self.types.items()
            if type == UNDECIDED or (type == BIGINT and pa.types.is_float64(table.schema.field(name).type))
        }
        return replace(self, types={**self.types, **wider}) if wider else self


def find_columns(
    payloads: Iterable[bytes],
    *,
    time: str | None = None,
    declared: Mapping[str, str] | None = None,
    registered: Mapping[str, ValueType] = MappingProxyType({}),
) -> TopicColumns:
    """Combines the declared columns, the columns of the topic's schema, and any others found in these payloads.

    Payloads that are not objects are skipped. Raises InvalidArgument.
    """
    found: ValueType = {}
    for payload in payloads:
        try:
            row = _object(payload)
        except ValueError:
            continue
        found = merged(found, type_of(row, 0))
    assert isinstance(found, dict)
    found = {**registered, **found, **registered}
    types: dict[str, str] = {}
    names = {name.lower() for name in declared or ()}
    for name, type in found.items():
        if name.lower() not in names and not name.lower().startswith(OWN):  # DuckDB ignores the case of names.
            names.add(name.lower())
            types[name] = UNDECIDED if type is None else text_of(type)
    columns = TopicColumns(types).declared(
        {name: check_type(name, type) for name, type in (declared or {}).items()}, time
    )
    if len(columns.types) > COLUMNS_MAX:
        raise InvalidArgument(f"rows have at most {COLUMNS_MAX} different columns: columns=`{len(columns.types)}`")
    return columns


def to_rows(columns: TopicColumns, rows: Sequence[InputRow]) -> tuple[pa.Table, list[tuple[int, str]]]:
    """Returns the rows as a table, and the index and reason for each row that does not fit.

    The table has two extra columns: INDEX (BIGINT) is the position in `rows`, and TIME (TIMESTAMP) is the event time in
    UTC. An integer column becomes DOUBLE if it contains a fraction, and an undecided column takes the type of its first
    values. See `TopicColumns.widened_by`.
    """
    group, schema = RowGroup.of(rows), schema_of(columns.types)
    return _one_by_one(columns, group) if schema is None else _at_once(columns, schema, group, range(len(group)))


def _at_once(
    columns: TopicColumns, schema: pa.Schema, rows: RowGroup, places: range
) -> tuple[pa.Table, list[tuple[int, str]]]:
    """Converts the rows at these positions in bulk. If a row does not fit, retries with each half."""
    arrays = columns_of(schema, columns.types, rows.payloads[places.start : places.stop])
    if arrays is not None:
        times = _times(rows, places, arrays[columns.time] if columns.time else None)
        return pa.table({**arrays, INDEX: pa.array(places, pa.int64()), TIME: times}), []
    if len(places) >= 2 * ROWS_MIN:
        middle = places.start + len(places) // 2
        first, dead = _at_once(columns, schema, rows, range(places.start, middle))
        second, others = _at_once(columns, schema, rows, range(middle, places.stop))
        if first.schema == second.schema:
            return pa.concat_tables([first, second]), dead + others
    return _one_by_one(columns, rows, places)


def _one_by_one(
    columns: TopicColumns, rows: RowGroup, places: range | None = None
) -> tuple[pa.Table, list[tuple[int, str]]]:
    dead: dict[int, str] = {}
    readable: list[int] = []
    objects: list[dict[str, Any]] = []
    for index in range(len(rows)) if places is None else places:
        try:
            objects.append(_object(rows[index].payload))
            readable.append(index)
        except ValueError as error:
            dead[index] = f"the row cannot be read, {error}"
    unreadable = len(dead)
    arrays: dict[str, pa.Array] = {}
    for name, type in columns.types.items():
        values = [one.get(name) for one in objects]
        arrays[name], failed = _column(type, values)
        for at, reason in failed:
            dead.setdefault(readable[at], f"{name} has type {type}, and this value does not fit: {reason}")
    times = _times(rows, readable, arrays[columns.time] if columns.time else None)
    table = pa.table({**arrays, INDEX: pa.array(readable, pa.int64()), TIME: times})
    if len(dead) > unreadable:
        table = table.filter(pa.array([index not in dead for index in readable], pa.bool_()))
    return table, sorted(dead.items())


def check_sample(topic: str, count: int, dead: Sequence[tuple[int, str]]) -> None:
    """Raises InvalidArgument if half or more of the first rows do not fit, which points to a wrong declaration."""
    if dead and 2 * len(dead) >= count:
        [(reason, _)] = Counter(reason for _, reason in dead).most_common(1)
        raise InvalidArgument(f"{len(dead):,} of {count:,} rows do not fit, for example: {reason}: topic=`{topic}`")


def check_type(name: str, type: str) -> str:
    """Returns DuckDB's canonical name for a type. Raises InvalidArgument."""
    try:
        found = duckdb.type(type)
        _arrow_type(found)
        return str(found)
    except (duckdb.Error, KeyError, TypeError):
        raise InvalidArgument(
            f"a column has one of DuckDB's types, such as BIGINT, DOUBLE, VARCHAR, BOOLEAN, TIMESTAMP, DATE, "
            f"DECIMAL(18, 2), JSON: column=`{name}` type=`{type}`"
        ) from None


def _names(types: Iterable[str]) -> str:
    return f"columns=`{', '.join(types)}`"


def _constant(text: str) -> object:
    raise ValueError(f"{text} is not JSON")


_DECODER = json.JSONDecoder(parse_constant=_constant)
_scan: Callable[[str, int], tuple[Any, int]] = _DECODER.scan_once  # type: ignore[attr-defined]


def _object(payload: bytes) -> dict[str, Any]:
    """Parses a payload as a JSON object. Raises ValueError."""
    try:
        text = payload.decode()
        try:
            row, end = _scan(text, 0)
        except StopIteration:
            end = -1
        if end != len(text):  # The text has surrounding whitespace or is not JSON. This path takes twice as long.
            row = _DECODER.decode(text)
    except (ValueError, RecursionError):
        raise no_json(payload) from None
    if not isinstance(row, dict):
        raise ValueError("since it is JSON, but not an object")
    return row


# --- values as columns ---

_PLAIN: Mapping[str, tuple[pa.DataType, set[type]]] = {
    BIGINT: (pa.int64(), {int, type(None)}),
    DOUBLE: (pa.float64(), {int, float, type(None)}),
    VARCHAR: (pa.string(), {str, type(None)}),
    BOOLEAN: (pa.bool_(), {bool, type(None)}),
}
"""Python types that Arrow accepts without conversion."""


def _name_of(type: pa.DataType) -> str:
    """Returns the DuckDB type name for a column that was undecided or has been widened."""
    if pa.types.is_null(type):
        return UNDECIDED
    return next((name for name, (arrow, _) in _PLAIN.items() if arrow == type), JSON)


def _column(type: str, values: list[Any]) -> tuple[pa.Array, list[tuple[int, str]]]:
    """Returns the values as a column, and the index and text of each value that does not fit and was set to NULL."""
    found = set(map(_class_of, values))
    if type == UNDECIDED:
        first: ValueType = None
        for value in values:
            first = merged(first, type_of(value, NESTING_MAX))
        if first is None:
            return pa.nulls(len(values)), []
        type = text_of(first)
    if type == BIGINT and float in found:
        type = DOUBLE
    if type in _PLAIN and found <= _PLAIN[type][1]:
        try:
            return pa.array(values, _PLAIN[type][0]), []
        except (pa.ArrowException, OverflowError, UnicodeError):
            pass  # An oversized integer or a lone surrogate. The loop below finds the value.
    parsed = duckdb.type(type)
    arrow, convert = _arrow_type(parsed), _nullable(_converter(parsed))
    failed: list[tuple[int, str]] = []
    try:
        converted = pa.array(list(map(convert, values)), arrow)
    except _MISFITS:
        fitting: list[Any] = []
        for index, value in enumerate(values):
            try:
                one = convert(value)
                pa.scalar(one, arrow)
            except _MISFITS:
                failed.append((index, _shown(value)))
                one = None
            fitting.append(one)
        converted = pa.array(fitting, arrow)
    # The extension type tells DuckDB that the column is JSON rather than plain text.
    return pa.ExtensionArray.from_storage(pa.json_(), converted) if str(parsed) == JSON else converted, failed


_MISFITS = (pa.ArrowException, ArithmeticError, TypeError, ValueError)
_class_of: Callable[[object], type] = type


def _shown(value: object) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= 60 else f"{text[:60]}..."


_ARROW: Mapping[str, pa.DataType] = {
    "bigint": pa.int64(),
    "integer": pa.int32(),
    "double": pa.float64(),
    "varchar": pa.string(),
    "boolean": pa.bool_(),
    "timestamp": pa.timestamp("us"),
    "date": pa.date32(),
    "null": pa.null(),
}


def _arrow_type(type: DuckDBPyType) -> pa.DataType:
    """Raises KeyError for a type that columns cannot have."""
    parts: Any = type.children if type.id in ("decimal", "list", "struct") else []
    match type.id:
        case "decimal":
            return pa.decimal128(*(value for _, value in parts))
        case "list":
            return pa.list_(_arrow_type(parts[0][1]))
        case "struct":
            return pa.struct([(name, _arrow_type(one)) for name, one in parts])
    return _ARROW[type.id]


def _converter(type: DuckDBPyType) -> Callable[[Any], Any]:
    """Returns a function that converts a non-null JSON value for Arrow, or raises ValueError or TypeError."""
    parts: Any = type.children if type.id in ("list", "struct") else []
    match type.id:
        case "list":
            item = _nullable(_converter(parts[0][1]))
            return lambda value: [item(one) for one in _of(list, value)]
        case "struct":
            fields = [(name, _nullable(_converter(one))) for name, one in parts]
            return lambda value: {name: convert(_of(dict, value).get(name)) for name, convert in fields}
        case "decimal":
            return _decimal
        case "date":
            return lambda value: date.fromisoformat(_of(str, value))
        case "timestamp":
            return time_of
        case "varchar" if str(type) == JSON:
            return lambda value: json.dumps(value, ensure_ascii=False)
        case "double":
            return lambda value: value if _class_of(value) is float else _of(int, value)
    expected = {"varchar": str, "boolean": bool}.get(type.id, int)
    return lambda value: _of(expected, value)


def _nullable(convert: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda value: None if value is None else convert(value)


def _of(expected: type, value: Any) -> Any:
    if _class_of(value) is not expected:
        raise TypeError
    return value


def _decimal(value: Any) -> Decimal:
    if _class_of(value) not in (int, float, str):
        raise TypeError
    try:
        return Decimal(str(value))
    except InvalidOperation:
        raise ValueError from None


def _times(rows: RowGroup, places: Sequence[int], column: pa.Array | None) -> pa.Array:
    """Returns each row's event time: from the time column, else the message's event time, else its publish time."""
    type = pa.timestamp("us")
    if column is not None and not column.null_count:
        return column
    given, published = rows.event_times_us, rows.publish_times_us
    of_messages = [published[index] if given[index] is None else given[index] for index in places]
    messages = pa.array(of_messages, type)
    return messages if column is None else column.fill_null(messages)
