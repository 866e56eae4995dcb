"""Sink for an Iceberg table. The last result number is a table property, set in the commit that adds the rows.

A commit succeeds only if the snapshot that was read is still current. It is never retried unchanged, because the
library would store duplicates if another instance had written the same rows in the meantime.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import UUID

import pyarrow as pa
import pyarrow.compute as pc

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import LAKE_PAUSE_S, SinkRejected, SinkUnavailable, checked_key
from magnetar.pipelines.sinks.column_types import INTERVAL, Column, columns_of, needed_columns, schema_of, storage_type
from magnetar.pipelines.sinks.contents import Contents, observe
from magnetar.pipelines.sinks.fitting import Changes, changes_of, key_values
from magnetar.pipelines.sinks.lake_widening import OWN_TABLE, keeps_values, wider_types, with_widening
from magnetar.pipelines.sinks.local_files import sync_files
from magnetar.pipelines.sinks.messages import conflict, missing_library, one_line, translated
from magnetar.pipelines.sinks.new_fields import adding_fields

if TYPE_CHECKING:
    from pyiceberg.expressions import BooleanExpression
    from pyiceberg.io import FileIO, OutputFile
    from pyiceberg.table import Table, Transaction

NO_RETRIES = {"commit.retry.num-retries": "0"}
"""Disables commit retries. Applied only to this process's copy of the table properties."""

REWRITE_BYTES_MAX = 128 << 20
"""Rows of rewritten files are written out once this many bytes of them are in memory."""

_SUBSTITUTES = {"uint64": pa.decimal128(20, 0), str(INTERVAL): pa.string(), str(pa.json_()): pa.string()}


