"""Converts rows to columns for SQL, and infers the columns of a topic.

The columns come from the user's declarations, the topic's schema and its first rows. Later rows can add fields and
widen types, including those of nested fields. No value is silently rounded or turned into NULL. A value that does not
fit is NULL only for the queries that do not use its column.

Pure: this module does no I/O.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.converters import Rules, fits, to_array
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._model.evolution.names import respelled
from magnetar.pipelines._model.evolution.versions import recast, replaces, types_for
from magnetar.pipelines._model.field_paths import Field, fields_in
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.guards import Guard
from magnetar.pipelines._model.inference import Inference, large_fields, with_places
from magnetar.pipelines._model.json_table import columns_of
from magnetar.pipelines._model.json_values import DELETIONS, from_json, json_text, object_of
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.topic_schema import NO_RULES, NO_SCHEMA, Shape, TopicSchema, completed
from magnetar.pipelines._model.value_types import (
    COLUMNS_MAX,
    DOUBLE,
    JSON,
    NULL,
    OPEN_DECIMAL,
    TIMESTAMP,
    ValueType,
    arrow_type,
    fields_of,
    is_name,
    merged,
    struct_of,
    type_name,
)

ROWS_MIN = 128
"""The smallest part into which rows are divided.

If bulk conversion of some rows fails, they are halved repeatedly. Parts of about this size are converted row by row.
"""

OWN = "_magnetar_"
"""Prefix of the names reserved for the pipeline.

A plain underscore would not do, because rows from other programs may contain `_index`, `_time` or `_key`.
"""

INDEX, TIME = f"{OWN}index", f"{OWN}time"
"""The names of the two columns that `to_rows` adds: each row's position and its event time."""

_PLACES_MAX = 9
"""Among CSV rows, a fraction with more places than this and than the files have was sent as a float."""
_BULK = {b"parsed": b"in bulk"}

FORMAT = 2
"""The format version of the columns as stored in the state. Version 1 did not add fields while the pipeline ran."""


