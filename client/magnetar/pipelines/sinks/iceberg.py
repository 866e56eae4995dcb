"""An Iceberg table. The number of the last result is a property of the table, set in the commit of the rows.

A commit needs the snapshot that was read. It is never tried again as it is: the library would then store rows twice if
another instance has written them in between.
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
"""For the copy of the table's properties in this process."""


class Iceberg:
    """`Iceberg("shop.orders", key="order_id")`: rows of a table in the default catalog of pyiceberg. It is created.

    key   column by which a row replaces an earlier one; None: rows are added
    """

    widens = False
    pause_s = LAKE_PAUSE_S

    def __init__(self, table: str, key: str | None = None) -> None:
        """Raises InvalidArgument."""
        if not isinstance(table, str) or "." not in table.strip("."):
            raise InvalidArgument(f"a table of Iceberg is `namespace.name`: table=`{table}`")
        self._table, self.key = table, key
        self.name = f"iceberg:{table}"

    def __repr__(self) -> str:
        return f"<Iceberg {self.name}>"

    def last(self, writer: str) -> int:
        """See Sink."""
        try:
            table = self._loaded()
            return 0 if table is None else _number(table, writer)
        except Exception as error:
            raise self._failure(error) from error

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """See Sink."""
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
        """The table as it is now. columns: it is created with these. None: there is none."""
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
        """Catalogs raise errors of many libraries. An unknown one is waited for: nothing is lost by that."""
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
    """Deletes what is written within the block if the block fails: its snapshot was not committed then. On a full disk,
    each attempt would take more of the room that the next one needs."""
    written, new_output = list[str](), files.new_output

    def noted(location: str) -> OutputFile:
        written.append(location)
        return new_output(location)

    files.new_output = noted  # type: ignore[method-assign]
    try:
        yield
    except Exception:
        for location in written:
            with suppress(Exception):  # The first failure says more.
                files.delete(location)
        raise


def _property(writer: str) -> str:
    return f"magnetar.{writer}"


def _number(table: Table, writer: str) -> int:
    return int(table.metadata.properties.get(_property(writer), 0))


def _with_partitions(table: Table, rows: pa.Table) -> pa.Table:
    """The library needs the columns of the table's partitions, also if no row has a value there."""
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
