"""Runs the query of a step once for each window. DuckDB holds the rows of open windows.

The query sees each stream as a view of the same name that contains only the rows of the window. When many windows close
at once, a single statement computes them all, because each statement has an overhead of some milliseconds, which is
usually more than it takes to process a window's rows.

Example:
    marks = StepWatermarks(WindowSize(MINUTE_US, MINUTE_US), {"clicks": StreamTime()}, closed_us)
    windows = Windows("views", "SELECT window_start, count(*) AS views FROM clicks GROUP BY ALL", marks, connection)
    windows.use("clicks", to_rows(columns, [])[0])  # Set the columns before the first rows.
    dead = windows.add("clicks", table, shards, offsets, published)
    while closed := windows.close(now_s):  # Each call closes some of the windows.
        ...
    commit(marks.closed_us, marks.needed("clicks"))  # Commit together with the results.
"""

from collections.abc import Mapping, Sequence
from itertools import compress, groupby
from typing import NamedTuple

import duckdb
import pyarrow as pa

from magnetar.client.message import from_microseconds
from magnetar.pipelines._model.columns import INDEX, TIME, TopicColumns
from magnetar.pipelines._model.event_time import AHEAD_US_MAX
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._model.sql.python_functions import function_failure
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.decimals import exact_query
from magnetar.pipelines._sql.table_versions import TableVersions
from magnetar.pipelines._sql.watermark import NEVER, StepWatermarks
from magnetar.pipelines._sql.window_buffer import AFTER, WINDOW, OpenRows, first_line, no_capacity
from magnetar.pipelines._sql.window_order import read_order

WINDOWS_AT_ONCE = 1000
WEIGHT_AT_ONCE = 100_000
"""The limit on the panes of all windows that close in one statement. A *pane* is a period of length `every`."""

FUTURE_US = 60_000_000
"""A row whose time is further ahead of its publish time does not make the end of an import close a window."""

LATE = "the windows of its time have closed"
AHEAD = "its time is more than a day ahead of the time at which it was published"
NO_TIME = "its time column has no value, and the time of its message is too far from the times of the other rows"


class ClosedWindows(NamedTuple):
    """The results of closed windows, in order.

    Attributes:
        results: The result rows, with the columns of the query.
        types: The DuckDB type of each column.
        starts_us: The event time of each result, which is the start of its window or the end of its session.
    """

    results: pa.Table
    types: Mapping[str, str]
    starts_us: Sequence[int]