@dataclass(frozen=True, slots=True)
class TopicColumns:
    """The columns of a topic. `types`, `time`, `units` and `large` are stored in the pipeline's state.

    Attributes:
        types: The DuckDB name of each column's type.
        time: The column that holds the event time, or None to use the time of the message.
        units: The microseconds per unit of the Unix times in each timestamp field.
        large: The fields that cannot be widened to a type with more fractional digits, because they have held a number
            that is too large for such a type.
        fixed: The declared columns, whose types never change.
        hidden: The fields that cannot be columns. Queries do not see them.
        shape: The defaults and aliases of the topic's newest schema.
        guarded: The paths of the fields that reject the values that a query would change. See `Rules.guarded`.
        schema: The topic's newest schema, with the spelling of the columns.
        unused: The columns that no query uses. A stored row keeps its place although one of their values does not fit.
    """

    types: Mapping[str, str]
    time: str | None = None
    units: Mapping[str, int] = field(default_factory=dict)
    large: frozenset[str] = frozenset()
    fixed: frozenset[str] = field(default=frozenset(), compare=False)
    hidden: frozenset[str] = frozenset()
    shape: Shape = NO_RULES
    guarded: frozenset[str | Guard] = frozenset()
    schema: TopicSchema = field(default=NO_SCHEMA, compare=False)
    unused: frozenset[str] = field(default=frozenset(), compare=False)

    def encode(self) -> bytes:
        stored = {"types": dict(self.types), "time": self.time, "units": dict(self.units), "large": sorted(self.large)}
        return json.dumps({**stored, "format": FORMAT}).encode()

    @classmethod
    def decode(cls, stored: bytes) -> TopicColumns:
        """Restores the columns from the form that `encode` returns."""
        found = json.loads(stored)
        return cls(found["types"], found["time"], found.get("units", {}), frozenset(found.get("large", ())))

    @property
    def inferred(self) -> dict[str, ValueType]:
        """The types of the columns that neither a declaration nor the schema defines."""
        defined = self.fixed.union(self.shape.fields, *(one.aliases for one in self.shape.fields.values()))
        return {name: arrow_type(type) for name, type in self.types.items() if name not in defined}

    @property
    def is_mirrored(self) -> bool:
        """Whether the topic has the rows of a mirrored table, or the results of one query on such topics."""
        return self.shape.source_type == TABLE

    @property
    def dropped(self) -> list[str]:
        """The undeclared columns that a mirrored table no longer has."""
        return [name for name in self.inferred if name not in self.schema.types] if self.is_mirrored else []

    @property
    def infers_nested(self) -> bool:
        """Whether an inferred column is nested. A dropped column does not count, because it had a schema."""
        dropped = self.dropped
        return any(pa.types.is_nested(type) for name, type in self.inferred.items() if name not in dropped)

    def nested_fields(self, *, declared: bool) -> Iterator[Field]:
        """Yields either the declared or the other columns, and the fields inside them."""
        inferred = self.inferred
        for name, type in self.types.items():
            if (name in self.fixed) == declared:
                shape = self.shape.fields.get(name, NO_RULES)
                yield from fields_in(Field((name,), arrow_type(type), shape, name in inferred))

    def declared(self, columns: Mapping[str, str], time: str | None) -> TopicColumns:
        """Returns the columns with the user's declarations applied.

        Raises InvalidArgument if `time` is not a column.
        """
        names = {name.lower() for name in columns}  # DuckDB ignores the case of names.
        types = {name: type for name, type in self.types.items() if name in columns or name.lower() not in names}
        types |= columns
        if time is not None and types:
            if time not in types:
                raise InvalidArgument(
                    f"the rows have no column {time}, which is declared as their time: "
                    f'add it with columns={{"{time}": "TIMESTAMP"}} (columns=`{", ".join(types)}`)'
                )
            if not types[time].startswith("TIMESTAMP") or types[time].endswith("]"):
                types[time] = "TIMESTAMP"
        return replace(self, types=types, time=time, fixed=frozenset([*columns, *([time] if time else [])]))

    def with_schema(self, schema: TopicSchema) -> TopicColumns:
        """Returns the columns with the new fields, types, defaults and aliases of a schema. See `versions.py`."""
        fields = respelled(dict(schema.shape.fields), self.types, ())
        schema = replace(
            schema, types=respelled(dict(schema.types), self.types, ()), shape=schema.shape._replace(fields=fields)
        )
        types, names = dict(self.types), {name.lower() for name in self.types}
        for name, type in schema.types.items():
            if name in types and name not in self.fixed:
                known = arrow_type(types[name])
                is_replaced = schema.shape.source_type == TABLE and replaces(known, type)
                types[name] = type_name(type if is_replaced else self._evolved(known, type, name))
            elif name.lower() not in names and _can_be_column(name):
                names.add(name.lower())
                types[name] = type_name(type)
        return replace(self, types=types, shape=schema.shape, schema=schema)

    def _evolved(self, known: ValueType, new: ValueType, path: str) -> ValueType:
        """Merges a schema's type into a known type. The known type stays if it would become JSON or lose values."""
        first, second = fields_of(known), fields_of(new)
        if first is not None and second is not None:
            wider = {name: self._evolved(first.get(name, NULL), one, f"{path}.{name}") for name, one in second.items()}
            return known if (found := struct_of(first | wider)) == JSON else found
        if pa.types.is_list(known) and pa.types.is_list(new):
            return pa.list_(self._evolved(known.value_type, new.value_type, f"{path}[]"))
        found = merged(known, new)
        is_lossy = pa.types.is_floating(found) and path in self.large
        return known if known != NULL and (found == JSON or is_lossy) else found

    def widened(self, rows: Iterable[InputRow], inference: Inference) -> TopicColumns:
        """Returns the columns with the fields and types that these rows need, as far as that is possible."""
        known = {name: arrow_type(type) for name, type in self.types.items()}
        types, hidden, names = dict(known), {*self.hidden}, {name.lower() for name in known}
        for row in rows:
            with suppress(ValueError):
                for name, value in self.fields(row.value if row.value is not None else object_of(row.payload)).items():
                    if name in self.fixed:
                        _note_units(types[name], value, name, inference)
                    elif name in types:
                        types[name] = inference.widened(self._start(types[name], name, value), value, name)
                    elif name.lower() in names or name in hidden or not _can_be_column(name):
                        hidden |= {name} if len(hidden) < COLUMNS_MAX else set()
                    elif len(types) <= COLUMNS_MAX:
                        names.add(name.lower())
                        types[name] = inference.widened(self._start(NULL, name, value), value, name)
        wider = {name: type_name(type) for name, type in types.items() if name not in known or type != known[name]}
        return replace(self, types={**self.types, **wider}, units=inference.units, hidden=frozenset(hidden))

    def _start(self, known: ValueType, name: str, value: Any) -> ValueType:
        """Gives a new column its recorded type if the value fits it, and a column of decimals the places it needs."""
        if (type := self.schema.results.get(name)) is not None and known == NULL:
            plain = from_json(json_text(value))
            known = next((one for one in (type, *types_for(type)) if fits(one, plain, name)), known)
        is_decimal = self.schema.has_decimals if type is None else pa.types.is_decimal(type)
        return with_places(known, value, is_large=name in self.large) if is_decimal else known

    def with_new(self, rows: Iterable[InputRow]) -> TopicColumns:
        """Returns the columns with the new fields of these rows, at any depth. Known types do not become JSON."""

        def may_be_json(path: str, _: ValueType) -> bool:
            return _column_of(path) not in self.types

        found = self.widened(rows, Inference(self.large, self.units, may_be_json))
        return replace(found, hidden=self.hidden) if len(found.types) <= COLUMNS_MAX else self

    def with_large(self, table: pa.Table) -> TopicColumns:
        """Returns the columns with `large` updated for the numbers in this table."""
        names = [name for name, type in self.types.items() if "BIGINT" in type or "DECIMAL" in type]
        found = {path for name in names for chunk in table[name].chunks for path in large_fields(chunk, name)}
        return self if found <= self.large else replace(self, large=self.large | found)

    def fields(self, row: dict[str, Any]) -> dict[str, Any]:
        """Returns a row with the defaults and aliases of the schema, and with the spelling of declared columns."""
        if self.shape.fields:
            if not row.keys() <= self.types.keys():
                row = respelled(row, self.types, self.shape.fields)
            row = completed(row, self.shape)
            for name, rules in self.shape.fields.items():  # A query may still read a field under its former name.
                row |= {one: row[name] for one in rules.aliases if one in self.types and one not in row and name in row}
        if self.fixed and not row.keys() <= self.types.keys():
            missing = {name.lower(): name for name in self.fixed if name not in row}
            row = {missing.pop(name.lower(), name): value for name, value in row.items()}
        return row

    def rules(self, name: str, *, stored: bool = False) -> Rules:
        """Returns the conversion rules of a column.

        The rules are more lenient for `stored` rows, which may have been stored before the column got its type.
        """
        units = self.units if not stored or self.units else None
        return Rules(units, stored or name in self.fixed, name == self.time, stored, self.guarded)