class Iceberg:
    """A sink that writes rows to an Iceberg table in pyiceberg's default catalog, creating the table if necessary.

    A catalog that is stored in a database also needs `pyiceberg[sql-postgres]` or `pyiceberg[sql-sqlite]`.

    Always read the table through the catalog, because its directory does not show which files belong to it. pyiceberg
    reads a null in a list or map column that contains structs as an empty list or map.

    Example:
        Iceberg("shop.orders", key="order_id")
    """

    widens = False
    widens_own_tables = True
    creates_empty = True
    pause_s = LAKE_PAUSE_S

    def __init__(self, table: str, key: str | Sequence[str] | None = None) -> None:
        """Creates the sink.

        Args:
            table: The table, as `namespace.name`.
            key: The column or columns by which rows are replaced and deleted. By default, rows are appended.

        Raises:
            InvalidArgument: The table name or the key is not valid.
        """
        if not isinstance(table, str) or "." not in table.strip("."):
            raise InvalidArgument(f"an Iceberg table must be `namespace.name` (table=`{table}`)")
        self._table, self.key = table, checked_key(key)
        self.name = f"iceberg:{table}"

    def __repr__(self) -> str:
        return f"<Iceberg {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        with translated(self._failure):
            table = self._loaded()
            return 0 if table is None else _number(table, writer)

    def columns(self, writer: str) -> list[Column]:
        """Returns the columns of the table, or an empty list if it does not exist. See `Sink`."""
        with translated(self._failure):
            table = self._loaded()
            return [] if table is None else _columns(table)

    def _contents(self, writer: str) -> Contents:
        with translated(self._failure):
            return _contents_of(self._loaded())

    def write(self, writer: str, after: int, last: int, rows: pa.Table, deleted: Sequence[bool] | None = None) -> None:
        """Stores the rows, the deletions and the result number in one commit. See `Sink.write`."""
        with translated(self._failure):
            observe(partial(_contents_of, found := self._loaded()))
            table = found or self._loaded(rows.schema)
            assert table is not None
            if _number(table, writer) != after:
                raise conflict(self.name)
            table.metadata.properties.update(NO_RETRIES)
            _keep_null_collections()
            _keep_page_format()
            if wider := wider_types(_columns(table), rows, partial(_extremes, table)):
                _widen(table, wider)
                self.write(writer, after, last, rows, deleted)
                return
            existing = _columns(table)
            with adding_fields(existing, rows) as fields:
                columns = needed_columns(existing, fields, _SUBSTITUTES)
                changes = _with_defaults(
                    changes_of(self.name, self.key, rows, deleted, columns, complete=True), columns
                )
            with table.transaction() as transaction, _tidy(table.io) as written:
                if columns != existing:
                    with transaction.update_schema() as schema:
                        schema.union_by_name(_without_ids(changes.rows.schema))
                if changes.key and len(changes.keys):
                    _delete(table, transaction, changes)
                summary = {_property(writer): f"{after}-{last}"}
                transaction.append(changes.rows.cast(_without_ids(changes.rows.schema)), snapshot_properties=summary)
                transaction.set_properties({_property(writer): str(last)})
                _sync(table, written)
            _sync(table, [table.metadata_location])

    def _loaded(self, columns: pa.Schema | None = None) -> Table | None:
        """Loads the table. If it is missing, creates it with `columns`, or returns None if no columns are given."""
        try:
            from pyiceberg.catalog import load_catalog
            from pyiceberg.exceptions import NoSuchTableError
        except ImportError:
            raise missing_library("Iceberg", "pyiceberg", "iceberg") from None
        try:
            catalog = load_catalog()
        except ValueError as error:
            raise SinkRejected(
                f"{self.name}: pyiceberg has no default catalog: set PYICEBERG_CATALOG__DEFAULT__URI to an address "
                "that starts with http, thrift, postgresql or sqlite"
            ) from error
        try:
            return catalog.load_table(self._table)
        except NoSuchTableError:
            if columns is None:
                return None
        catalog.create_namespace_if_not_exists(self._table.rpartition(".")[0])
        schema = schema_of(needed_columns([], columns, _SUBSTITUTES))
        return catalog.create_table_if_not_exists(self._table, schema, properties={**OWN_TABLE})

    def _failure(self, error: Exception) -> Exception:
        """Maps an exception to a sink error.

        Catalogs raise errors from many libraries. An unknown error is treated as temporary, because retrying loses no
        data.
        """
        from pyiceberg import exceptions

        match error:
            case exceptions.CommitFailedException():
                return conflict(self.name)
            case (
                exceptions.ValidationError()
                | exceptions.ForbiddenError()
                | exceptions.UnauthorizedError()
                | exceptions.NotInstalledError()
                | exceptions.BadRequestError()
                | exceptions.ResolveError()
                | NotImplementedError()
                | PermissionError()
                | ValueError()
                | TypeError()
            ):
                return SinkRejected(f"{self.name}: {one_line(error)}")
        return SinkUnavailable(f"{self.name}: {one_line(error)}")


def _contents_of(table: Table | None) -> Contents:
    if table is None:
        return Contents.MISSING
    snapshot = table.current_snapshot()
    is_empty = snapshot is None or (snapshot.summary is not None and snapshot.summary["total-records"] == "0")
    return Contents.EMPTY if is_empty else Contents.ROWS


def _columns(table: Table) -> list[Column]:
    defaults = {field.name: field.write_default for field in table.schema().fields}
    columns = with_widening(columns_of(table.schema().as_arrow()), table.properties)
    return [column._replace(default=defaults[column.name]) for column in columns]


def _extremes(table: Table, name: str) -> pa.Array:
    batches = table.scan(selected_fields=(name,)).to_arrow_batch_reader()
    found = [one for batch in batches for one in pc.min_max(batch.column(0)).as_py().values()]
    return pa.array(found, batches.schema.field(0).type)


