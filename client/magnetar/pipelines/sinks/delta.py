"""Sink for a Delta table. The last result number is a transaction identifier in the commit that adds the rows.

A commit either gets the next version of the table or fails. It is never retried unchanged, because the library would
store duplicates if another instance had written the same rows in the meantime.
"""

import json
import re
import tempfile
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit
from urllib.request import url2pathname

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import LAKE_PAUSE_S, RowsRejected, SinkRejected, SinkUnavailable, checked_key
from magnetar.pipelines.sinks.column_types import INTERVAL, TIME, Column, columns_of, needed_columns, schema_of
from magnetar.pipelines.sinks.contents import Contents, observe
from magnetar.pipelines.sinks.fitting import Changes, changes_of, key_values
from magnetar.pipelines.sinks.kept_columns import check_not_kept, checked_replace, mark_of, replaced_columns
from magnetar.pipelines.sinks.lake_widening import OWN_TABLE, wider_types, with_full_precision, with_widening
from magnetar.pipelines.sinks.local_files import sync_files
from magnetar.pipelines.sinks.messages import conflict, missing_library, one_line, translated
from magnetar.pipelines.sinks.new_fields import adding_fields
from magnetar.pipelines.sinks.sql import quoted, quoted_list
from magnetar.pipelines.sinks.values import to_text

if TYPE_CHECKING:
    from deltalake import CommitProperties, DeltaTable

HISTORY_MAX = 1000
"""The maximum number of commits that are searched to find out whether the table was restored to an older version."""

_SUBSTITUTES = {str(type): pa.string() for type in (TIME, INTERVAL, pa.uuid(), pa.json_())}
_SUBSTITUTES["uint64"] = pa.decimal128(20, 0)

_CONFLICT = re.compile("Failed to commit transaction|Tried committing existing table version")
_REJECTED = re.compile("append-only|([Tt]able|[Ww]riter|[Rr]eader) features|Schema error")
_DENIED = re.compile("Permission denied|lacked the necessary privileges|Not a directory|NoSuchBucket|AccessDenied")
_STORAGE = re.compile(
    r"object.?store|storage|\bI/?O\b|os error|request|timed? ?out|connection|exhausted", re.IGNORECASE
)
_INVALID_ROWS = re.compile("Invalid data found|[Ii]nvariant|failed validation|declared as non-nullable")
"""Patterns that classify failures by message, because the library uses one exception for many causes."""

_GENERATED = "delta.generationExpression"

_ACTION = "_magnetar_action"
_UPSERT, _DELETE, _RECREATE = range(3)
"""What a merge does with a source row. A recreated row was deleted first, so it keeps no value of the stored row."""