def _column_of(path: str) -> str:
    return re.split(r"[.\[]", path)[0]


def _can_be_column(name: str) -> bool:
    return is_name(name) and not name.lower().startswith(OWN)


def _note_units(type: ValueType, value: Any, path: str, inference: Inference) -> None:
    """Records the units of the Unix times in a value of a declared column."""
    if pa.types.is_timestamp(type):
        inference.note_unit(value, path)
    elif pa.types.is_struct(type) and isinstance(value, dict):
        for one in type:
            _note_units(one.type, value.get(one.name), f"{path}.{one.name}", inference)
    elif pa.types.is_map(type) and isinstance(value, dict):
        for item in value.values():
            _note_units(type.item_type, item, f"{path}[]", inference)
    elif pa.types.is_list(type) and isinstance(value, list):
        for item in value:
            _note_units(type.value_type, item, f"{path}[]", inference)


def find_columns(
    rows: Iterable[InputRow | bytes],
    *,
    time: str | None = None,
    declared: Mapping[str, str] | None = None,
    registered: TopicSchema = NO_SCHEMA,
) -> TopicColumns:
    """Combines the declared columns, the columns of the topic's schema, and any others found in these rows or payloads.

    Payloads that are not objects are skipped. Raises InvalidArgument.
    """

    def may_be_json(path: str, type: ValueType) -> bool:
        return type == OPEN_DECIMAL or _column_of(path) not in registered.types

    inference = partial(Inference, (), {}, may_be_json, is_sample=True)
    sample = [InputRow(row) if isinstance(row, bytes) else row for row in rows]
    columns = TopicColumns({}).with_schema(registered).widened(sample, inference())
    if (results := _unmixed(registered, columns.types)) != registered.results:
        return find_columns(sample, time=time, declared=declared, registered=replace(registered, results=results))
    columns = columns.declared({name: check_type(name, type) for name, type in (declared or {}).items()}, time)
    if len(columns.types) > COLUMNS_MAX:
        raise InvalidArgument(f"the rows have more than {COLUMNS_MAX} different columns")
    timed = {name: type for name, type in columns.types.items() if name in columns.fixed and "TIMESTAMP" in type}
    if timed:
        found = TopicColumns(timed, fixed=frozenset(timed)).widened(sample, inference())
        columns = replace(columns, units={**found.units, **columns.units})
    return replace(columns, hidden=frozenset())


