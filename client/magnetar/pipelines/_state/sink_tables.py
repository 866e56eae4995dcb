"""Notices that the table of a sink has lost its results.

1. A missing table is *lost* if it has stored results since it was last filled anew.
2. A lost table with a key is never created by an ordinary write. The instance ends instead, and the survey of the next
   one plans the rebuild of the queries that write to the table.
3. The commit that completes the rebuild records the last result number from before it. Until the table has stored a
   later result, it may be missing, so neither a crash nor a rebuild without results causes another rebuild.

Any other loss is only reported. Appended rows are often removed on purpose, and so are all rows of a table with a key.
"""

import asyncio
import json
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from magnetar.pipelines._model.functions import NeedsRebuild
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.outbox import PLACEHOLDER, confirm, last_number
from magnetar.pipelines._state.step_records import stored_definitions
from magnetar.pipelines._state.store import FILLED_AFTER, RESULTS, RUNNING, STAGED, PipelineState, names_in
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.contents import Contents


class SinkTables(NamedTuple):
    """The sinks whose tables are known to have no rows, and those of them that are lost."""

    without_rows: Collection[str] = ()
    lost: Collection[str] = ()


async def look_at_tables(pipeline: Pipeline, state: PipelineState, rebuild: Collection[str]) -> SinkTables:
    """Looks at the tables that a rebuild may fill. One that cannot be read raises only if `rebuild` needs it."""
    without_rows, lost = set[str](), set[str]()
    requested = {step.target for step in pipeline.steps if step.name in rebuild}
    for name, sink in pipeline.sinks.items():
        is_needed, find = needs_table(pipeline, name), getattr(sink, "_contents", None)
        if not last_number(state, name) or not ((is_needed and find) or name in requested):
            continue
        writer = f"{pipeline.name}.{names_in(state, pipeline.name)[0]}"
        try:
            contents = await asyncio.to_thread(find, writer) if find else None
            stored = 0 if contents in (Contents.ROWS, Contents.EMPTY) else await asyncio.to_thread(sink.last, writer)
            contents = contents or (Contents.ROWS if stored else Contents.EMPTY)
            if contents is not Contents.ROWS:
                without_rows.add(name)
            is_missing = is_needed and contents is Contents.MISSING
            if is_missing and max(_confirmed(state, name), stored) > _filled_after(state, name):
                lost.add(name)
        except Conflict, SinkRejected, SinkUnavailable:
            if name in requested:
                raise
    return SinkTables(without_rows, lost)


def needs_table(pipeline: Pipeline, sink: str) -> bool:
    """Returns whether a query writes results with keys to a sink."""
    steps = [step for step in pipeline.queries if step.target == sink]
    return any(step.is_changing or pipeline.sinks[sink].key is not None for step in steps)


def note_filled_anew(state: PipelineState, sink: str) -> None:
    """Records that a sink's table needs none of the results so far."""
    if (number := last_number(state, sink)) != _filled_after(state, sink):
        state.put(FILLED_AFTER, sink, StateRow(b"%d" % number))


def drop_pending(state: PipelineState, sink: str) -> None:
    """Deletes the pending results of a sink. A table that was waiting for its first results is not lost afterwards."""
    if _confirmed(state, sink) <= _filled_after(state, sink):
        note_filled_anew(state, sink)
    confirm(state, sink, [*map(int, state.rows(RESULTS + sink))])


def _filled_after(state: PipelineState, sink: str) -> int:
    row = state.rows(FILLED_AFTER).get(sink)
    return 0 if row is None else int(row.value)


def _confirmed(state: PipelineState, sink: str) -> int:
    return min(map(int, state.rows(RESULTS + sink)), default=last_number(state, sink) + 1) - 1


class TableWatch:
    """Interprets what the writer of one sink finds in its table. Only `expect` reads the state.

    Attributes:
        must_exist: Whether the table is lost if the next write finds it missing, and a rebuild can fill it.
    """

    def __init__(self, pipeline: Pipeline, sink: str, state: PipelineState, report: Callable[[str], None]) -> None:
        self._pipeline, self._sink, self._state, self._report = pipeline, sink, state, report
        self._steps = [step for step in pipeline.steps if step.target == sink]
        self._running = [step for step in self._steps if isinstance(step, SqlStep) and step.is_changing]
        self.must_exist = self._has_published_rows = self._was_empty = False
        self._ends_with_row = not self._running
        """Whether the last written result was a row. At first that is assumed, unless the state knows the rows."""
        self._stored = self._filled_after = self._reported = 0

    def expect(self, stored: int) -> None:
        """Prepares for a look at the table, which has stored the results up to this number."""
        state, sink = self._state, self._sink
        self._filled_after = _filled_after(state, sink)
        self._stored = stored
        self.must_exist = self._stored > self._filled_after and needs_table(self._pipeline, sink)
        names = [name for name, text in stored_definitions(state).items() if json.loads(text)["target"] == sink]
        published = sum(len(state.rows(f"{RUNNING}{name}/published")) for name in names)
        self._has_published_rows = published > len(state.rows(RESULTS + sink)) + len(state.rows(STAGED + sink))

    def written(self, results: Sequence[StateRow]) -> None:
        """Records a successful write."""
        last = next((one for one in reversed(results) if one != PLACEHOLDER), None)
        self._ends_with_row = self._ends_with_row if last is None else bool(last.value)
        self._has_published_rows = self._has_published_rows and self._ends_with_row

    def found(self, contents: Contents) -> None:
        """Reports a table that lacks its results. Raises NeedsRebuild if it is lost."""
        if contents is Contents.ROWS or self._stored <= self._filled_after:
            self._was_empty = False
            return
        if contents is Contents.MISSING and self.must_exist:
            raise NeedsRebuild(f"{self._sink} was dropped after result {self._stored}: restart the pipeline")
        if contents is Contents.MISSING:
            self.report_gap(0, self._stored)
        elif (self._ends_with_row or self._has_published_rows) and self._reported != self._stored:
            self._reported = self._stored
            if self._was_empty:  # A trigger or another program may keep the table empty.
                return
            self._was_empty = True
            self._report(
                f"{self._sink} is empty, although it has received results: unless deletions have removed them, the "
                f"table was emptied or replaced, and lacks its earlier rows; {self._remedy}"
            )

    def report_gap(self, has: int, known: int) -> None:
        """Reports that the table's result number is lower than it was."""
        if has < known and self._filled_after < known != self._reported:
            self._reported = known
            self._report(
                f"{self._sink} has no results {has + 1} to {known}: "
                f"they were dropped, or the table was emptied, restored or replaced; {self._remedy}"
            )

    @property
    def _remedy(self) -> str:
        has_keys = all(isinstance(step, SqlStep) and not step.every_us for step in self._steps)
        emptying = "" if has_keys and needs_table(self._pipeline, self._sink) else "empty the table and "
        options = " ".join(f"--rebuild {step.name}" for step in self._steps)
        return f"to write them again, {emptying}run the pipeline with {options}"