class Windows:
    """The open windows of a step. One stream is divided into windows, and the others are visible around them.

    Args:
        connection: A connection to the database that holds the query's tables. It must not be shared, so pass
            `connection.cursor()`.
    """

    def __init__(self, step: str, query: str, marks: StepWatermarks, connection: duckdb.DuckDBPyConnection) -> None:
        self.marks = marks
        self._step = step
        self._connection = connection
        self._written, self._order = read_order(query, connection)
        self._exact: str | None = None
        self._is_mirrored = False
        self._streams = {
            stream: (TableVersions if time.versions else OpenRows)(step, stream, marks, connection)
            for stream, time in marks.inputs.items()
        }
        [self._windowed] = [rows for rows in self._streams.values() if rows.time.is_windowed]
        self._time_columns: dict[str, str | None] = {}
        self._next_end: int | None = None
        """The end of the first open window that has rows, or None if there is none."""
        self._together: str | None = None
        """The statement that runs the query for several windows, "" if there is none, or None before it is built."""
        self._forced_us = NEVER
        """The time up to which windows close without waiting for the watermarks."""
        self._newest_us = NEVER
        """The newest time of a row that is not from the future."""
        self.limit_us: int | None = None
        """The time after which no window closes, in a rebuild."""

    def use(self, stream: str, empty: pa.Table, columns: TopicColumns | None = None) -> None:
        """Sets the columns of a stream. Call it for each stream before the first rows, and then only on changes.

        Args:
            columns: Supplies the defaults and aliases with which the rows of open windows get new columns.
        """
        self._streams[stream].use(empty.schema, columns)
        self._time_columns[stream] = None if columns is None else columns.time
        self.retype(is_mirrored=self._is_mirrored)

    def retype(self, *, is_mirrored: bool) -> None:
        """Must be called whenever the columns of a topic change, because the query is written for their types."""
        self._is_mirrored, self._exact, self._together = is_mirrored, None, None

    @property
    def _query(self) -> str:
        self._exact = self._exact or exact_query(self._connection, self._written, is_mirrored=self._is_mirrored)
        return self._exact

    def without_time(self, stream: str, rows: pa.Table) -> pa.ChunkedArray | None:
        """Returns a mask of the rows that have no value in the stream's time column, or None if there are none."""
        column = self._time_columns.get(stream)
        return rows[column].is_null() if column is not None and rows[column].null_count else None

    def versions(self, stream: str) -> TableVersions:
        """The versions in a table's history."""
        found = self._streams[stream]
        assert isinstance(found, TableVersions)
        return found

    def types(self) -> dict[str, str]:
        """The columns of the results. Raises duckdb.Error if the query does not fit the columns of its streams."""
        found = self._connection.sql(self._query)
        return dict(zip(found.columns, map(str, found.types), strict=True))

    def add(
        self, stream: str, rows: pa.Table, shards: Sequence[int], offsets: Sequence[int], published: Sequence[int]
    ) -> list[tuple[int, str]]:
        """Adds new rows of a stream. The rows of each shard must be in order.

        Args:
            rows: A table with the columns TIME and INDEX, which is each row's position in `shards`, `offsets` and
                `published`. Versions of a table also have KEY.

        Returns:
            The index and reason for each row that no window accepts.
        """
        dead: list[tuple[int, str]] = []
        rows, indexes, times = _with_times(rows)
        holds_windows = not self._streams[stream].time.versions
        if holds_windows and times and max(times) > min(published) + AHEAD_US_MAX:
            ahead = [time > published[index] + AHEAD_US_MAX for index, time in zip(indexes, times, strict=True)]
            dead += [(index, AHEAD) for index in compress(indexes, ahead)]
            rows, indexes, times = _with_times(rows.filter(pa.array([not one for one in ahead], pa.bool_())))
        if self._streams[stream] is self._windowed and times:
            is_usual = max(times) <= min(published) + FUTURE_US
            past = (
                times
                if is_usual
                else (one for at, one in zip(indexes, times, strict=True) if one <= published[at] + FUTURE_US)
            )
            self._newest_us = max(self._newest_us, max(past, default=NEVER))
        if (mask := self.without_time(stream, rows)) is not None:
            untimed = set(compress(indexes, mask.to_pylist()))
            published = [NEVER if index in untimed else time for index, time in enumerate(published)]
        bounds: list[int | None] = []
        for shard, group in groupby(map(shards.__getitem__, indexes)):
            start = len(bounds)
            stop = start + len(list(group))
            some = indexes[start:stop]
            of_shard = offsets[some[0]], offsets[some[-1]], times[start:stop], [published[index] for index in some]
            bounds += self.marks.rows(stream, shard, *of_shard)
        if None in bounds:
            refused = [index for index, bound in zip(indexes, bounds, strict=True) if bound is None]
            dead += [(index, NO_TIME if published[index] == NEVER else LATE) for index in refused]
            rows, _, times = _with_times(rows.filter(pa.array([bound is not None for bound in bounds], pa.bool_())))
            bounds = [bound for bound in bounds if bound is not None]
        if times:
            self._keep(self._streams[stream], rows.append_column(AFTER, pa.array(bounds, pa.int64())), min(times))
        return sorted(dead)

    def _keep(self, stream: OpenRows, rows: pa.Table, first_us: int) -> None:
        stream.add(rows)
        if stream is self._windowed:
            end = max(self.marks.size.first_end(first_us), self.marks.size.first_end(self.marks.closed_us))
            self._next_end = end if self._next_end is None else min(end, self._next_end)

    @property
    def is_open(self) -> bool:
        """Whether rows wait for their windows to close."""
        return self._next_end is not None and self.marks.has_open_windows

    def close_all(self, *, spares_future: bool = False) -> None:
        """Makes the next calls of `close` close every window that has rows now.

        Args:
            spares_future: Whether to ignore rows from the future. Closing their windows would make live rows late.
        """
        if self._next_end is not None and not (spares_future and self._newest_us == NEVER):
            self._windowed.store()
            ends = self._windowed.ends(self.marks.closed_us)
            last = self.marks.size.last_end(self._newest_us) if spares_future else -NEVER
            self._forced_us = max((end for end in ends if end <= last), default=NEVER)

    def _start_of(self, end: int) -> int:
        return self.marks.size.start_of(end)

    def _time_of(self, end: int) -> int:
        """Returns the event time of a window's results."""
        return self._start_of(end)

    def close(self, now_s: float) -> ClosedWindows | None:
        """Runs the query for the next windows that can close. Returns None if none can. Raises StepFailed."""
        reached = max(self.marks.reached(now_s), self._forced_us)
        reached = reached if self.limit_us is None else min(reached, self.limit_us)
        if self._next_end is None or reached < self._next_end:
            self._closed(reached)
            return None
        self._windowed.store()
        open_ends = self._windowed.ends(self.marks.closed_us)
        weight = max(rows.weight for rows in self._streams.values())
        closing = [end for end in open_ends if end <= reached][: min(WINDOWS_AT_ONCE, max(1, WEIGHT_AT_ONCE // weight))]
        found = self._run(closing) if closing else None
        self._closed(closing[-1] if closing else reached)
        self._next_end = next((end for end in open_ends if end > self.marks.closed_us), None)
        return found

    def _closed(self, end_us: int) -> None:
        self.marks.close(end_us)
        for rows in self._streams.values():
            rows.forget(self.marks.closed_us)

    def _run(self, ends: Sequence[int]) -> ClosedWindows:
        for rows in self._streams.values():
            rows.store()
        if len(ends) > 1:
            self._together = self._together or self._for_several()
            if self._together:
                try:
                    return self._run_together(self._together, ends)
                except duckdb.Error:
                    # Running each window separately needs less memory and shows which window fails.
                    self._together = ""
        return self._run_each(ends)

    def _run_each(self, ends: Sequence[int]) -> ClosedWindows:
        found: list[pa.Table] = []
        types: dict[str, str] = {}
        for end in ends:
            for rows in self._streams.values():
                rows.show([end])
            try:
                relation = self._connection.sql(self._query)
                found.append(relation.to_arrow_table())
            except duckdb.OutOfMemoryException as error:
                raise no_capacity(self._step, error) from None
            except duckdb.Error as error:
                start = from_microseconds(self._start_of(end)).isoformat()
                reason = function_failure(error) or first_line(error)
                raise StepFailed(f"{reason}: step=`{self._step}` window_start=`{start}`") from None
            types = dict(zip(relation.columns, map(str, relation.types), strict=True))
        starts = [self._time_of(end) for end, table in zip(ends, found, strict=True) for _ in range(len(table))]
        return ClosedWindows(pa.concat_tables(found), types, starts)

    def _run_together(self, statement: str, ends: Sequence[int]) -> ClosedWindows:
        for rows in self._streams.values():
            rows.show(ends)
        self._connection.register("_windows", pa.table({WINDOW: pa.array(ends, pa.int64())}))
        relation = self._connection.sql(statement)
        found = relation.to_arrow_table()
        types = dict(zip(relation.columns, map(str, relation.types), strict=True))
        last = found.num_columns - 1
        del types[WINDOW]
        starts = list(map(self._time_of, found.column(last).to_pylist()))
        return ClosedWindows(found.remove_column(last), types, starts)

    def _for_several(self) -> str:
        """Returns a statement that runs the query for several windows, or "" if each window must run separately."""
        if self._order is None:
            return ""
        streams = ", ".join(
            f"{quoted(name)} AS NOT MATERIALIZED (SELECT * EXCLUDE ({WINDOW}) FROM {rows.shown} AS shown "
            f"WHERE shown.{WINDOW} = closing.{WINDOW})"
            for name, rows in self._streams.items()
        )
        names = list(self.types())
        order = "".join(
            f", results.{quoted(name)}{direction}"
            for column, direction in self._order
            for name in (names if column is None else [column])
        )
        statement = (
            f"SELECT results.*, closing.{WINDOW} FROM _windows AS closing, "
            f"LATERAL (WITH {streams} SELECT * FROM ({self._query})) AS results ORDER BY closing.{WINDOW}{order}"
        )
        self._connection.register("_windows", pa.table({WINDOW: pa.array([], pa.int64())}))
        try:
            self._connection.sql(statement)
        except duckdb.Error:  # For example, the query orders by an expression that it does not output.
            return ""
        return statement


def _with_times(rows: pa.Table) -> tuple[pa.Table, list[int], list[int]]:
    """Returns the rows together with the INDEX and TIME of each row."""
    return rows, rows[INDEX].to_pylist(), rows[TIME].cast(pa.int64()).to_pylist()