def _widen(table: Table, types: Mapping[str, pa.DataType]) -> None:
    """Gives columns wider types in one commit. Only the precision of a decimal can grow without a rewrite."""
    from pyiceberg.expressions import AlwaysTrue
    from pyiceberg.io.pyarrow import ArrowScan
    from pyiceberg.types import DecimalType, DoubleType

    former = _without_ids(table.schema().as_arrow())
    schema = pa.schema([one.with_type(types.get(one.name, one.type)) for one in former])
    rewritten = [name for name, type in types.items() if not keeps_values(former.field(name).type, type)]
    tasks = list(table.scan().plan_files()) if rewritten else []
    scan = ArrowScan(table.metadata, table.io, table.schema(), AlwaysTrue())
    with table.transaction() as transaction, _tidy(table.io) as written:
        if tasks:
            with transaction.update_snapshot().overwrite() as overwrite:
                for task in tasks:
                    overwrite.delete_data_file(task.file)
        for name, type in types.items():
            new = DecimalType(type.precision, type.scale) if pa.types.is_decimal(type) else DoubleType()
            with transaction.update_schema(allow_incompatible_changes=True) as update:
                if name not in rewritten:
                    update.update_column((name,), new)
                    continue
                update.delete_column((name,)).add_column((name,), new, required=not former.field(name).nullable)
            with transaction.update_schema() as update:
                if at := former.names.index(name):
                    update.move_after((name,), (former.names[at - 1],))
                else:
                    update.move_first((name,))
        _append_all(transaction, (scan.to_table([task]).cast(schema) for task in tasks))
        _sync(table, written)
    _sync(table, [table.metadata_location])


def _append_all(transaction: Transaction, parts: Iterable[pa.Table]) -> None:
    """Adds rows to a table, in files of bounded size."""
    kept: list[pa.Table] = []
    for part in parts:
        kept.append(part)
        if sum(rows.nbytes for rows in kept) >= REWRITE_BYTES_MAX:
            transaction.append(pa.concat_tables(kept))
            kept = []
    if any(map(len, kept)):
        transaction.append(pa.concat_tables(kept))


def _with_defaults(changes: Changes, columns: Sequence[Column]) -> Changes:
    """Fills in the default of each missing value. In Iceberg, that is the writer's job."""
    rows = changes.rows
    for index, column in enumerate(columns):
        if column.name in changes.missing:
            type = storage_type(column.type)
            default = pa.scalar(column.default.bytes if isinstance(column.default, UUID) else column.default, type)
            filled = pc.if_else(changes.missing[column.name], default, rows.column(index).cast(type))
            rows = rows.set_column(index, rows.field(index), filled.cast(column.type))
    return changes._replace(rows=rows, missing={})


@cache
def _keep_null_collections() -> None:
    """Corrects pyiceberg, which turns a null list or map of structs into an empty one when it reads or writes a file.

    The library has no hook for this step, and a rewritten file must keep the values of its other rows.
    """
    from pyiceberg.io.pyarrow import ArrowProjectionVisitor

    def corrected(project: Callable[..., Any]) -> Callable[..., Any]:
        def projected(visitor: Any, type: Any, array: Any, *parts: Any) -> Any:
            found = project(visitor, type, array, *parts)
            if found is None or found.null_count == array.null_count:
                return found
            return found.take(
                pa.array([at if valid else None for at, valid in enumerate(array.is_valid().to_pylist())], pa.int64())
            )

        return projected

    for name in ("list", "map"):
        setattr(ArrowProjectionVisitor, name, corrected(getattr(ArrowProjectionVisitor, name)))


@cache
def _keep_page_format() -> None:
    """Makes pyiceberg write Parquet's data pages of version 1, for which it has no option.

    The default of pyarrow 27 is version 2, in which Iceberg's reader for Spark cannot read booleans.
    """
    from pyiceberg.io import pyarrow as files

    name = "_get_parquet_writer_kwargs"
    if options := getattr(files, name, None):
        setattr(files, name, lambda *given, **named: {"data_page_version": "1.0", **options(*given, **named)})


@contextmanager
def _tidy(files: FileIO) -> Iterator[list[str]]:
    """Lists the files written inside the block. If the block fails, no snapshot was committed, and they are deleted.

    Otherwise, on a full disk, each attempt would use up more of the space that the next attempt needs.
    """
    written, new_output = list[str](), files.new_output

    def noted(location: str) -> OutputFile:
        written.append(location)
        return new_output(location)

    files.new_output = noted  # type: ignore[method-assign]
    try:
        yield written
    except Exception:
        for location in written:
            with suppress(Exception):  # The original error is more informative.
                files.delete(location)
        raise