class Delta:
    """A sink that writes rows to a Delta table, creating the table if necessary.

    Example:
        Delta("s3://lake/clicks", key="click_id")
    """

    widens = False
    widens_own_tables = True
    creates_empty = True
    pause_s = LAKE_PAUSE_S

    def __init__(self, uri: str, key: str | Sequence[str] | None = None, *, replace: Sequence[str] = ()) -> None:
        """Creates the sink.

        Args:
            uri: The URI or local folder of the table.
            key: The column or columns by which rows are replaced and deleted. By default, rows are appended.
            replace: Columns that are reset in a replaced row if the new result has no field for them. Columns that
                appear in any result are always reset in this way. All other columns keep their values.

        Raises:
            InvalidArgument: `uri` is empty or not a string, or `key` or `replace` is not valid.
        """
        if not isinstance(uri, str) or not uri:
            raise InvalidArgument(f"uri must be a folder or an address such as s3://lake/clicks (uri=`{uri}`)")
        self._uri, self.key = uri, checked_key(key)
        self._replace = checked_replace(replace, self.key)
        self.name = f"delta:{uri}"

    def __repr__(self) -> str:
        return f"<Delta {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        with translated(self._failure):
            table = self._table()
            if table is None:
                return 0
            _sync(table, table.version())  # An earlier instance may have been killed right after its commit.
            return self._number(table, writer)

    def columns(self, writer: str) -> list[Column]:
        """Returns the columns of the table, or an empty list if it does not exist. See `Sink`."""
        with translated(self._failure):
            table = self._table()
            if table is None:
                return []
            _check_features(table)
            return _columns(table)

    def _contents(self, writer: str) -> Contents:
        with translated(self._failure):
            return _contents_of(self._table())

    def write(self, writer: str, after: int, last: int, rows: pa.Table, deleted: Sequence[bool] | None = None) -> None:
        """Stores the rows, the deletions and the result number in one commit. See `Sink.write`."""
        with translated(self._failure):
            observe(partial(_contents_of, found := self._table()))
            table = found or self._created(rows.schema)
            if self._number(table, writer) != after:
                raise conflict(self.name)
            if wider := wider_types(_columns(table), rows, partial(_extremes, table)):
                _rewrite(table, wider)
            existing = _columns(table)
            with adding_fields(existing, rows) as fields:
                columns = _needed(existing, fields)
                replaced = replaced_columns(self.name, self._replace, columns)
                changes = changes_of(self.name, self.key, rows, deleted, columns, replaced=replaced)
                marks = self._new_marks(table, changes, replaced, writer) if changes.key and len(changes.rows) else []
                if new := [column.name for column in columns if column not in existing]:
                    self._check_evolution(table, new[0])
                _commit(table, changes, writer, last, marks, evolves=bool(new))
            _sync(table, table.version())

    def _check_evolution(self, table: DeltaTable, column: str) -> None:
        if table.metadata().configuration.get("delta.columnMapping.mode", "none") != "none":
            raise SinkRejected(
                f"{self.name}: deltalake cannot add columns or fields to a table with column mapping: add them with "
                f"another engine, or leave them out of the results (column=`{column}`)"
            )

    def _new_marks(self, table: DeltaTable, changes: Changes, replaced: set[str], writer: str) -> list[str]:
        """Returns the marks for the columns that this write keeps (see `kept_columns.py`). Raises SinkRejected."""

        def is_kept(name: str) -> bool:
            return bool(table.transaction_version(mark_of(writer, name)))

        written, stored = changes.rows.column_names, [field.name for field in table.schema().fields]
        check_not_kept(self.name, [name for name in written if name not in changes.key], replaced, is_kept)
        replaced_anyway = {*written, *_generated(table)}
        others = [name for name in stored if name not in replaced_anyway and not is_kept(name)]
        has_keys = {*changes.key} <= {*stored}
        return [mark_of(writer, name) for name in _with_values(table, changes, others)] if others and has_keys else []

    def _number(self, table: DeltaTable, writer: str) -> int:
        """Returns the number of the writer's last result that is in the table.

        Restoring an earlier version of a Delta table does not roll back its transaction identifiers. If the table was
        restored after the writer's last commit, the number of the restored version applies instead.
        """
        number = table.transaction_version(writer) or 0
        restore = _last_restore(table, writer) if number else None
        if restore is None or self._version(restore["version"]).transaction_version(writer) != number:
            return number
        restored = _restored_version(restore.get("operationParameters", {}))
        older = None if restored is None else self._version(restored)
        return number if older is None or older.version() >= restore["version"] else self._number(older, writer)

    def _version(self, version: int | datetime) -> DeltaTable:
        from deltalake import DeltaTable

        table = DeltaTable(self._uri)
        table.load_as_version(version)
        return table

    def _table(self) -> DeltaTable | None:
        try:
            from deltalake import DeltaTable
            from deltalake.exceptions import TableNotFoundError
        except ImportError:
            raise missing_library("Delta", "deltalake", "delta") from None
        try:
            return DeltaTable(self._uri)
        except TableNotFoundError:
            return None

    def _created(self, columns: pa.Schema) -> DeltaTable:
        from deltalake import DeltaTable

        table = DeltaTable.create(
            self._uri,
            schema_of(_needed([], columns)),
            mode="ignore",
            configuration=OWN_TABLE,
            raise_if_key_not_exists=False,
        )
        _sync(table, 0)
        return table

    def _failure(self, error: Exception) -> Exception:
        """Maps any exception to a sink error. The library raises plain exceptions as well as its own types."""
        from deltalake.exceptions import CommitFailedError, DeltaError, DeltaProtocolError, SchemaMismatchError

        match error:
            case CommitFailedError() if _CONFLICT.match(str(error)):
                return conflict(self.name)
            case _ if _INVALID_ROWS.search(str(error)):
                return RowsRejected(f"{self.name}: {one_line(error)}")
            case DeltaError() if _REJECTED.search(str(error)):
                return SinkRejected(f"{self.name}: {one_line(error)}")
            case DeltaProtocolError() | SchemaMismatchError():
                return SinkRejected(f"{self.name}: {one_line(error)}")
            case _ if _DENIED.search(str(error)):
                return SinkRejected(f"{self.name}: {one_line(error)}")
            case OSError() | DeltaError() if isinstance(error, OSError) or _STORAGE.search(str(error)):
                return SinkUnavailable(f"{self.name}: {one_line(error)}")
        return SinkRejected(f"{self.name}: {one_line(error)}")


