"""Converts the messages of one topic to Arrow tables for an ad hoc query, and widens the columns when rows need it.

Unlike a pipeline, an ad hoc query can start again. A row that needs another column or a wider type therefore does not
become a dead letter: the columns change, and the caller converts the earlier rows again.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa

from magnetar.client.errors import MagnetarError
from magnetar.pipelines._model.binary_unions import with_tags
from magnetar.pipelines._model.columns import INDEX, OWN, TopicColumns, find_columns, to_rows
from magnetar.pipelines._model.field_paths import path_text
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.guards import Guard
from magnetar.pipelines._model.inference import Inference
from magnetar.pipelines._model.json_values import DELETIONS, object_of
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.topic_schema import NO_SCHEMA, TopicSchema
from magnetar.pipelines._model.value_types import BIGINT, BLOB, BOOLEAN, TIMESTAMPTZ, VARCHAR, ValueType, type_name
from magnetar.pipelines._sql.opaque_fields import QueryInput

_Values = Callable[[RowGroup], Sequence[Any]]

MESSAGE_COLUMNS: Mapping[str, tuple[ValueType, _Values]] = {
    "key": (VARCHAR, lambda rows: [rows.key(at) for at in range(len(rows))]),
    "publish_time": (TIMESTAMPTZ, lambda rows: rows.publish_times_us),
    "event_time": (TIMESTAMPTZ, lambda rows: rows.event_times_us),
    "shard": (BIGINT, lambda rows: rows.shards),
    "offset": (BIGINT, lambda rows: rows.offsets),
    "properties": (pa.map_(VARCHAR, VARCHAR), lambda rows: [list(row.properties.items()) for row in rows]),
    "payload": (VARCHAR, lambda rows: [row.payload for row in rows]),
    "deleted": (BOOLEAN, lambda rows: [payload in DELETIONS for payload in rows.payloads]),
}
"""The type and the values of each message column.

A message column is a column with data about the message, such as its offset. Its name in SQL has the prefix `_`, or the
prefix OWN.
"""

KEY, OFFSET, DELETED = f"{OWN}key", f"{OWN}offset", f"{OWN}deleted"
SHARD, FIRST_PUBLISHED = f"{OWN}shard", f"{OWN}first_published"
"""The columns that order the rows which a key has in different partitions."""
USUAL = ("_key", "_publish_time", "_event_time", "_shard", "_offset")


class InvalidRow(MagnetarError):
    """A message cannot be a row of the query's table."""


@dataclass(frozen=True, slots=True)
class TopicInput:
    """How an ad hoc query reads a topic.

    Attributes:
        name: The table name in the query.
        by_key: Whether the query sees only the newest row of each message key.
        declared: DuckDB types by column name.
        skips_invalid: Whether messages that cannot be rows are left out instead of ending the query.
    """

    name: str
    topic: str
    by_key: bool = False
    declared: Mapping[str, str] = field(default_factory=dict)
    skips_invalid: bool = False


