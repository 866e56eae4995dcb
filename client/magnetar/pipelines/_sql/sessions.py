"""Session windows: the rows of a key that follow each other without a long pause.

A session ends `gap` after its last row, and closes when the watermarks have passed that time. No accepted row is older
than the time up to which sessions have closed, so no row can belong to a closed session.

The rows of open sessions are kept in the state. Other kinds of windows read their rows again from the topic instead. If
sessions did that, a single long session would make the topic keep the rows of all other keys.
"""

import heapq
import json
from bisect import bisect_left
from collections.abc import Sequence

import duckdb
import pyarrow as pa

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.columns import TIME, TopicColumns
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._model.value_types import quoted
from magnetar.pipelines._sql.running.definition import check_readable, definition_of
from magnetar.pipelines._sql.running.keyed_state import Lists, Member, StepState
from magnetar.pipelines._sql.running.stored_form import ROW, decoded, encoded, key_of
from magnetar.pipelines._sql.watermark import StepWatermarks
from magnetar.pipelines._sql.window_buffer import HIDDEN, START, WINDOW, OpenRows
from magnetar.pipelines._sql.windows import FUTURE_US, WINDOWS_AT_ONCE, ClosedWindows, Windows
from magnetar.pipelines._state.store import PipelineState

_END = f"{START}_end"


class _SessionRows(OpenRows):
    """Makes the rows of the closing sessions visible to SQL. Sessions are identified by their position in `closing`."""

    closing: Sequence[tuple[int, int, Sequence[str]]] = ()
    """The start, the end and the rows of each session."""

    def use(self, schema: pa.Schema, columns: TopicColumns | None = None) -> None:
        self._schema = schema
        found = self._connection.from_arrow(pa.Table.from_batches([], schema))
        self.columns = {name: type for name, type in zip(found.columns, found.types, strict=True) if name not in HIDDEN}
        self.show([])
        names = "".join(f"{quoted(one)}, " for one in self.columns if one.lower() not in ("window_start", "window_end"))
        self._connection.execute(
            f"CREATE OR REPLACE TEMP VIEW {self.shown} AS SELECT {names}{START} AS window_start, {_END} AS window_end, "
            f"{WINDOW} FROM {decoded(self.columns, self._panes)}"
        )
        self._create_query_view()

    def show(self, ends: Sequence[int]) -> None:
        rows = [(at, *self.closing[at][:2], text) for at in ends for text in self.closing[at][2]]
        types = {WINDOW: pa.int64(), START: pa.timestamp("us"), _END: pa.timestamp("us"), ROW: pa.large_string()}
        table = {name: pa.array([row[at] for row in rows], type) for at, (name, type) in enumerate(types.items())}
        self._connection.register(self._panes[1:-1], pa.table(table))


class Sessions(Windows):
    """The open sessions of a step. The state has each key's rows, and the first and last time of each session."""

    def __init__(
        self, step: SqlStep, state: PipelineState, marks: StepWatermarks, connection: duckdb.DuckDBPyConnection
    ) -> None:
        super().__init__(step.name, step.query, marks, connection)
        assert step.session is not None
        self._definition, (self._gap_us, self._per) = step, step.session
        [stream] = step.streams
        self._shown = _SessionRows(step.name, stream.name, marks, connection)
        self._streams[stream.name] = self._windowed = self._shown
        self._state = StepState(state, step.name)
        self._rows, self._spans = Lists(self._state, "rows", removes=False), self._state.space("sessions")
        self._due = sorted((self._spans_of(key)[0][1], key) for key in self._spans.kept_keys())
        """A heap of times and keys. Each key has an entry that is no later than the last row of its first session."""
        self._read = ""

    def use(self, stream: str, empty: pa.Table, columns: TopicColumns | None = None) -> None:
        super().use(stream, empty, columns)
        assert columns is not None
        types = {name.lower(): type for name, type in self._shown.columns.items()}
        for name in (one for one in self._per if one.lower() not in types):
            raise InvalidArgument(f"{stream} has no column {name}, which is specified by per= (step=`{self._step}`)")
        key = key_of((quoted(name), types[name.lower()]) for name in self._per)
        self._read = f"SELECT {key}, epoch_us({TIME}), {encoded(self._shown.columns)} FROM _new"
        current = definition_of(self._definition, self._per, {self._definition.topics[0]: columns})
        stored = self._state.facts.get("definition")
        if stored is not None and self._due:
            check_readable(self._step, stored, current)
        if stored != current:
            self._state.facts.changes["definition"] = current
            self._state.keep()

    @property
    def is_open(self) -> bool:
        return bool(self._due)

    def _spans_of(self, key: str) -> list[list[int]]:
        spans: list[list[int]] = json.loads(self._spans.get(key) or "[]")
        return spans

    def _keep(self, stream: OpenRows, rows: pa.Table, first_us: int) -> None:
        self._connection.register("_new", rows)
        times: dict[str, list[list[int]]] = {}
        for key, time, text in self._connection.sql(self._read).fetchall():
            self._rows.add(Member(key, str(time), text))
            times.setdefault(key, []).append([time, time])
        for key, new in times.items():
            former = self._spans_of(key)
            spans = _joined(former + new, self._gap_us)
            self._spans.changes[key] = json.dumps(spans)
            if not former or spans[0][1] < former[0][1]:
                heapq.heappush(self._due, (spans[0][1], key))
        self._state.keep()

    def close_all(self, *, spares_future: bool = False) -> None:
        lasts = (last for key in self._spans.kept_keys() for _, last in self._spans_of(key))
        past = [last for last in lasts if not spares_future or last <= self.marks.clock_us + FUTURE_US]
        if past:
            self._forced_us = max(self._forced_us, self.marks.size.first_end(max(past) + self._gap_us))

    def close(self, now_s: float) -> ClosedWindows | None:
        self.marks.close(max(self.marks.reached(now_s), self._forced_us))
        closing: list[tuple[int, int, Sequence[str]]] = []
        while self._due and self._due[0][0] + self._gap_us < self.marks.closed_us and len(closing) < WINDOWS_AT_ONCE:
            last, key = heapq.heappop(self._due)
            spans = _joined(self._spans_of(key), self._gap_us)
            if spans and spans[0][1] == last:
                closing.append((spans.pop(0)[0], last + self._gap_us, self._take(key, last)))
                self._spans.changes[key] = json.dumps(spans) if spans else None
            if spans:
                heapq.heappush(self._due, (spans[0][1], key))
        self._state.keep()
        self._shown.closing = closing
        return self._run(range(len(closing))) if closing else None

    def _take(self, key: str, last_us: int) -> list[str]:
        """Removes the rows of a key up to a time, and returns them in the order of their times."""
        members = sorted(self._rows.members(key), key=lambda one: int(one.id))
        count = bisect_left(members, last_us + 1, key=lambda one: int(one.id))
        self._rows.replace(key, members[count:])
        return [member.value for member in members[:count]]

    def _start_of(self, end: int) -> int:
        return self._shown.closing[end][0]

    def _time_of(self, end: int) -> int:
        """Returns the end of a session as the time of its result.

        Sessions close in the order of their ends, so any other time would put the results out of order.
        """
        return self._shown.closing[end][1]


def _joined(spans: Sequence[list[int]], gap_us: int) -> list[list[int]]:
    """Returns the first and last time of each session, after joining those that are at most the gap apart."""
    found: list[list[int]] = []
    for first, last in sorted(spans):
        if found and first - found[-1][1] <= gap_us:
            found[-1][1] = max(found[-1][1], last)
        else:
            found.append([first, last])
    return found
