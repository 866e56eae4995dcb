"""The windows of a step, and the state that the next run needs to reopen them.

The rows of open windows are not kept in the state, because their topic still has them. For each shard, the state
records the first row that an open window contains and the watermark at that row. The next run reads from that row. Rows
up to the committed position are then used only to refill windows.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from operator import ge, lt

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from magnetar.pipelines._model.columns import INDEX, TIME, TopicColumns, to_rows
from magnetar.pipelines._model.event_time import FIRST_US, StreamTime
from magnetar.pipelines._model.functions import InputRow, StepFailed, StepResult
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._sql.first_windows import Beginnings
from magnetar.pipelines._sql.query_results import results_of, rows_of
from magnetar.pipelines._sql.result_forms import ResultForms
from magnetar.pipelines._sql.sessions import Sessions
from magnetar.pipelines._sql.watermark import NEVER, StepWatermarks
from magnetar.pipelines._sql.window_buffer import AFTER, KEY
from magnetar.pipelines._sql.windows import Windows
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.progress import has_read
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import VERSIONS, PipelineState
from magnetar.pipelines._state.windows import NeededRow, closed_end, needed_row, put_windows, stored_beginnings

LOADED_ROWS = 10_000
"""Number of state rows that are converted to columns at once."""


class WindowStep:
    """A step whose query runs once for each window."""

    def __init__(
        self, step: SqlStep, state: PipelineState, connection: duckdb.DuckDBPyConnection, results: ResultColumns
    ) -> None:
        assert step.size is not None
        self.step = step
        self._state, self._results = state, results
        closed = closed_end(state, step.name)
        times = {
            one.name: StreamTime(one.late_us, step.within_us.get(one.name), is_stored=bool(step.session))
            for one in step.streams
        }
        times |= {one.history: StreamTime(versions=True) for one in step.histories}
        size = step.size
        # This lower bound keeps `window_start` a valid time in every result, whatever times the rows have.
        closed_us = max(size.last_end(FIRST_US), NEVER if closed is None else closed)
        self.marks = StepWatermarks(size, times, closed_us)
        self.windows = (
            Windows(step.name, step.query, self.marks, connection.cursor())
            if step.session is None
            else Sessions(step, state, self.marks, connection.cursor())
        )
        self.forms = ResultForms(step, connection)
        self._names = {one.topic: one.name for one in step.streams}
        """The name of each topic in the query."""
        self._names |= {one.topic: one.history for one in step.histories}
        self._parents: dict[str, Mapping[int, Sequence[int]]] = {}
        """The shards of each topic, each with its parents."""
        self._started: set[int] = set()
        """Shards from which rows have been received."""
        self._begun: dict[int, int] = {}
        """The offset of each shard's first row that counts. Earlier rows belong only to closed windows."""
        topics = [one.topic for one in step.streams]
        self._begins = Beginnings(
            topics,
            [topic for topic in topics if has_read(state, topic)],
            self.marks.closed_us,
            stored_beginnings(state, step.name),
            is_new=closed is None,
        )

    @property
    def topics(self) -> Sequence[str]:
        """The topics whose shards must reach a window's limit: the step's streams, and its tables with a history."""
        return list(self._names)

    def wait_for_steps(self, own_topics: Collection[str]) -> None:
        """Keeps the windows open until `marks.settled_us` is raised, if the step reads results of other steps."""
        for topic in (one for one in self.step.topics if one in own_topics):
            self.marks.settled_us = NEVER
            if (stream := self._names.get(topic)) is not None:
                self.marks.inputs = {**self.marks.inputs, stream: replace(self.marks.inputs[stream], is_mixed=True)}

    def layout(self, topic: str, parents: Mapping[int, Sequence[int]]) -> None:
        """Sets the shards of a topic. Shards known to an earlier run resume from their stored position."""
        if topic not in self._names:
            return
        stream = self._names[topic]
        self._parents[topic] = parents
        self.marks.layout(stream, parents)
        for shard in parents.keys() - self._begun.keys():
            needed = needed_row(self._state, self.step.name, shard)
            self._begun[shard] = 0 if needed is None else needed.offset
            if needed is not None:
                self._begins.mark_known(shard)
                self.marks.resume(stream, shard, needed)

    def received(self, topic: str, shard: int, *, at_end: bool, finished: bool, now_s: float) -> None:
        """Records whether the pipeline has processed a shard to its end, and whether the shard is finished."""
        if topic not in self._names:
            return
        stream = self._names[topic]
        if finished or at_end:
            self._begins.mark_known(shard)
        if finished:
            self.marks.finished(stream, shard)
        elif at_end:
            self.marks.at_end(stream, shard, now_s)
        else:
            self.marks.behind(stream, shard)

    def pass_over(self, topic: str, shard: int, offsets: range) -> bool:
        """Records that no restart needs these offsets, which have no rows. Returns whether that changes anything."""
        return topic in self._names and self.marks.pass_over(self._names[topic], shard, offsets)

    def input_ended(self, topic: str, shard: int) -> None:
        """Records that the run ends, and that the shard's owner has confirmed that there are no more rows."""
        if topic in self._names:
            self.marks.input_ended(self._names[topic], shard)

    def add(self, topic: str, table: pa.Table, rows: RowGroup) -> list[tuple[int, str]]:
        """Adds rows, given also as a table. Returns the index and reason for each row that no window accepts."""
        if topic not in self._names:
            return []
        self.marks.mark_received(self._names[topic], dict(zip(rows.shards, rows.offsets, strict=True)))
        begun = [self._begun[shard] for shard in rows.shards]
        if any(map(lt, rows.offsets, begun)):
            table = table.filter(pa.array(map(ge, rows.offsets, begun), pa.bool_()).take(table[INDEX]))
        if self.step.session is not None and not all(rows.is_new):  # The state has the rows that are not new.
            table = table.filter(pa.array(rows.is_new, pa.bool_()).take(table[INDEX]))
        if not len(table):
            return []
        times, around_us = table[TIME], self.marks.inputs[self._names[topic]].around_us
        if self._begins.needs_rows(topic, rows.shards, self.marks.closed_us):
            untimed = self.windows.without_time(self._names[topic], table)
            if len(timed := table if untimed is None else table.filter(pc.invert(untimed))):
                self._begin(timed, rows.shards, around_us)
        if (end := self._begins.ends[topic]) != NEVER:
            first = pa.scalar(self.marks.size.needed_from(end) - around_us, pa.timestamp("us"))
            if pc.less(pc.min(times), first).as_py():
                table = table.filter(pc.greater_equal(times, first))
        return self._add(topic, table, rows)

    def _begin(self, table: pa.Table, shards: Sequence[int], around_us: int) -> None:
        first: dict[int, int] = {}
        for index, time in zip(table[INDEX].to_pylist(), table[TIME].cast(pa.int64()).to_pylist(), strict=True):
            first[shards[index]] = min(time, first.get(shards[index], time))
        last = self._begins.begin({shard: self.marks.size.last_end(time + around_us) for shard, time in first.items()})
        if last is not None:
            self.marks.close(last)

    def _add(self, topic: str, table: pa.Table, rows: RowGroup) -> list[tuple[int, str]]:
        published = [time or 0 for time in rows.publish_times_us]
        dead: list[tuple[int, str]] = []
        for part in self._parts(topic, table, rows.shards):
            dead += self.windows.add(self._names[topic], part, rows.shards, rows.offsets, published)
        return dead

    def load(self, topic: str, columns: TopicColumns) -> None:
        """Sets the columns of a table's history, and loads the versions that an earlier run stored."""
        if topic not in self._names:
            return
        history = self.windows.versions(self._names[topic])
        empty, _ = to_rows(columns, [])
        is_first = not history.has_columns
        self.windows.use(history.stream, empty.append_column(KEY, pa.array([], pa.string())), columns)
        has_run = closed_end(self._state, self.step.name) is not None
        if is_first and not (has_run and self._state.rows(self._versions(topic))):
            self._begin_history(topic, columns)
        stored = iter(self._state.rows(self._versions(topic)).items() if is_first else ())
        while some := list(islice(stored, LOADED_ROWS)):
            table, _ = to_rows(
                columns, [InputRow(row.value, event_time_us=row.event_time_us) for _, row in some], stored=True
            )
            kept = [some[index] for index in table[INDEX].to_pylist()]
            keys = [id.partition(" ")[2] for id, _ in kept]
            after = [json.loads(row.properties or "0") for _, row in kept]
            table = table.append_column(KEY, pa.array(keys, pa.string()))
            history.load(table.append_column(AFTER, pa.array(after, pa.int64())))

    def _begin_history(self, topic: str, columns: TopicColumns) -> None:
        """Seeds the history with each key's newest row.

        This is needed if the pipeline read the table before this step was added, because those rows are not read again.
        """
        newest = iter(self._state.rows(f"table/{topic}").items())
        while some := list(islice(newest, LOADED_ROWS)):
            table, _ = to_rows(
                columns, [InputRow(row.value, event_time_us=row.event_time_us) for _, row in some], stored=True
            )
            times = table[TIME].cast(pa.int64()).to_pylist()
            for index, time in zip(table[INDEX].to_pylist(), times, strict=True):
                key, row = some[index]
                version = row._replace(event_time_us=time, properties=json.dumps(self.marks.closed_us))
                self._state.put(self._versions(topic), f"{time} {key}", version)

    def change(self, topic: str, versions: pa.Table, rows: Sequence[InputRow]) -> list[tuple[int, str]]:
        """Adds new versions of a table's rows. Returns the index and reason for each version that cannot be used."""
        if topic not in self._names:
            return []
        self.marks.mark_received(self._names[topic], {row.shard: row.offset for row in rows})
        if not len(versions):
            return []
        dead = self._add(topic, versions, RowGroup.of(rows))
        self._keep_versions(topic, rows)
        return dead

    def _keep_versions(self, topic: str, rows: Sequence[InputRow] = ()) -> None:
        """Keeps in the state the versions that a window may still need, because the topic may delete them."""
        new, forgotten = self.windows.versions(self._names[topic]).take_changes()
        for index, (key, time), after in new:
            row = StateRow(rows[index].payload, event_time_us=time, properties=json.dumps(after))
            self._state.put(self._versions(topic), f"{time} {key}", row)
        for key, time in forgotten:
            self._state.put(self._versions(topic), f"{time} {key}", None)

    def _versions(self, topic: str) -> str:
        return f"{VERSIONS}{self.step.name}/{topic}"

    def _parts(self, topic: str, table: pa.Table, shards: Sequence[int]) -> Iterator[pa.Table]:
        """Splits the rows so that parent shards are added before a child, which starts with their watermarks."""
        start = 0
        if {*shards} - self._started:
            for at, index in enumerate(table[INDEX].to_pylist()):
                shard = shards[index]
                if shard in self._started:
                    continue
                self._started.add(shard)
                if parents := self._parents[topic].keys() & set(self._parents[topic][shard]):
                    yield table.slice(start, at - start)
                    start = at
                    for parent in parents:
                        self.marks.finished(self._names[topic], parent)
        yield table.slice(start)

    def close(self, now_s: float) -> list[StepResult] | None:
        """Returns the results of the next windows that can close, or None if none can. Raises StepFailed."""
        closed = self.windows.close(now_s)
        if closed is None:
            return None
        for table in self.step.histories:
            self._keep_versions(table.topic)
        try:
            rows = self.forms.with_integers(rows_of(closed.results, closed.types), closed.types)
            return results_of(self.step, rows, closed.starts_us, self._results)
        except (ArithmeticError, TypeError, ValueError) as error:
            raise StepFailed(f"{error}: step=`{self.step.name}`") from None

    def needed(self, topic: str) -> Mapping[int, NeededRow]:
        """Returns the row from which each shard of the topic must be read again after a restart."""
        return self.marks.needed(self._names[topic]) if topic in self._names else {}

    def is_done(self, topic: str, shard: int) -> bool:
        """Returns whether no later run needs the shard, even if its last rows fit no window or predate this step."""
        return self.marks.is_done(self._names[topic], shard)

    def save(self) -> None:
        """Writes to the state what the next run needs to reopen the windows."""
        self._begins.finish_if_known(self._parents)
        needed = {
            shard: row
            for topic, stream in self._names.items()
            for shard, row in self.needed(topic).items()
            if row.watermark != NEVER or self.marks.holds_rows(stream, shard)
        }
        put_windows(self._state, self.step.name, self.marks.closed_us, self._begins.encode(), needed)
