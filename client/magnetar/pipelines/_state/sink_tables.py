"""Notices that the table of a sink has lost its results.

1. A table with a key is *lost* if it is missing, or empty although its results leave a row, and if it has stored
   results since it was last filled anew.
2. A lost table never gets an ordinary write. The instance ends instead, and the survey of the next one plans the
   rebuild of the queries that write to the table.
3. The commit that completes the rebuild records the last result number from before it. Until the table has stored a
   later result, it may be missing, so neither a crash nor a rebuild without results causes another rebuild.
4. A table with a key that was restored to an older version stops the run. It may have keys that the state has
   forgotten, and rows of other programs, so only the operator can empty it.

Appended rows are often removed on purpose, so their loss is at most reported.
"""

import asyncio
import json
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines._model.functions import NeedsRebuild
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.counters import DEAD_LETTERS, counted
from magnetar.pipelines._state.outbox import PLACEHOLDER, confirm, last_number
from magnetar.pipelines._state.step_records import stored_definitions
from magnetar.pipelines._state.store import (
    FILLED_AFTER,
    RESULTS,
    RUNNING,
    STAGED,
    PipelineState,
    names_in,
    repeats_rows,
)
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import Conflict, SinkRejected, SinkUnavailable
from magnetar.pipelines.sinks.contents import Contents

DROPPED_TO, ENDS_WITH_ROW = " dropped-to", " ends-with-row"
"""Follow a sink's name in the keys of the last result that `--drop` has deleted, and of the kind of its last result."""


class SinkTables(NamedTuple):
    """The sinks whose tables are known to have no rows, and those of them that are lost."""

    without_rows: Collection[str] = ()
    lost: Collection[str] = ()


async def look_at_tables(
    pipeline: Pipeline, state: PipelineState, rebuild: Collection[str], accepted: Collection[str] = ()
) -> SinkTables:
    """Looks at the tables that a rebuild or a reset may fill. One that cannot be read raises only if it is needed.

    Args:
        accepted: The steps that `--no-rebuild` names.

    Raises:
        InvalidArgument: A reset would append results to a table that has them.
    """
    without_rows, lost = set[str](), set[str]()
    requested = {step.target for step in pipeline.steps if step.name in rebuild}
    for name, sink in pipeline.sinks.items():
        is_keyed, find = needs_table(pipeline, name), getattr(sink, "_contents", None)
        options = no_rebuild_options(
            step for step in pipeline.steps if step.target == name and step.name not in accepted
        )
        must_be_empty = repeats_rows(state) and not is_keyed and bool(options)
        if not last_number(state, name) or not (is_keyed or must_be_empty or name in requested):
            continue
        writer = f"{pipeline.name}.{names_in(state, pipeline.name)[0]}"
        try:
            contents = await asyncio.to_thread(find, writer) if find else None
            stored = 0 if contents is Contents.ROWS else await asyncio.to_thread(sink.last, writer)
        except Conflict, SinkRejected, SinkUnavailable:
            if name in requested or must_be_empty:
                raise
            continue
        contents = contents or (Contents.ROWS if stored else Contents.MISSING)
        if must_be_empty and contents is Contents.ROWS:
            raise InvalidArgument(
                f"after the reset, {name} would have its rows twice: empty the table, or append to it with {options}"
            )
        if contents is not Contents.ROWS:
            without_rows.add(name)
            is_gone = contents is Contents.MISSING or _has_gap(state, name, stored) or _has_rows(state, name, stored)
            if is_keyed and is_gone and max(_confirmed(state, name), stored) > _number(state, name):
                lost.add(name)
    return SinkTables(without_rows, lost)


def needs_table(pipeline: Pipeline, sink: str) -> bool:
    """Returns whether the results for a sink have keys."""
    is_changing = any(step.is_changing for step in pipeline.queries if step.target == sink)
    return is_changing or pipeline.sinks[sink].key is not None


def note_filled_anew(state: PipelineState, sink: str) -> None:
    """Records that a sink's table needs none of the results so far."""
    _put_number(state, sink, last_number(state, sink))


def drop_pending(state: PipelineState, sink: str) -> None:
    """Deletes the pending results of a sink. A table that was waiting for its first results is not lost afterwards."""
    if _confirmed(state, sink) <= _number(state, sink):
        note_filled_anew(state, sink)
    _put_number(state, sink + DROPPED_TO, last_number(state, sink))
    confirm(state, sink, [*map(int, state.rows(RESULTS + sink))])


def _number(state: PipelineState, key: str) -> int:
    return int(state.get_json(FILLED_AFTER, key, 0))


def _put_number(state: PipelineState, key: str, number: int) -> None:
    if number != _number(state, key):
        state.put(FILLED_AFTER, key, StateRow(b"%d" % number))


