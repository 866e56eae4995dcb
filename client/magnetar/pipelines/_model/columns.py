"""Rows as columns for SQL: which columns a topic has, and what does not fit them. Pure.

A payload is a JSON object. The topic's schema or its first rows decide which columns there are, with which types.
Nothing becomes NULL or is rounded in silence: a row with a value of another type is a dead letter. Only a missing field
is NULL.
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
"""If a row does not fit, parts with fewer rows than this are read row by row."""

OWN = "_magnetar_"
"""Names that begin so belong to the pipeline: rows may have `_index`, `_time` or `_key` from other programs."""

INDEX, TIME = f"{OWN}index", f"{OWN}time"
"""Columns that `to_rows` adds."""

UNDECIDED = '"NULL"'
"""Type of a column that has had nulls alone, as DuckDB writes it. Its first value decides."""


@dataclass(frozen=True, slots=True)
class TopicColumns:
    """Columns of a topic.

    types   name -> DuckDB's type
    time    the column with the event time; None: the message has it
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
        """Columns that only `other` has are added."""
        known = {name.lower() for name in self.types}
        new = {name: type for name, type in other.types.items() if name.lower() not in known}
        return replace(self, types={**self.types, **new}) if new else self

    def declared(self, columns: Mapping[str, str], time: str | None) -> TopicColumns:
        """With what the user declares. Raises InvalidArgument if there is no column for the time."""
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
        """With the types that `to_rows` has found: of columns without values before, and DOUBLE for one of integers."""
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
    """The columns that the user has declared, those of the topic's schema, and what else these payloads have.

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
    """The rows as a table, and index and reason of those that do not fit.

    The table has two columns more: INDEX (BIGINT), the place in `rows`, and TIME (TIMESTAMP), the event time in
    UTC. A column of integers has type DOUBLE if there is a fraction, and an undecided one that of its first values: see
    `TopicColumns.widened_by`.
    """
    group, schema = RowGroup.of(rows), schema_of(columns.types)
    return _one_by_one(columns, group) if schema is None else _at_once(columns, schema, group, range(len(group)))


def _at_once(
    columns: TopicColumns, schema: pa.Schema, rows: RowGroup, places: range
) -> tuple[pa.Table, list[tuple[int, str]]]:
    """The rows at these places. If one does not fit, its half is read again in smaller parts."""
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
    """Raises InvalidArgument if half of the first rows do not fit: then the declaration is wrong, not the rows."""
    if dead and 2 * len(dead) >= count:
        [(reason, _)] = Counter(reason for _, reason in dead).most_common(1)
        raise InvalidArgument(f"{len(dead):,} of {count:,} rows do not fit, for example: {reason}: topic=`{topic}`")


def check_type(name: str, type: str) -> str:
    """The type as DuckDB writes it. Raises InvalidArgument."""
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
    """Raises ValueError."""
    try:
        text = payload.decode()
        try:
            row, end = _scan(text, 0)
        except StopIteration:
            end = -1
        if end != len(text):  # There is space around it, or it is not JSON. This takes twice as long.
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
"""Arrow takes these values as they are."""


def _name_of(type: pa.DataType) -> str:
    """DuckDB's name for the type of a column that was undecided, or is wider now."""
    if pa.types.is_null(type):
        return UNDECIDED
    return next((name for name, (arrow, _) in _PLAIN.items() if arrow == type), JSON)


def _column(type: str, values: list[Any]) -> tuple[pa.Array, list[tuple[int, str]]]:
    """The values as a column, and index and text of those that do not fit: they are NULL."""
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
            pass  # An integer that is too large, or half of a surrogate pair: the loop below finds it.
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
    # By this type DuckDB knows that it is not plain text.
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
    """Turns a value of JSON, but null, into one that Arrow takes. It raises ValueError or TypeError."""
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
    """The event time of each row: of its column, else of its message, else when it was published."""
    type = pa.timestamp("us")
    if column is not None and not column.null_count:
        return column
    given, published = rows.event_times_us, rows.publish_times_us
    of_messages = [published[index] if given[index] is None else given[index] for index in places]
    messages = pa.array(of_messages, type)
    return messages if column is None else column.fill_null(messages)