def _unmixed(registered: TopicSchema, types: Mapping[str, str]) -> dict[str, ValueType]:
    """Corrects the recorded types of the columns that also have rows from before an edit, or from another program."""
    recorded = registered.results
    if not registered.has_decimals:
        return {name: type for name, type in recorded.items() if "JSON" not in types.get(name, "")}
    found = dict(recorded)
    for name, type in types.items():
        places = max(_PLACES_MAX, getattr(recorded.get(name), "scale", 0))
        if "JSON" in type or getattr(arrow_type(type), "scale", 0) > places:
            found[name] = DOUBLE
    return found


def to_rows(
    columns: TopicColumns, rows: Sequence[InputRow], *, stored: bool = False
) -> tuple[pa.Table, list[tuple[int, str]]]:
    """Returns the rows as a table, and the index and reason for each row that does not fit. Deletions are left out.

    The table has two extra columns: INDEX (BIGINT) is the position in `rows`, and TIME (TIMESTAMP) is the event time in
    UTC. A row that needs a new column or a wider type does not fit. See `TopicColumns.widened`.

    Args:
        stored: Whether the rows come from the state. If so, fields without a column are ignored.
    """
    group = RowGroup.of(rows)
    convert = _one_by_one if columns.shape.fields else _at_once
    return convert(columns, group, range(len(group)), stored)


def with_nulls(columns: TopicColumns, rows: RowGroup, places: Sequence[int]) -> pa.Table:
    """Converts readable rows that do not fit, with NULL for the values that do not, and without further fields."""
    return _one_by_one(replace(columns, unused=frozenset(columns.types)), rows, places, False, is_lenient=True)[0]


def is_bulk(table: pa.Table) -> bool:
    """Returns whether `to_rows` parsed all rows in bulk. If so, no integer was written in a form such as 10.0."""
    return bool(table.schema.metadata == _BULK)


def _at_once(
    columns: TopicColumns, rows: RowGroup, places: range, stored: bool
) -> tuple[pa.Table, list[tuple[int, str]]]:
    """Converts the rows at these positions in bulk. If a row does not fit, retries with each half."""
    payloads = rows.payloads[places.start : places.stop]
    arrays = columns_of(columns.types, payloads, columns.units, columns.hidden)
    if arrays is not None:
        times = _times(rows, places, arrays[columns.time] if columns.time else None)
        return pa.table({**arrays, INDEX: pa.array(places, pa.int64()), TIME: times}, metadata=_BULK), []
    if len(places) < 2 * ROWS_MIN or _are_doubtful(columns, payloads):
        return _one_by_one(columns, rows, places, stored)
    middle = places.start + len(places) // 2
    first, dead = _at_once(columns, rows, range(places.start, middle), stored)
    second, others = _at_once(columns, rows, range(middle, places.stop), stored)
    return pa.concat_tables([first, second]).replace_schema_metadata(), dead + others


def _are_doubtful(columns: TopicColumns, payloads: Sequence[bytes]) -> bool:
    """Returns whether bulk parsing fails for both the first few and the last few payloads.

    In that case many payloads probably do not fit, and halving the rows is unlikely to help.
    """
    ends = payloads[:8], payloads[-8:]
    return all(columns_of(columns.types, some, columns.units, columns.hidden) is None for some in ends)


