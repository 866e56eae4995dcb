"""The columns of sink tables, which are inferred from the results and kept in the state.

A value that does not fit its column is detected before its result is committed. The failure is then attributed to the
function's input row, and the step's `errors` setting decides what happens to that row.

Pure: this module does no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import RESULT_COLUMNS, PipelineState
from magnetar.pipelines.sinks import JSON_TYPE, Sink, key_columns

_BIGINT, _DOUBLE, _VARCHAR, _BOOLEAN, _TIMESTAMP = "BIGINT", "DOUBLE", "VARCHAR", "BOOLEAN", "TIMESTAMP"
_INTEGERS = range(-(1 << 63), 1 << 63)
_EXACT_INTEGERS = range(-(1 << 53), (1 << 53) + 1)
"""A DOUBLE represents each integer in this range exactly."""


class ResultColumns:
    """Names and types of the columns of each sink: {name of the sink: {column: DuckDB's type}}."""

    def __init__(self, state: PipelineState, sinks: Mapping[str, Sink]) -> None:
        self._state, self._sinks = state, sinks
        self._types: dict[str, dict[str, str]] = {
            name: json.loads(row.value) for name, row in state.rows(RESULT_COLUMNS).items()
        }
        self._fixed: set[str] = set()

    def types(self, target: str) -> Mapping[str, str]:
        return self._types.get(target, {})

    def fix(self, target: str) -> None:
        """Records that the table exists. If the sink cannot widen columns, their types are fixed from now on."""
        if not self._sinks[target].widens:
            self._fixed.add(target)

    def declare(self, target: str, columns: Mapping[str, str | None]) -> None:
        """Declares the columns of a query's results. A type of None is inferred from the first value.

        Raises:
            InvalidArgument: The columns do not match the table's columns, or lack its key.
        """
        sink = self._sinks.get(target)
        if sink is None:
            return
        for key in key_columns(sink.key):
            if key not in columns:
                raise InvalidArgument(f"the results have no column {key}, which is the key of {target}")
        known = self.types(target)
        types = {name: type for name, type in columns.items() if type is not None}
        for name, type in types.items():
            if known.get(name, type) != type and (type, known[name]) != (_BIGINT, _DOUBLE):
                raise InvalidArgument(
                    f"column {name} has type {known[name]} there, and the query returns {type}: "
                    f"cast it, or write to another table: target=`{target}`"
                )
        self._keep(target, {**types, **known})

    def check(self, target: str, results: Sequence[Mapping[str, Any]]) -> None:
        """Infers new columns from a function's results. If a result does not fit, raises ValueError and adds none."""
        sink = self._sinks.get(target)
        if sink is None:
            return
        known = self.types(target)
        types, keys = dict(known), key_columns(sink.key)
        for result in results:
            for key in keys:
                if result.get(key) is None:
                    raise ValueError(f"a result has no value in column {key}, which is the key of {target}")
            for name, value in result.items():
                type = types.get(name)
                if value is not None and not _is_plain(type, value):
                    types[name] = _type_of(name, value) if type is None else self._fitting(target, name, type, value)
        if len(types) > len(known):
            _check_names(types)
        if not types:
            raise ValueError(f"a result for {target} has at least one column with a value")
        if types != known:
            self._keep(target, types)

    def _fitting(self, target: str, name: str, type: str, value: object) -> str:
        """Returns the type that the column needs to also hold this value. Raises ValueError if there is none."""
        found = _type_of(name, value)
        if found == type or type == "JSON" or (found, type) == (_TIMESTAMP, _VARCHAR):
            return type
        match type, value:
            case "DOUBLE", int() if value in _EXACT_INTEGERS and found == _BIGINT:
                return type
            case "BIGINT", float() if value.is_integer() and int(value) in _EXACT_INTEGERS:
                return type
            case "BIGINT", float() if target not in self._fixed:
                return _DOUBLE
        raise ValueError(f"column {name} of {target} has type {type}, and this value does not fit: {_shown(value)}")

    def _keep(self, target: str, types: dict[str, str]) -> None:
        if types != self._types.get(target):
            self._types[target] = types
            self._state.put(RESULT_COLUMNS, target, StateRow(json.dumps(types).encode()))


def to_table(types: Mapping[str, str], payloads: Sequence[bytes]) -> pa.Table:
    """Converts results to a table with these columns. Times are in UTC."""
    rows = [json.loads(payload) for payload in payloads]
    fields, columns = [], []
    for name, type in types.items():
        arrow, convert = _ARROW[type]
        values = [row.get(name) for row in rows]
        if convert is not None:
            values = [None if value is None else convert(value) for value in values]
        columns.append(pa.array(values, arrow))
        fields.append(pa.field(name, arrow, metadata=JSON_TYPE if type == "JSON" else None))
    return pa.table(columns, schema=pa.schema(fields))


def _time(text: str) -> datetime:
    time = datetime.fromisoformat(text)
    return time if time.tzinfo is None else time.astimezone(UTC).replace(tzinfo=None)


_ARROW: Mapping[str, tuple[pa.DataType, Callable[[Any], Any] | None]] = {
    _BIGINT: (pa.int64(), None),
    _DOUBLE: (pa.float64(), None),
    _VARCHAR: (pa.string(), None),
    _BOOLEAN: (pa.bool_(), None),
    _TIMESTAMP: (pa.timestamp("us"), _time),
    "JSON": (pa.string(), lambda value: json.dumps(value, ensure_ascii=False)),
}
"""Maps a DuckDB type to its Arrow type and, where needed, a converter for JSON values. The values are already
validated.
"""


def _is_plain(type: str | None, value: Any) -> bool:
    """Fast path: returns whether the value obviously fits the type, as most values do."""
    kind = value.__class__
    if kind is str:
        return type == _VARCHAR and "\0" not in value
    if kind is int:
        return type == _BIGINT and _INTEGERS.start <= value < _INTEGERS.stop
    return (kind is float and type == _DOUBLE) or (kind is bool and type == _BOOLEAN)


def _type_of(name: str, value: object) -> str:
    """Returns the column type for a value. Raises ValueError if no column can hold the value."""
    match value:
        case bool():
            return _BOOLEAN
        case int() if value not in _INTEGERS:
            raise ValueError(f"column {name} has an integer of more than 64 bits: {_shown(value)}")
        case int():
            return _BIGINT
        case float():
            return _DOUBLE
        case str() | dict() | list() if _has_nul(value):
            raise ValueError(f"column {name} has text with a NUL character, which databases refuse: {_shown(value)}")
        case str():
            return _VARCHAR
        case datetime():
            return _TIMESTAMP
    return "JSON"


def _has_nul(value: object) -> bool:
    match value:
        case str():
            return "\0" in value
        case dict():
            return any(_has_nul(one) for pair in value.items() for one in pair)
        case list():
            return any(map(_has_nul, value))
    return False


def _check_names(types: Mapping[str, str]) -> None:
    known: dict[str, str] = {}
    for name in types:
        if not name or "\0" in name:
            raise ValueError(f"a column of a table has a name: {name!r}")
        if known.setdefault(name.lower(), name) != name:
            raise ValueError(f"two columns differ in upper and lower case alone: {known[name.lower()]}, {name}")


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:60]}..."