def _sync(table: Table, locations: Sequence[str]) -> None:
    """Makes files durable if the table is on a local disk."""
    folder, *files = (Path(one.removeprefix("file://")) for one in (table.location(), *locations))
    if folder.is_absolute():
        sync_files(files, folder)


def _property(writer: str) -> str:
    return f"magnetar.{writer}"


def _number(table: Table, writer: str) -> int:
    """Returns the number of the writer's last result that is in the table.

    A rollback keeps the table's properties. The summary of each snapshot therefore records which results it added, and
    the results of snapshots that are no longer ancestors of the current one do not count.
    """
    from pyiceberg.table.snapshots import ancestors_of

    number = int(table.metadata.properties.get(_property(writer), 0))
    ancestors = list(ancestors_of(table.current_snapshot(), table.metadata))
    current = {snapshot.snapshot_id for snapshot in ancestors}
    # Following the ancestors stops at the first expired snapshot. A snapshot that is older than the last ancestor found
    # may therefore be an ancestor too, and is treated as one.
    oldest_ms = ancestors[-1].timestamp_ms if ancestors else 0
    for snapshot in sorted(table.snapshots(), key=lambda one: (one.timestamp_ms, one.sequence_number), reverse=True):
        after, _, last = ((snapshot.summary and snapshot.summary[_property(writer)]) or "").partition("-")
        if last == str(number):
            if snapshot.snapshot_id in current or snapshot.timestamp_ms < oldest_ms:
                break
            number = int(after)
    return number


def _without_ids(schema: pa.Schema) -> pa.Schema:
    """Removes Iceberg's field ids at any depth. The library matches fields by name only if none of them has an id."""

    def plain(field: pa.Field) -> pa.Field:
        type = field.type
        if pa.types.is_struct(type):
            type = pa.struct(map(plain, type))
        elif pa.types.is_map(type):
            type = pa.map_(plain(type.key_field), plain(type.item_field))
        elif pa.types.is_nested(type):
            type = pa.large_list(plain(type.value_field))
        return pa.field(field.name, type, field.nullable)

    return pa.schema(map(plain, schema))


def _delete(table: Table, transaction: Transaction, changes: Changes) -> None:
    """Rewrites the files that contain a replaced or deleted key, without the rows of those keys.

    The library's own deletion takes a filter, which cannot express many keys of several columns.
    """
    from pyiceberg.expressions import AlwaysTrue
    from pyiceberg.io.pyarrow import ArrowScan

    if not set(changes.key) <= set(table.schema().as_arrow().names):
        return
    keys, metadata = set(key_values(changes.keys)), transaction.table_metadata
    scan = ArrowScan(metadata, table.io, metadata.schema(), AlwaysTrue())
    schema = _without_ids(changes.rows.schema)
    files = []

    def remaining() -> Iterator[pa.Table]:
        for task in table.scan(row_filter=_candidates(changes.keys)).plan_files():
            stored = scan.to_table([task])
            stays = [key not in keys for key in key_values(stored.select(changes.key))]
            if not all(stays):
                files.append(task.file)
                yield stored.filter(stays).cast(schema)

    _append_all(transaction, remaining())
    if files:
        with transaction.update_snapshot().overwrite() as overwrite:
            for file in files:
                overwrite.delete_data_file(file)


def _candidates(keys: pa.Table) -> BooleanExpression:
    """Returns a filter that lets a scan use file statistics to skip most files that contain none of the keys."""
    from pyiceberg.expressions import AlwaysTrue, GreaterThanOrEqual, In, LessThanOrEqual, Reference

    found: BooleanExpression = AlwaysTrue()
    for name, column in zip(keys.column_names, keys.columns, strict=True):
        type = column.type
        if not (pa.types.is_nested(type) or pa.types.is_floating(type) or type == pa.uuid()):
            term, values = Reference(name), set(column.to_pylist())
            # With many values, pyiceberg does not use `In` to skip files, so a range is added too.
            found &= In(term=term, values=values)
            found &= GreaterThanOrEqual(term=term, value=min(values)) & LessThanOrEqual(term=term, value=max(values))
    return found
