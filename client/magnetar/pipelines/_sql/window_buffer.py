"""Buffers in DuckDB the rows of a stream that open windows may contain."""

from collections.abc import Sequence
from typing import Any

import duckdb
import pyarrow as pa

from magnetar.pipelines._model.calendar_windows import CalendarSize
from magnetar.pipelines._model.columns import INDEX, OWN, TIME, TopicColumns
from magnetar.pipelines._model.event_time import StreamTime, WindowSize
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._model.topic_schema import NO_RULES
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.retyping import retyped_rows
from magnetar.pipelines._sql.watermark import StepWatermarks

WAITING_ROWS_MAX, WAITING_BYTES_MAX = 10_000, 16 << 20
"""New rows are batched up to these limits before they go to DuckDB, where each statement takes a millisecond."""

GARBAGE_ROWS_MIN = 100_000
"""The minimum number of rows for rewriting the table without the rows of closed windows.

A rewrite also waits until the number has doubled since the last rewrite.
"""

PANE, AFTER, WINDOW, KEY = (f"{OWN}{name}" for name in ("pane", "after", "window", "key"))
START, DATE = f"{OWN}start", f"{OWN}date"
HIDDEN = {TIME, INDEX, PANE, AFTER, WINDOW, KEY}
"""Columns that queries do not see."""