class TopicRows:
    """The columns of one topic, as far as its messages are known.

    Args:
        names: The lowercase column names in the query, which select the message columns.

    Attributes:
        version: Increases whenever the columns change, which makes the tables converted so far obsolete.
        on_change: Is called when the columns have changed, before any row is converted with them.
        skipped: The number of messages that were left out, and `first_skipped` the reason for the first of them.
    """

    def __init__(self, of: TopicInput, names: Collection[str]) -> None:
        self.internal = [
            one for one in (KEY, OFFSET, DELETED, SHARD, FIRST_PUBLISHED) if of.by_key and one not in names
        ]
        """The message columns that are needed only to find the newest rows. The query does not see them."""
        self.of, self._names = of, {*names, *self.internal}
        self.columns = TopicColumns({})
        self._binary: set[str] = set()
        """The message columns that are BLOB, because one of their values is not UTF-8."""
        self.version = self.skipped = 0
        self.first_skipped = ""
        self.on_change: Callable[[], None] = lambda: None

    def learn(self, sample: Iterable[InputRow], registered: TopicSchema = NO_SCHEMA) -> None:
        """Infers the first columns. Raises InvalidArgument."""
        found = find_columns(sample, declared=self.of.declared, registered=registered)
        structs = [one.path for one in found.nested_fields(declared=True) if pa.types.is_struct(one.type)]
        self.columns = replace(found, guarded=frozenset(map(path_text, structs)))

    def use_schema(self, registered: TopicSchema) -> None:
        self._use(self.columns.with_schema(registered))

    def _use(self, columns: TopicColumns) -> None:
        former, self.columns = self.columns, columns
        if (columns.types, columns.shape) != (former.types, former.shape):
            self.version += 1
            self.on_change()

    def guard(self, guards: set[Guard]) -> None:
        """Applies these guards to the rows that are converted from now on."""
        if not guards <= self.columns.guarded:
            self.version += 1
            self.columns = replace(self.columns, guarded=self.columns.guarded | guards)

    @property
    def input(self) -> QueryInput:
        own = {name: type_name(MESSAGE_COLUMNS[kind][0]) for name, kind in self.message_columns.items()}
        own |= {name: "BLOB" for name, kind in self.message_columns.items() if kind in self._binary}
        visible = {name: type for name, type in own.items() if name not in self.internal}
        return QueryInput(self.of.name, self.of.topic, self.columns, {**self.columns.types, **visible})

    @property
    def message_columns(self) -> dict[str, str]:
        """Maps the name of each message column in the table to its kind. A field with the same name has priority."""
        fields = {name.lower() for name in self.columns.types}
        names = {prefix + kind: kind for prefix in ("_", OWN) for kind in MESSAGE_COLUMNS}
        wanted = self._names if fields else {*self._names, *USUAL}  # A table needs at least one column.
        return {name: kind for name, kind in names.items() if name in wanted and name not in fields}

    @property
    def hidden(self) -> list[str]:
        """The columns that `*` leaves out."""
        others = (*self.internal, *(() if self.columns.types else USUAL))
        return [name for name in self.message_columns if name not in others]

    @property
    def schema(self) -> pa.Schema:
        return self.convert(RowGroup()).schema

    def convert(self, rows: RowGroup, first_published_us: Sequence[int] = ()) -> pa.Table:
        """Returns the rows as a table, after widening the columns as needed. Raises InvalidRow."""
        table, unfit = to_rows(self.columns, with_tags(self.columns, rows))
        # An integer column that becomes DOUBLE may no longer hold a large integer, and then becomes JSON.
        while unfit and (wider := self._widened([rows[at] for at, _ in unfit])) != self.columns:
            self._use(wider)
            table, unfit = to_rows(self.columns, with_tags(wider, rows))
        kinds = self.message_columns
        without_fields = self._without_fields(rows, unfit, kinds.values())
        if without_fields:
            places = pa.table({INDEX: pa.array(without_fields, BIGINT)})
            table = pa.concat_tables([table, places], promote_options="default").sort_by(INDEX)
        columns = {name: table[name] for name in self.columns.types}
        columns |= {name: self._message_column(kind, rows).take(table[INDEX]) for name, kind in kinds.items()}
        if self.of.by_key:
            columns[FIRST_PUBLISHED] = pa.array(first_published_us or rows.publish_times_us, BIGINT).take(table[INDEX])
        return pa.table(columns)

    def _widened(self, rows: Sequence[InputRow]) -> TopicColumns:
        return self.columns.widened(rows, Inference((), self.columns.units, lambda _path, _type: True))

    def _without_fields(self, rows: RowGroup, unfit: list[tuple[int, str]], kinds: Collection[str]) -> list[int]:
        """Returns the positions of the messages that become rows although they have no fields. Raises InvalidRow."""
        found = [at for at, one in enumerate(rows.payloads) if one in DELETIONS] if "deleted" in kinds else []
        for at, reason in unfit:
            is_object = _is_object(rows[at].payload)
            if "payload" in kinds and not is_object:
                found.append(at)
                continue
            remedy = self._remedy(reason) if is_object else "select _payload to see such messages, or "
            self._skip(reason, rows[at], remedy)
            # The skipped message supersedes the older row of its key, so that row must not appear either.
            if self.of.by_key:
                found.append(at)
                rows.payloads[at] = b""
        for at in range(len(rows)) if self.of.by_key else ():
            if rows.key(at) is None:
                self._skip("the message has no key", rows[at], "read the topic as a stream with --stream, or ")
        return found

    def _remedy(self, reason: str) -> str:
        """Suggests a cast for a declared column, because skipping would drop every row that has its numbers as text."""
        for name, type in self.of.declared.items():
            if reason.startswith(f"{name} has type "):
                return f"use TRY_CAST({name} AS {type}) in the query instead of declaring the column, or "
        return ""

    def _skip(self, reason: str, row: InputRow, remedy: str) -> None:
        if not self.of.skips_invalid:
            raise InvalidRow(f"{reason}: {remedy}leave such messages out with --skip-invalid ({row.described})")
        self.first_skipped = self.first_skipped if self.skipped else f"{reason} ({row.described})"
        self.skipped += 1

    def _message_column(self, kind: str, rows: RowGroup) -> pa.Array:
        type, values_of = MESSAGE_COLUMNS[kind]
        if type != VARCHAR:
            return pa.array(values_of(rows), type)
        values = pa.array(values_of(rows), BLOB)
        if kind not in self._binary:
            with suppress(pa.ArrowInvalid):
                return values.cast(VARCHAR)
            self._binary.add(kind)
            self.version += 1
        return values


def _is_object(payload: bytes) -> bool:
    try:
        object_of(payload)
    except ValueError:
        return False
    return True
