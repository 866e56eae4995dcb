"""A mirrored table: its definition in PostgreSQL's catalog, and the keys and payloads of its messages.

Pure: this module does no I/O.
"""

import json
from collections.abc import Sequence
from json.encoder import encode_basestring as quoted
from typing import Any, NamedTuple

from magnetar.pipelines._mirror.pgoutput import UNCHANGED, Values
from magnetar.pipelines._mirror.values import column_type
from magnetar.pipelines._model.evolution.mirrored import TABLE
from magnetar.pipelines._model.json_values import from_json, json_text


class Column(NamedTuple):
    """A column that logical replication sends.

    Attributes:
        base_type: The type without domains, or the type of an array's items. `base_modifier` belongs to it.
        number: The column's number, which differs if a column is dropped and added again.
        fills_rows: Whether the rows that existed when the column was added have a value other than NULL in it.
        version: Changes with every ALTER of the column.
        labels: A digest of the enum labels and composite attributes at any depth of its type.
        type_name: The name of `base_type`. It is not stored.
    """

    name: str
    type: int
    modifier: int
    base_type: int
    base_modifier: int
    is_array: bool
    number: int
    fills_rows: bool
    version: str
    labels: str
    type_name: str = ""


class History(NamedTuple):
    """The traces of migrations that the current columns and partitions do not show.

    Attributes:
        column_count: The number of columns, including generated and dropped ones.
        changes: Differs after a column was dropped, a partition was attached, or the table may have been unpublished.
        enums: A digest for each column with enums, which differs even after a label got its former name back.
    """

    column_count: int
    changes: str
    enums: str = ""


class Table(NamedTuple):
    """The definition of a table.

    Attributes:
        name: The name with its schema, quoted as SQL needs it.
        file: Changes when the table is rewritten or truncated.
        lineage: Changes when rows may have been added or removed without any change being sent: when the table is
            created again, when the publication is altered or gets the table again, and when partitions change or are
            truncated.
        history: None if an earlier version stored the table. It is not part of `to_stored`.
        partitions: The ids of its partitions. They are not stored.
        excluded: The numbers of the columns that the messages leave out. They are not part of `to_stored`.
    """

    oid: int
    name: str
    is_partitioned: bool
    key: tuple[str, ...]
    columns: tuple[Column, ...]
    file: int
    lineage: str
    history: History | None = None
    partitions: frozenset[int] = frozenset()
    excluded: frozenset[int] = frozenset()

    @classmethod
    def from_stored(cls, stored: Sequence[Any], history: Sequence[Any] | None = None) -> Table:
        """Restores a table from its JSON form, which is an array."""
        table = cls(*stored)._replace(history=History(*history) if history else None)
        return table._replace(key=tuple(table.key), columns=tuple(Column(*one) for one in table.columns))

    def to_stored(self) -> list[Any]:
        return [self.oid, self.name, self.is_partitioned, self.key, self._stored_columns, self.file, self.lineage]

    @property
    def _stored_columns(self) -> list[tuple[Any, ...]]:
        return [one[:-1] for one in self.columns]

    @property
    def published(self) -> list[Column]:
        return [one for one in self.columns if one.number not in self.excluded]

    def without_excluded(self, values: Values | None) -> Values | None:
        """Returns the values of the published columns, given the values of a change that the table accepts."""
        if values is None or not self.excluded:
            return values
        return [value for one, value in zip(self.columns, values, strict=False) if one.number not in self.excluded]

    def accepts(self, columns: Sequence[tuple[str, int, int]]) -> bool:
        """Returns whether changes with these columns are rows of this table. They may lack the newest columns."""
        return [one[:3] for one in self.columns[: len(columns)]] == list(columns)

    def keeps_rows_of(self, former: Table) -> bool:
        """Returns whether the changes since an earlier definition account for all rows, so that no snapshot is needed.

        PostgreSQL sends no changes for the rows that ALTER TABLE modifies.
        """
        kept, added = self.columns[: len(former.columns)], self.columns[len(former.columns) :]
        if (self.lineage, self.key) != (former.lineage, former.key) or any(one.fills_rows for one in added):
            return False
        if list(map(_meaning, kept)) != list(map(_meaning, former.columns)):
            return False
        if self.excluded.difference(one.number for one in added) != former.excluded:
            return False
        if self.history and former.history:
            was_generated = any(one.number <= former.history.column_count for one in added)
            was_renamed = not self.history.enums.startswith(former.history.enums)
            if was_generated or was_renamed or self.history.changes != former.history.changes:
                return False
        # A rewrite that comes with an altered or added column may have computed new values.
        return self.file == former.file or self._stored_columns == former._stored_columns


def _meaning(column: Column) -> Column:
    return column._replace(fills_rows=False, version="", type_name="")


class RowFormat:
    """Builds the messages of a table from the text of the values of its published columns."""

    def __init__(self, table: Table) -> None:
        columns = table.published
        self._names = [one.name for one in columns]
        self._types = [
            column_type(one.base_type, one.base_modifier, one.type_name, is_array=one.is_array) for one in columns
        ]
        self._fields = [(f"{quoted(name)}:", type.to_json) for name, type in zip(self._names, self._types, strict=True)]
        self._key_places = [self._names.index(name) for name in table.key]

    @property
    def schema(self) -> str:
        """The JSON Schema of the payloads."""
        fields = {name: type.schema for name, type in zip(self._names, self._types, strict=True)}
        return json.dumps({"type": "object", "sourceType": TABLE, "properties": fields})

    def key(self, values: Values) -> str:
        """Returns the message key, a JSON object with the key columns."""
        fields = (self._fields[at][0] + self._types[at].to_key(str(values[at])) for at in self._key_places)
        return f"{{{','.join(fields)}}}"

    def has_key(self, values: Values) -> bool:
        return all(at < len(values) and isinstance(values[at], str) for at in self._key_places)

    def payload(self, values: Values, former: bytes = b"{}") -> bytes:
        """Returns a row as JSON. Unchanged values come from `former`, the row's earlier payload. Raises KeyError."""
        kept = from_json(former.decode()) if UNCHANGED in values else {}
        fields = [
            label + ("null" if value is None else json_text(kept[name]) if value is UNCHANGED else to_json(value))
            for name, (label, to_json), value in zip(self._names, self._fields, values, strict=False)
        ]
        return f"{{{','.join(fields)}}}".encode()

    def is_same(self, payload: bytes, former: bytes | None) -> bool:
        """Returns whether two payloads are the same row. The earlier one may lack columns that are NULL."""
        if former is None or not payload.startswith(former[:-1]):
            return False
        rest = payload[len(former) - 1 :]
        return rest == b"}" or (rest[:1] == b"," and all(one is None for one in json.loads(b"{" + rest[1:]).values()))