class OpenRows:
    """The rows of a stream that open windows may contain.

    Each stored row has two hidden columns:

    - AFTER: The row counts only in those of its windows that end after this time.
    - PANE: The row's time rounded down to the start of a window. Windows start and end only at such times.
    """

    def __init__(self, step: str, stream: str, of: StepWatermarks, connection: duckdb.DuckDBPyConnection) -> None:
        self.stream = stream
        self.time: StreamTime = of.inputs[stream]
        self._step = step
        self._size: WindowSize = of.size
        self._connection = connection
        self._stored, self._panes = quoted(f"_open {step} {stream}"), quoted(f"_panes {stream}")
        self.shown = quoted(f"_shown {stream}")
        self._schema: pa.Schema | None = None
        self._waiting: list[pa.Table] = []
        self._waiting_rows = self._waiting_bytes = 0
        self._rows, self._rows_max = 0, GARBAGE_ROWS_MIN

    @property
    def has_columns(self) -> bool:
        return self._schema is not None

    def use(self, schema: pa.Schema, columns: TopicColumns | None = None) -> None:
        """Sets the columns of the stream, which may add columns or widen their types."""
        if schema == self._schema:
            return
        self.store()
        self._connection.register("_new", pa.Table.from_batches([], schema))
        rows = f"SELECT * EXCLUDE ({INDEX}), 0::BIGINT AS {AFTER}, 0::BIGINT AS {PANE} FROM _new"
        if self._schema is not None:
            kept = retyped_rows(self._schema, schema, NO_RULES if columns is None else columns.shape, HIDDEN)
            hidden = [name for name in schema.names if name in HIDDEN - {INDEX}]
            rows += f" UNION ALL BY NAME SELECT {', '.join([*kept, *hidden, AFTER, PANE])} FROM {self._stored}"
        self._execute(f"CREATE OR REPLACE TABLE {self._stored} AS {rows}")
        self._schema = schema
        self.show([])
        self._create_views([name for name in schema.names if name not in HIDDEN])

    def _create_views(self, names: Sequence[str]) -> None:
        """Creates a view of the rows of all windows passed to `show`, and a view for the query that omits WINDOW."""
        around, of_window, limits = self.time.around_us, "", ""
        if self.time.is_windowed:
            added = {"window_start": f"make_timestamp({START})", "window_end": f"make_timestamp({WINDOW})"}
            added |= {"window_date": DATE} if isinstance(self._size, CalendarSize) else {}
            names = [name for name in names if name.lower() not in added]
            of_window = "".join(f"{value} AS {name}, " for name, value in added.items())
        else:
            limits = (
                f" AND {TIME} >= make_timestamp({START} - {around}) AND {TIME} < make_timestamp({WINDOW} + {around})"
            )
        columns = "".join(f"{quoted(name)}, " for name in names)
        self._connection.execute(
            f"CREATE OR REPLACE TEMP VIEW {self.shown} AS SELECT {columns}{of_window}{WINDOW} "
            f"FROM {self._stored} JOIN {self._panes} USING ({PANE}) WHERE {AFTER} < {WINDOW}{limits}"
        )
        self._create_query_view()

    def _create_query_view(self) -> None:
        self._connection.execute(
            f"CREATE OR REPLACE TEMP VIEW {quoted(self.stream)} AS SELECT * EXCLUDE ({WINDOW}) FROM {self.shown}"
        )

    def add(self, rows: pa.Table) -> None:
        """Adds rows, which must have the columns TIME and AFTER."""
        self.use(rows.drop_columns([AFTER]).schema)
        self._waiting.append(rows.drop_columns([INDEX]))
        self._waiting_rows += len(rows)
        self._waiting_bytes += rows.nbytes
        if self._waiting_rows >= WAITING_ROWS_MAX or self._waiting_bytes >= WAITING_BYTES_MAX:
            self.store()

    def store(self) -> None:
        """Inserts the batched rows into DuckDB."""
        if self._waiting:
            new = pa.concat_tables(self._waiting)
            panes = map(self._size.closed_before, new[TIME].cast(pa.int64()).to_pylist())
            self._connection.register("_new", new.append_column(PANE, pa.array(panes, pa.int64())))
            self._execute(f"INSERT INTO {self._stored} BY NAME FROM _new")
            self._rows += self._waiting_rows
            self._waiting, self._waiting_rows, self._waiting_bytes = [], 0, 0

    def _execute(self, statement: str) -> list[Any]:
        """Executes a statement and returns its rows. Raises StepFailed if DuckDB runs out of space."""
        try:
            return self._connection.execute(statement).fetchall()
        except (duckdb.OutOfMemoryException, duckdb.TransactionException) as error:
            raise no_capacity(self._step, error) from None

    def ends(self, closed_us: int) -> list[int]:
        """The ends of all windows that are open and have rows."""
        panes = self._execute(
            f"SELECT {PANE}, min({AFTER}) FROM {self._stored} WHERE {PANE} >= {self._size.needed_from(closed_us)} "
            f"GROUP BY ALL"
        )
        return sorted(
            {
                end
                for pane, after in panes
                for end in self._size.boundaries(self._size.first_end(pane), self._size.last_end(pane) + 1)
                if end > max(after, closed_us)
            }
        )

    def panes_of(self, end: int) -> list[int]:
        """Returns the panes that hold the rows visible to the window with this end."""
        around = self.time.around_us
        return list(self._size.boundaries(self._size.start_of(end) - around, end + around))

    @property
    def weight(self) -> int:
        """The number of panes in one window, which measures the cost of adding a window to a statement."""
        return len(self.panes_of(0))

    def show(self, ends: Sequence[int]) -> None:
        """Makes the view show the rows of these windows."""
        windows = [(end, self._size.start_of(end), self._size.first_day(end)) for end in ends]
        rows = [(pane, *window) for window in windows for pane in self.panes_of(window[0])]
        types = {PANE: pa.int64(), WINDOW: pa.int64(), START: pa.int64(), DATE: pa.date32()}
        shown = pa.table({name: pa.array([row[at] for row in rows], types[name]) for at, name in enumerate(types)})
        self._connection.register(self._panes[1:-1], shown)

    def forget(self, closed_us: int) -> None:
        """Deletes the rows that no open window contains, once enough rows have accumulated."""
        if self._rows > self._rows_max:
            needed = self._size.needed_from(closed_us) - self.time.around_us
            living = f"FROM {self._stored} WHERE {TIME} >= make_timestamp({needed})"
            self._execute(f"CREATE OR REPLACE TABLE {self._stored} AS {living}")
            [[self._rows]] = self._execute(f"SELECT count(*) FROM {self._stored}")
            self._rows_max = max(GARBAGE_ROWS_MIN, 2 * self._rows)


def no_capacity(step: str, error: Exception) -> StepFailed:
    return StepFailed(
        f"open windows need more memory: increase --memory, or shorten `every`, `over` or `late` "
        f"({first_line(error)}; step=`{step}`)"
    )


def first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]