def _confirmed(state: PipelineState, sink: str) -> int:
    return min(map(int, state.rows(RESULTS + sink)), default=last_number(state, sink) + 1) - 1


def _has_gap(state: PipelineState, sink: str, stored: int) -> bool:
    """Returns whether a table with this result number lacks results that it once had."""
    return _confirmed(state, sink) > max(stored, _number(state, sink), _number(state, sink + DROPPED_TO))


def _ends_with_row(state: PipelineState, sink: str, stored: int) -> bool:
    """Returns whether the last of the results up to this number is known to be a row, and not a deletion."""
    pending = state.rows(RESULTS + sink)
    while (row := pending.get(str(stored))) == PLACEHOLDER:
        stored -= 1
    return bool(_number(state, sink + ENDS_WITH_ROW) if row is None else row.value)


def _has_rows(state: PipelineState, sink: str, stored: int) -> bool:
    """Returns whether the results up to this number are known to leave a row in a table with a key."""
    names = [name for name, text in stored_definitions(state).items() if json.loads(text)["target"] == sink]
    published = sum(len(state.rows(f"{RUNNING}{name}/published")) for name in names)
    absent = len(state.rows(RESULTS + sink)) + len(state.rows(STAGED + sink)) + counted(state, DEAD_LETTERS)
    return published > absent or _ends_with_row(state, sink, stored)


def no_rebuild_options(steps: Iterable[EachStep | SqlStep]) -> str:
    return " ".join(f"--no-rebuild {step.name}" for step in steps)


class TableWatch:
    """Interprets what the writer of one sink finds in its table. Only `expect` and `stored` use the state.

    Args:
        accepted: The steps that `--no-rebuild` names. If all steps of the sink do, its table may lack rows.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        sink: str,
        state: PipelineState,
        report: Callable[[str], None],
        accepted: Collection[str] = (),
    ) -> None:
        self._pipeline, self._sink, self._state, self._report = pipeline, sink, state, report
        self._steps = [step for step in pipeline.steps if step.target == sink]
        self._is_accepted = all(step.name in accepted for step in self._steps)
        self._is_keyed = needs_table(pipeline, sink)
        self._has_rows = False
        self._stored = self._filled_after = self._dropped_to = self._reported = 0

    def expect(self, stored: int) -> None:
        """Prepares for a look at the table, which has stored the results up to this number."""
        self._stored, self._filled_after = stored, _number(self._state, self._sink)
        self._dropped_to = _number(self._state, self._sink + DROPPED_TO)
        self._has_rows = self._is_keyed and not self._is_accepted and _has_rows(self._state, self._sink, stored)

    def written(self, results: Sequence[StateRow]) -> None:
        """Records a successful write, after which the next one may follow without a call of `expect`."""
        self._has_rows = self._has_rows and all(one.value for one in results)

    def stored(self, number: int) -> None:
        """Records that the table has the results up to this number. Call it before they leave the outbox."""
        if self._is_keyed:
            _put_number(self._state, self._sink + ENDS_WITH_ROW, _ends_with_row(self._state, self._sink, number))

    def is_lost(self, contents: Contents) -> bool:
        is_gone = contents is Contents.MISSING or (contents is Contents.EMPTY and self._has_rows)
        return is_gone and self._is_keyed and self._stored > self._filled_after

    def found(self, contents: Contents) -> None:
        """Raises NeedsRebuild if the table is lost, and reports a missing table without a key."""
        if self.is_lost(contents):
            if contents is Contents.MISSING:
                raise NeedsRebuild(f"{self._sink} was dropped after result {self._stored}: restart the pipeline")
            options = no_rebuild_options(self._steps)
            raise NeedsRebuild(f"{self._sink} is empty again: restart the pipeline, or allow that with {options}")
        if contents is Contents.MISSING:
            self.check_gap(0, self._stored, contents)

    def check_gap(self, has: int, known: int, contents: Contents) -> None:
        """Handles a result number that is lower than it was. Raises NeedsRebuild or SinkRejected if there is a key."""
        if has >= known or known <= self._filled_after or known == self._reported:
            return
        problem = f"{self._sink} has no results {has + 1} to {known}"
        if self._is_keyed and not self._is_accepted and known > self._dropped_to:
            if contents is not Contents.ROWS:
                raise NeedsRebuild(f"{problem}: restart the pipeline")
            raise SinkRejected(
                f"{problem}, because it was restored or replaced: empty the table, which the next start then rebuilds, "
                f"or keep its outdated rows with {no_rebuild_options(self._steps)}"
            )
        self._reported, options = known, " ".join(f"--rebuild {step.name}" for step in self._steps)
        self._report(
            f"{problem}: they were dropped, or the table was emptied, restored or replaced; to write them again, empty "
            f"the table and run the pipeline with {options}"
        )