def _contents_of(table: DeltaTable | None) -> Contents:
    return Contents.MISSING if table is None else Contents.ROWS if table.file_uris() else Contents.EMPTY


def _columns(table: DeltaTable) -> list[Column]:
    partitions = table.metadata().partition_columns
    converters = {pa.string(): _partition_text, pa.binary(): _partition_bytes}
    return [
        column._replace(convert=converters.get(column.type)) if column.name in partitions else column
        for column in with_widening(columns_of(pa.schema(table.schema().to_arrow())), table.metadata().configuration)
    ]


def _needed(existing: Sequence[Column], fields: pa.Schema) -> list[Column]:
    """Like `needed_columns`. New decimal columns get all digits, because adding digits would rewrite the table."""
    columns = needed_columns(existing, fields, _SUBSTITUTES)
    new = (one._replace(type=with_full_precision(one.type)) for one in columns[len(existing) :])
    return [*columns[: len(existing)], *new]


def _extremes(table: DeltaTable, name: str) -> pa.ChunkedArray:
    from deltalake import QueryBuilder

    query = " UNION ALL ".join(f"SELECT {one}({quoted(name)}) AS value FROM stored" for one in ("min", "max"))
    return pa.table(QueryBuilder().register("stored", table).execute(query).read_all()).column(0)


def _rewrite(table: DeltaTable, types: Mapping[str, pa.DataType]) -> None:
    """Gives columns other types, in a commit that replaces all files. The library cannot do that in the log alone."""
    from deltalake import CommitProperties, QueryBuilder, write_deltalake

    schema = pa.schema([one.with_type(types.get(one.name, one.type)) for one in pa.schema(table.schema().to_arrow())])
    stored = QueryBuilder().register("stored", table).execute(f"SELECT {quoted_list(schema.names)} FROM stored")
    write_deltalake(
        table,
        pa.RecordBatchReader.from_batches(schema, (pa.record_batch(batch).cast(schema) for batch in stored)),
        mode="overwrite",
        schema_mode="overwrite",
        partition_by=table.metadata().partition_columns or None,
        commit_properties=CommitProperties(max_commit_retries=0),
    )
    _sync(table, table.version())


