"""Sink for a Delta table. The last result number is a transaction identifier in the commit that adds the rows.

A commit either gets the next version of the table or fails. It is never retried unchanged, because the library would
store duplicates if another instance had written the same rows in the meantime.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines.sinks import LAKE_PAUSE_S, Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.fitting import fitted, in_utc, newest, one_line

if TYPE_CHECKING:
    from deltalake import CommitProperties, DeltaTable

_FASTER = re.compile("Failed to commit transaction|Tried committing existing table version")
_REFUSED = re.compile("append-only|[Tt]able features")
"""Patterns that classify failed commits by message, because the library uses one exception for all causes."""


class Delta:
    """A sink that writes rows to a Delta table, creating the table if necessary.

    Example:
        Delta("s3://lake/clicks", key="click_id")
    """

    widens = False
    pause_s = LAKE_PAUSE_S

    def __init__(self, uri: str, key: str | None = None) -> None:
        """Creates the sink.

        Args:
            uri: The URI or local folder of the table.
            key: The column by which a row replaces an earlier row. By default, rows are appended.

        Raises:
            InvalidArgument: `uri` is empty or not a string.
        """
        if not isinstance(uri, str) or not uri:
            raise InvalidArgument(f"a Delta table is a folder or an address such as s3://lake/clicks: uri=`{uri}`")
        self._uri, self.key = uri, key
        self.name = f"delta:{uri}"

    def __repr__(self) -> str:
        return f"<Delta {self.name}>"

    def last(self, writer: str) -> int:
        """Returns the number of the writer's last stored result, or 0. See `Sink.last`."""
        try:
            table = self._table()
            return 0 if table is None else table.transaction_version(writer) or 0
        except Exception as error:
            raise self._failure(error) from error

    def write(self, writer: str, after: int, last: int, rows: pa.Table) -> None:
        """Stores the rows and the result number in one commit. See `Sink.write`."""
        from deltalake import CommitProperties, Transaction

        rows = in_utc(rows)
        commit = CommitProperties(app_transactions=[Transaction(writer, last)], max_commit_retries=0)
        try:
            table = self._table() or self._created(rows.schema)
            if (table.transaction_version(writer) or 0) != after:
                raise Conflict(f"another write was faster: {self.name}")
            rows = fitted(self.name, rows, pa.schema(table.schema().to_arrow()))
            self._commit(table, rows, commit)
        except Exception as error:
            raise self._failure(error) from error

    def _commit(self, table: DeltaTable, rows: pa.Table, commit: CommitProperties) -> None:
        from deltalake import write_deltalake

        if self.key is None:
            write_deltalake(table, rows, mode="append", schema_mode="merge", commit_properties=commit)
            return
        key = f"`{self.key}`"
        merge = table.merge(
            newest(rows, self.key),
            f"old.{key} = new.{key}",
            source_alias="new",
            target_alias="old",
            merge_schema=True,
            commit_properties=commit,
        )
        merge.when_matched_update_all().when_not_matched_insert_all().execute()

    def _table(self) -> DeltaTable | None:
        try:
            from deltalake import DeltaTable
            from deltalake.exceptions import TableNotFoundError
        except ImportError:
            raise SinkRejected("Delta() needs deltalake: pip install 'magnetar[delta]'") from None
        try:
            return DeltaTable(self._uri)
        except TableNotFoundError:
            return None

    def _created(self, columns: pa.Schema) -> DeltaTable:
        from deltalake import DeltaTable

        return DeltaTable.create(self._uri, columns.remove_metadata(), mode="ignore")

    def _failure(self, error: Exception) -> Exception:
        """Maps any exception to a sink error. The library raises plain exceptions as well as its own types."""
        if isinstance(error, (Conflict, SinkRejected)):
            return error
        from deltalake.exceptions import CommitFailedError, DeltaError, DeltaProtocolError, SchemaMismatchError

        match error:
            case CommitFailedError() if _FASTER.match(str(error)):
                return Conflict(f"another write was faster: {self.name}")
            case CommitFailedError() if _REFUSED.search(str(error)):
                return SinkRejected(f"{self.name}: {one_line(error)}")
            case DeltaProtocolError() | SchemaMismatchError():
                return SinkRejected(f"{self.name}: {one_line(error)}")
            case OSError() | DeltaError():
                return SinkUnavailable(f"{self.name}: {one_line(error)}")
        return SinkRejected(f"{self.name}: {one_line(error)}")
