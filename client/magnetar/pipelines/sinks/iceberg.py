"""Sink for an Iceberg table. The last result number is a table property, set in the commit that adds the rows.

A commit succeeds only if the snapshot that was read is still current. It is never retried unchanged, because the
library would store duplicates if another instance had written the same rows in the meantime.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import LAKE_PAUSE_S, Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.fitting import fitted, in_utc, newest, one_line

if TYPE_CHECKING:
    from pyiceberg.io import FileIO, OutputFile
    from pyiceberg.table import Table, Transaction

NO_RETRIES = {"commit.retry.num-retries": "0"}
"""Disables commit retries. Applied only to this process's copy of the table properties."""


class Iceberg:
    """A sink that writes rows to an Iceberg table in pyiceberg's default catalog, creating the table if necessary.

    Example:
        Iceberg("shop.orders", key="order_id")
    """

    widens = False
    pause_s = LAKE_PAUSE_S

    def __init__(self, table: str, key: str | None = None) -> None:
        """Creates the sink.

        Args:
            table: The table, as `namespace.name`.
            key: The column by which a row replaces an earlier row. By default, rows are appended.

        Raises:
            InvalidArgument: The table name is not valid.
        """
        if not isinstance(table, str) or "." not in table.strip("."):
            raise InvalidArgument(f"a table of Iceberg is `namespace.name`: table=`{table}`")
        self._table, self.key = table, key
        self.name = f"iceberg:{table}"

    def __repr__(self) -> str:
        return f"<Iceberg {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        try:
            table = self._loaded()
            return 0 if table is None else _number(table, writer)
        except Exception as error:
            raise self._failure(error) from error

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one commit. See `Sink.write`."""
        rows = in_utc(rows)
        try:
            table = self._loaded(rows.schema)
            assert table is not None
            if _number(table, writer) != after:
                raise Conflict(f"another write was faster: {self.name}")
            table.metadata.properties.update(NO_RETRIES)
            rows = _with_partitions(table, fitted(self.name, rows, table.schema().as_arrow()))
            with table.transaction() as transaction, _tidy(table.io):
                if set(rows.column_names) - set(table.schema().column_names):
                    with transaction.update_schema() as columns:
                        columns.union_by_name(rows.schema)
                if self.key is None:
                    transaction.append(rows)
                else:
                    _replace(transaction, self.key, newest(rows, self.key))
                transaction.set_properties({_property(writer): str(last)})
        except Exception as error:
            raise self._failure(error) from error

    def _loaded(self, columns: pa.Schema | None = None) -> Table | None:
        """Loads the table. If it is missing, creates it with `columns`, or returns None if no columns are given."""
        try:
            from pyiceberg.catalog import load_catalog
            from pyiceberg.exceptions import NoSuchTableError
        except ImportError:
            raise SinkRejected("Iceberg() needs pyiceberg: pip install 'magnetar[iceberg]'") from None
        try:
            catalog = load_catalog()
        except ValueError as error:
            raise SinkRejected(
                f"{self.name}: pyiceberg has no address of a catalogue: set PYICEBERG_CATALOG__DEFAULT__URI to one "
                "that begins with http, thrift, postgresql or sqlite"
            ) from error
        try:
            return catalog.load_table(self._table)
        except NoSuchTableError:
            if columns is None:
                return None
        catalog.create_namespace_if_not_exists(self._table.rpartition(".")[0])
        return catalog.create_table_if_not_exists(self._table, columns.remove_metadata())

    def _failure(self, error: Exception) -> Exception:
        """Maps an exception to a sink error.

        Catalogs raise errors from many libraries. An unknown error is treated as temporary, because retrying loses no
        data.
        """
        if isinstance(error, (Conflict, SinkRejected)):
            return error
        from pyiceberg import exceptions

        match error:
            case exceptions.CommitFailedException():
                return Conflict(f"another write was faster: {self.name}")
            case (
                exceptions.ValidationError()
                | exceptions.ForbiddenError()
                | exceptions.UnauthorizedError()
                | exceptions.NotInstalledError()
                | ValueError()
                | TypeError()
            ):
                return SinkRejected(f"{self.name}: {one_line(error)}")
        return SinkUnavailable(f"{self.name}: {one_line(error)}")


@contextmanager
def _tidy(files: FileIO) -> Iterator[None]:
    """Deletes the files written inside the block if the block fails, in which case no snapshot was committed.

    Otherwise, on a full disk, each attempt would use up more of the space that the next attempt needs.
    """
    written, new_output = list[str](), files.new_output

    def noted(location: str) -> OutputFile:
        written.append(location)
        return new_output(location)

    files.new_output = noted  # type: ignore[method-assign]
    try:
        yield
    except Exception:
        for location in written:
            with suppress(Exception):  # The original error is more informative.
                files.delete(location)
        raise


def _property(writer: str) -> str:
    return f"magnetar.{writer}"


def _number(table: Table, writer: str) -> int:
    return int(table.metadata.properties.get(_property(writer), 0))


def _with_partitions(table: Table, rows: pa.Table) -> pa.Table:
    """Adds missing partition columns as nulls. The library requires them even if no row has a value for them."""
    columns = table.schema().as_arrow()
    for part in table.spec().fields:
        name = table.schema().find_field(part.source_id).name
        if name in columns.names and name not in rows.column_names:
            rows = rows.append_column(name, pa.nulls(len(rows), columns.field(name).type))
    return rows


def _replace(transaction: Transaction, key: str, rows: pa.Table) -> None:
    from pyiceberg.expressions import In, Reference

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Delete operation did not match any records")  # All keys are new.
        known = In(term=Reference(key), values=rows.column(key).to_pylist())
        transaction.overwrite(rows, overwrite_filter=known)