def _check_features(table: DeltaTable) -> None:
    """Raises the library's error if it cannot write to a table with these features.

    The library does not list the features that it supports, so this writes to a temporary table that has them.
    """
    from deltalake import DeltaTable, write_deltalake
    from deltalake.exceptions import DeltaError

    if not (found := table.protocol()).writer_features:
        return
    protocol = {
        "minReaderVersion": found.min_reader_version,
        "minWriterVersion": found.min_writer_version,
        "readerFeatures": found.reader_features,
        "writerFeatures": found.writer_features,
    }
    rows = pa.table({"id": [1]})
    try:
        with tempfile.TemporaryDirectory() as folder:
            DeltaTable.create(folder, rows.schema)
            Path(folder, "_delta_log", f"{1:020}.json").write_text(json.dumps({"protocol": protocol}))
            write_deltalake(folder, rows, mode="append")
    except (DeltaError, OSError) as error:
        if "Unsupported table features" in str(error):  # Other failures say nothing about the real table.
            raise


def _generated(table: DeltaTable) -> list[str]:
    return [field.name for field in table.schema().fields if _GENERATED in field.metadata]


def _sync(table: DeltaTable, version: int) -> None:
    """Makes a commit durable if the table is on a local disk."""
    if (address := urlsplit(table.table_uri)).scheme == "file":
        folder = Path(url2pathname(address.path))
        commit = folder / "_delta_log" / f"{version:020}.json"
        actions = map(json.loads, filter(None, commit.read_bytes().splitlines())) if commit.exists() else ()
        added = [folder / unquote(one[kind]["path"]) for one in actions for kind in ("add", "cdc") if kind in one]
        checkpoint = commit.with_suffix(".checkpoint.parquet"), commit.with_name("_last_checkpoint")
        sync_files([*added, commit, *checkpoint], folder)


def _partition_text(value: object) -> str:
    if (text := to_text(value)) in ("", "__HIVE_DEFAULT_PARTITION__"):
        raise ValueError("Delta reads this partition value as NULL")
    return text


def _partition_bytes(value: object) -> bytes:
    raise ValueError("deltalake reads a binary partition value back as its escape sequences")


def _marker(writer: str) -> str:
    """Returns the key that marks a writer's commits in the table's history."""
    return f"magnetar.{writer}"


def _last_restore(table: DeltaTable, writer: str) -> Mapping[str, Any] | None:
    """Returns the newest restore in the history, unless the writer is known to have committed after it."""
    for limit in (1, 30, HISTORY_MAX):  # Start small: each commit is a file, and the newest is usually the writer's.
        history = list(table.history(limit))
        for commit in history:
            if commit["version"] > table.version():
                continue
            if _marker(writer) in commit:
                return None
            if commit.get("operation") == "RESTORE":
                return commit
        if len(history) < limit:
            break
    return None


def _restored_version(parameters: Mapping[str, Any]) -> int | datetime | None:
    """Returns the version or time that a restore went back to, as deltalake or Spark records it."""
    if str(version := parameters.get("version")).isdigit():
        return int(str(version))
    if str(milliseconds := parameters.get("datetime")).isdigit():
        return datetime.fromtimestamp(int(str(milliseconds)) / 1000, UTC)
    return None


def _with_values(table: DeltaTable, changes: Changes, names: Sequence[str]) -> list[str]:
    """Returns those of these columns in which one of the rows that will be replaced has a value."""
    from deltalake import QueryBuilder

    keys = changes.rows.select(changes.key)
    replaced, found = set(key_values(keys)) - set(key_values(changes.deleted)), set[str]()
    has_values = [f"{quoted(name)} IS NOT NULL" for name in names]
    selected = ", ".join(f"{one} AS c{at}" for at, one in enumerate([*map(quoted, changes.key), *has_values]))
    query = f"SELECT {selected} FROM stored WHERE {' OR '.join(has_values)}"
    for batch in QueryBuilder().register("stored", table).execute(query):
        rows = pa.table(pa.record_batch(batch))
        stored = pa.table(rows.columns[: len(changes.key)], names=changes.key).cast(keys.schema)
        rows = rows.filter(pa.array([key in replaced for key in key_values(stored)], pa.bool_()))
        flags = zip(names, rows.columns[len(changes.key) :], strict=True)
        found |= {name for name, has_value in flags if any(has_value.to_pylist())}
    return sorted(found)