def _one_by_one(
    columns: TopicColumns, rows: RowGroup, places: Sequence[int], stored: bool, *, is_lenient: bool = False
) -> tuple[pa.Table, list[tuple[int, str]]]:
    is_lenient = is_lenient or stored
    dead: dict[int, str] = {}
    readable: list[int] = []
    objects: list[dict[str, Any]] = []
    known, fields = {*columns.types, *columns.hidden}, _reader(columns)
    for index in places:
        if (payload := rows[index].payload) in DELETIONS:
            continue
        try:
            one = fields(object_of(payload))
        except ValueError as error:
            dead[index] = f"the row cannot be read: {error}"
            continue
        if not is_lenient and not one.keys() <= known:
            dead[index] = f"field {min(one.keys() - known)!r} cannot be added, because the rows have too many fields"
            continue
        objects.append(one)
        readable.append(index)
    unreadable = len(dead)
    arrays: dict[str, pa.Array] = {}
    for name, type in columns.types.items():
        values = [one.get(name) for one in objects]
        arrays[name], failed = to_array(arrow_type(type), values, name, columns.rules(name, stored=stored))
        if failed and columns.is_mirrored:
            for at, _ in failed:
                values[at] = recast(arrow_type(type), values[at])
            arrays[name], failed = to_array(arrow_type(type), values, name, columns.rules(name, stored=stored))
        for at, reason in () if is_lenient and name in columns.unused else failed:
            dead.setdefault(readable[at], reason)
    times = _times(rows, readable, arrays[columns.time] if columns.time else None)
    table = pa.table({**arrays, INDEX: pa.array(readable, pa.int64()), TIME: times})
    if len(dead) > unreadable:
        table = table.filter(pa.array([index not in dead for index in readable], pa.bool_()))
    return table, sorted(dead.items())


def misfits(columns: TopicColumns, row: InputRow) -> dict[str, str]:
    """Returns the reason for each field of a row that does not fit. It is empty if the row cannot be read."""
    found: dict[str, str] = {}
    with suppress(ValueError):
        for name, value in _reader(columns)(object_of(row.payload)).items():
            if name in columns.types:
                type = arrow_type(columns.types[name])
                failed = to_array(type, [value], name, columns.rules(name))[1]
                if failed and columns.is_mirrored:
                    failed = to_array(type, [recast(type, value)], name, columns.rules(name))[1]
                found |= {name: failed[0][1]} if failed else {}
            elif name not in columns.hidden:
                found[name] = f"field {name!r} cannot be added, because the rows have too many fields"
    return found


def _reader(columns: TopicColumns) -> Callable[[dict[str, Any]], dict[str, Any]]:
    """Returns `columns.fields` with the defaults in their JSON form, which is the form that converters take."""
    return replace(columns, shape=_in_json(columns.shape)).fields


def _in_json(shape: Shape) -> Shape:
    return shape._replace(
        fields={name: _in_json(one) for name, one in shape.fields.items()},
        items=shape.items and _in_json(shape.items),
        default=tuple(from_json(json_text(one)) for one in shape.default),
    )


def check_sample(topic: str, count: int, dead: Sequence[tuple[int, str]]) -> None:
    """Raises InvalidArgument if half or more of the first rows do not fit, which points to a wrong declaration."""
    if dead and 2 * len(dead) >= count:
        [(reason, _)] = Counter(reason for _, reason in dead).most_common(1)
        raise InvalidArgument(f"{len(dead):,} of {count:,} rows do not fit, for example: {reason} (topic=`{topic}`)")


def check_type(name: str, type: str) -> str:
    """Returns DuckDB's canonical name for a type. Raises InvalidArgument."""
    try:
        return type_name(arrow_type(type))
    except duckdb.Error, KeyError, TypeError:
        raise InvalidArgument(
            f"columns cannot have this type: use a type such as BIGINT, DOUBLE, VARCHAR, BOOLEAN, TIMESTAMP, DATE, "
            f"DECIMAL(18, 2) or JSON (column=`{name}` type=`{type}`)"
        ) from None


def _times(rows: RowGroup, places: Sequence[int], column: pa.Array | None) -> pa.Array:
    """Returns each row's event time: from the time column, else the message's event time, else its publish time."""
    if column is not None:
        column = column.cast(TIMESTAMP)
        if not column.null_count:
            return column
    given, published = rows.event_times_us, rows.publish_times_us
    of_messages = [published[index] if given[index] is None else given[index] for index in places]
    messages = pa.array(of_messages, TIMESTAMP)
    return messages if column is None else column.fill_null(messages)
