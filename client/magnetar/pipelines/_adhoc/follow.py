"""Keeps the result of an ad hoc query current while new messages arrive.

If each result depends on one row of a stream, the query runs on each group of new rows, and those rows are not kept.
Any other query runs again on all rows, which are kept in DuckDB. If the columns of a topic whose rows are kept change,
that topic is read again.
"""

import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import duckdb
import pyarrow as pa

from magnetar.client import ClusterUnavailable, Reader
from magnetar.pipelines._adhoc.scan import TopicScan
from magnetar.pipelines._adhoc.session import ColumnsChanged, QuerySession

POLL_S = 0.05
REFRESH_S = 1.0
"""The shortest interval between two runs of a query on all rows."""


class Follower:
    """Follows the topics of a session.

    Attributes:
        appends: Whether each result adds rows to the earlier results. Otherwise it replaces them.
    """

    def __init__(self, session: QuerySession) -> None:
        self._session = session
        self._streams = [scan for scan in session.scans if not scan.rows.of.by_key]
        self.appends = session.statement.is_row_by_row({scan.rows.of.name.lower() for scan in self._streams})
        self._kept = [scan for scan in session.scans if scan.rows.of.by_key or not self.appends]
        self._readers: dict[TopicScan, Reader[Any]] = {}
        self._stacks = {scan: ExitStack() for scan in session.scans}

    def results(self) -> Generator[duckdb.DuckDBPyRelation | None]:
        """Yields results without end, and None whenever nothing has arrived for a while. Raises MagnetarError."""
        with ExitStack() as stack:
            for scan in self._session.scans:
                stack.push(self._stacks[scan])
                self._open(scan)
            try:
                yield from self._new_results() if self.appends else self._whole_results()
            except duckdb.Error as error:
                raise self._session.explained(error) from None

    def _open(self, scan: TopicScan) -> None:
        """Starts to read a topic from the start position. A table is loaded until it has caught up."""
        while True:
            self._stacks[scan].close()
            reader = self._readers[scan] = self._stacks[scan].enter_context(scan.opened(follows=True))
            scan.rows.skipped = 0
            rows = scan.stored(reader) if scan.rows.of.by_key else iter(())
            try:
                if scan in self._kept:
                    self._session.store(scan, rows)
                else:
                    self._session.connection.register(scan.rows.of.name, scan.rows.schema.empty_table())
                return
            except ColumnsChanged:  # Columns only grow, and their number is limited, so this loop ends.
                sum(1 for _ in rows)

    def _receive(self, scan: TopicScan, timeout_s: float) -> pa.Table | None:
        with suppress(ClusterUnavailable):  # The reader keeps trying, and a later call continues.
            return scan.receive(self._readers[scan], timeout_s)
        return None

    def _update_kept(self, timeout_s: float) -> bool:
        """Adds the new rows of the topics that are kept in DuckDB, and returns whether there were any."""
        has_changed = False
        for scan in self._kept:
            version = scan.rows.version
            if (table := self._receive(scan, timeout_s)) is not None:
                has_changed = True
                if scan.rows.version == version:
                    self._session.append(scan, table)
                else:
                    self._open(scan)
        return has_changed

    def _execute(self) -> duckdb.DuckDBPyRelation | None:
        """Runs the query. Returns None if that is not possible because a topic has not had any row yet."""
        try:
            return self._session.execute()
        except duckdb.BinderException:
            if all(scan.rows.columns.types for scan in self._session.scans):
                raise
            return None

    def _new_results(self) -> Iterator[duckdb.DuckDBPyRelation | None]:
        self._execute()  # An invalid query fails now instead of at the first message.
        while True:
            for scan in self._streams:
                table = self._receive(scan, POLL_S)
                deadline = time.monotonic() + REFRESH_S
                while self._update_kept(0.001) and time.monotonic() < deadline:
                    pass
                if table is None:
                    yield None
                    continue
                self._session.connection.register(scan.rows.of.name, table)
                yield self._session.execute()
                self._session.connection.register(scan.rows.of.name, table.slice(0, 0))

    def _whole_results(self) -> Iterator[duckdb.DuckDBPyRelation | None]:
        has_changed, due = True, 0.0
        while True:
            has_changed |= self._update_kept(POLL_S)
            if not has_changed or (began := time.monotonic()) < due or not self._has_stored_rows():
                yield None
                continue
            result = self._execute()
            # A slow query gets at most half of the time, so that time remains for reading the topics.
            has_changed, due = False, time.monotonic() + max(REFRESH_S, time.monotonic() - began)
            yield result

    def _has_stored_rows(self) -> bool:
        """Returns whether all stored rows have been read. A result for only some of them would be misleading."""
        return all(scan.has_passed_stored(self._readers[scan]) for scan in self._streams)