def _commit(
    table: DeltaTable, changes: Changes, writer: str, last: int, marks: Sequence[str], *, evolves: bool
) -> None:
    from deltalake import CommitProperties, Transaction, write_deltalake

    numbers = [Transaction(writer, last), *(Transaction(mark, 1) for mark in marks)]
    commit = CommitProperties(
        custom_metadata={_marker(writer): str(last)}, app_transactions=numbers, max_commit_retries=0
    )
    if changes.key and len(changes.keys):
        _merge(table, changes, commit, evolves=evolves)
        if table.transaction_version(writer) == last:
            return
        # The merge committed nothing, which happens only if it merely deletes keys that the table lacks.
        assert not len(changes.rows)
    rows, skipped = changes.rows, {*changes.rows.column_names, *_generated(table)}
    for field in () if evolves else pa.schema(table.schema().to_arrow()):
        if field.name not in skipped:  # The library fills in the missing columns only as a part of schema evolution.
            rows = rows.append_column(field.name, pa.nulls(len(rows), field.type))
    write_deltalake(table, rows, mode="append", schema_mode="merge" if evolves else None, commit_properties=commit)


def _merge(table: DeltaTable, changes: Changes, commit: CommitProperties, *, evolves: bool) -> None:
    stored, deleted = key_values(changes.rows.select(changes.key)), key_values(changes.deleted)
    recreated = set(stored) & set(deleted)
    gone = changes.deleted.filter(pa.array([key not in recreated for key in deleted], pa.bool_()))
    actions = [_RECREATE if key in recreated else _UPSERT for key in stored] + [_DELETE] * len(gone)
    source = _with_deletions(changes.rows, gone)
    # Schema evolution would drop NOT NULL from the table too. New columns can wait until there are rows.
    only_deletes = not stored and source.schema != changes.rows.schema
    generated = _generated(table)
    assigned = [*changes.rows.column_names, *(generated if _generates_in_source() else ())]
    values = {_quoted(name): f"new.{_quoted(name)}" for name in assigned}
    merge = table.merge(
        source.append_column(_ACTION, pa.array(actions, pa.int8())),
        " AND ".join(f"old.{name} = new.{name}" for name in map(_quoted, changes.key)),
        source_alias="new",
        target_alias="old",
        merge_schema=evolves and not only_deletes,
        commit_properties=commit,
    )
    if len(gone):
        merge = merge.when_matched_delete(f"new.{_ACTION} = {_DELETE}")
    if recreated:
        nulls = {_quoted(field.name): "NULL" for field in table.schema().fields if field.name not in generated}
        merge = merge.when_matched_update(nulls | values, f"new.{_ACTION} = {_RECREATE}")
    if not only_deletes:
        merge = merge.when_matched_update(values).when_not_matched_insert(values, f"new.{_ACTION} <> {_DELETE}")
    merge.execute()


def _generates_in_source() -> bool:
    """Returns whether a merge must assign the generated columns, which the library has added to its source.

    From version 1.8, deltalake adds nothing to the source, and computes the generated columns that are not assigned.
    """
    import deltalake

    return tuple(map(int, deltalake.__version__.split(".")[:2])) < (1, 8)


def _with_deletions(rows: pa.Table, keys: pa.Table) -> pa.Table:
    """Appends a row for each deleted key. Its NOT NULL columns repeat the first row, or become nullable without one."""
    required = [one for one in rows.schema if not one.nullable and one.name not in keys.column_names]
    if len(rows):
        for field in required:
            keys = keys.append_column(field, rows[field.name].take(pa.repeat(0, len(keys))))
    elif required:
        rows = pa.schema([one.with_nullable(True) for one in rows.schema]).empty_table()
    return pa.concat_tables([rows, keys], promote_options="default")


def _quoted(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"
