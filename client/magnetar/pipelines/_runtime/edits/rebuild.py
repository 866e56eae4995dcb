"""Runs edited queries on the stored input, in a temporary state.

Nothing is committed or published meanwhile. If a query fails or the process ends, the pipeline is as it was before.

1. Copy the tables, and bring the copies up to date.
2. Run the former queries of the keyed targets, to find the keys that they have published.
3. Run the new queries. A query that reads the results of another one as a table runs after it.
   A query with windows computes those that the pipeline has closed, whose state then stays as it is.
4. Call the functions.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from copy import copy
from itertools import count, islice

from magnetar.client import Client, InvalidArgument
from magnetar.pipelines._model.functions import FunctionState, InputRow, StepFailed, StepResult, call
from magnetar.pipelines._model.json_values import object_of, to_json
from magnetar.pipelines._model.steps import EachStep, SqlStep
from magnetar.pipelines._runtime.debezium_rows import DebeziumRows
from magnetar.pipelines._runtime.edits.changes import changed_part, code_digests, record_of, uses_digests
from magnetar.pipelines._runtime.edits.former_queries import former_steps, without_conditions
from magnetar.pipelines._runtime.edits.function_digests import is_same_use
from magnetar.pipelines._runtime.edits.refills import closed_until
from magnetar.pipelines._runtime.edits.stored_input import StoredInput
from magnetar.pipelines._runtime.edits.survey import Survey
from magnetar.pipelines._runtime.mirrored_rows import MirroredRows
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._runtime.samples import registered_columns
from magnetar.pipelines._runtime.sources import GROUP_ROWS_MAX
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.former_results import add_former_key, stage, staged_results
from magnetar.pipelines._state.outbox import is_sink, last_number
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.step_records import StepRecord, step_records
from magnetar.pipelines._state.store import (
    COLUMNS,
    DELETED,
    FORMER,
    LAST_RESET,
    PIPELINE,
    RESULT_KEYS,
    STAGED,
    TABLE_KEYS,
    TABLES,
    PipelineState,
)
from magnetar.pipelines.pipeline import Pipeline
from magnetar.pipelines.sinks import key_columns

PROGRESS_S = 10.0
"""The interval between reports about a long rebuild."""

NEWEST = f"{FORMER}newest/"
"""The prefix of the spaces, in the temporary state, that have the number of each key's newest result."""

Receiver = Callable[[str, Sequence[StepResult]], None]
"""Receives a target and some of its results."""


class Interrupted(Exception):
    """The run was stopped during a rebuild."""


class Rebuild:
    """One attempt to compute the queries of a plan.

    Attributes:
        built: The temporary state. It has the state of the new queries, their staged results, and the former keys.
        targets: The targets that receive the results. The results of other queries would repeat appended results.
    """

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        state: PipelineState,
        survey: Survey,
        options: RunOptions,
        waiting: OutageMonitor,
    ) -> None:
        self._client, self._pipeline, self._state, self._plan = client, pipeline, state, survey.plan
        self._options, self._waiting, self._input = options, waiting, StoredInput(client, state, waiting)
        self.built = _temporary(survey.columns, (COLUMNS, TABLE_KEYS))
        written = [*(step.target for step in self._plan.computed), *(step.target for step in self._plan.functions)]
        new = {target for target in written if target and not last_number(state, target)}
        self.targets = new.union(self._plan.keyed, self._plan.refilled)
        self._numbers, self._rows, self._reported_at = count(), 0, time.monotonic()
        self._late = 0
        self._loaded: set[str] = set()

    @property
    def result_count(self) -> int:
        return sum(len(self.built.rows(STAGED + target)) for target in self.targets)

    async def compute(self, results: ResultColumns, formers: Iterable[StepRecord]) -> None:
        """Raises StepFailed, InvalidArgument or Interrupted. `results` checks the results against their targets."""
        for topic in self._plan.tables:
            await self._load(topic)
        for record in formers:
            await self._find_keys(record)
        waiting = list(self._plan.computed)
        records = step_records(self._state)
        for step in (one for one in waiting if one.name in self._state.rows(RESULT_KEYS)):
            if step.name not in records or changed_part(records[step.name], record_of(self._pipeline, step)):
                self._state.put(RESULT_KEYS, step.name, None)
        while waiting:
            later = {step.target for step in waiting}
            ready = [step for step in waiting if later.isdisjoint(one.topic for one in step.tables)]
            waiting = [step for step in waiting if step not in ready]
            for topic in dict.fromkeys(one.topic for step in ready for one in step.tables):
                await self._load(topic)
            self._report_skipped(await self._run(ready, self.built, results, self._stage))
        for function in self._plan.functions:
            self._report_skipped(await self._call(function, results))
        if self._late:
            self._options.report(
                f"the rebuilt windows lack {self._late:,} stored rows that are late in the order of their shards: to "
                "include them, rebuild the step again with a larger late="
            )

    def _report_skipped(self, count: int) -> None:
        if count:
            self._options.report(
                f"the rebuild has skipped {count:,} stored rows that do not fit their columns or make a step fail, "
                "without publishing them as dead letters"
            )

    async def _call(self, step: EachStep, results: ResultColumns) -> int:
        """Calls a function without state for the processed rows. Returns the number of rows that it has skipped."""
        with self._waiting.on(f"the schema of {step.topic} is fetched"):
            shape = (await registered_columns(self._client, step.topic)).shape
        mirrored, skipped = MirroredRows(self._pipeline, self._state, results), 0
        mirrored.use_schema(step.topic, shape)
        [step] = DebeziumRows(self._pipeline, self._state, results).guarded([step])

        def handle(rows: Sequence[InputRow]) -> None:
            nonlocal skipped
            for row in rows:
                try:
                    found, _ = call(step, row, FunctionState({}), results, shape)
                except StepFailed:
                    if step.errors == "stop":
                        raise
                    skipped += 1
                else:
                    mirrored.note_results(step, row, found)
                    self._stage(step.target or "", found)

        await self._feed(self._input.processed(step.topic), handle)
        return skipped

    def _remaining(self, topic: str, rows: Sequence[InputRow]) -> Sequence[InputRow]:
        replaced = self._options.replaced.get(topic)
        return rows if replaced is None else replaced.remaining(rows)

    async def _load(self, topic: str) -> None:
        """Fills a table with its current rows. A query that has already been rebuilt provides them as its results."""
        if topic in self._loaded:
            return
        self._loaded.add(topic)
        writers = [step for step in self._pipeline.steps if step.target == topic]
        is_replaced = topic in self._plan.keyed and all(step in self._plan.computed for step in writers)
        if not is_replaced and topic not in self._plan.tables:
            await asyncio.to_thread(_copy, self._state, self.built, (TABLES + topic, DELETED + topic))
        queries = await self._queries(self._pipeline.queries, self.built, ResultColumns(self.built, {}))
        if not is_replaced:
            read = self._input.whole if topic in self._plan.tables else self._input.unread
            await self._feed(
                read(topic, is_table=True), lambda rows: queries.load_table(topic, self._remaining(topic, rows))
            )
        await self._feed(self._staged_rows(topic), lambda rows: queries.load_table(topic, rows))

    async def _staged_rows(self, topic: str) -> AsyncGenerator[Sequence[InputRow]]:
        rows = (
            InputRow(one.payload, one.key.decode() if isinstance(one.key, bytes) else one.key, topic=topic)
            for _, one in staged_results(self.built, topic)
        )
        while some := list(islice(rows, GROUP_ROWS_MAX)):
            yield some

    async def _find_keys(self, record: StepRecord) -> None:
        """Collects the keys that a former query has published."""
        current = code_digests(self._pipeline)
        changed = [name for name, code in record.functions.items() if current.get(name) not in ("", code)]
        uses = uses_digests(self._pipeline)
        changed += [name for name, one in record.uses.items() if name not in uses or not is_same_use(one, uses[name])]

        def collect(target: str, results: Sequence[StepResult]) -> None:
            for result in results:
                if result.payload and (key := _key_of(target, record.key, result)) is not None:
                    add_former_key(self.built, target, key)

        # A copy that took a table for events has kept rows whose matching versions compaction may have removed since.
        is_stale = not (record.meaning or record.deletes_unmatched) and {*record.streams} & {*self._plan.tables}
        for step in former_steps(without_conditions(record) if is_stale else record, changed):
            tables = [TABLES + one.topic for one in step.tables]
            state = await asyncio.to_thread(_temporary, self._state, (COLUMNS, *tables))
            with suppress(InvalidArgument, StepFailed):
                await self._run([step], state, ResultColumns(state, {}), collect, is_former=True)
                return
        self._options.report(
            f"a former query for {record.target} can no longer run, so its results stay unless the new query replaces "
            "them: delete them yourself, or write to a new target"
        )

    async def _run(
        self,
        steps: Sequence[SqlStep],
        state: PipelineState,
        results: ResultColumns,
        receive: Receiver,
        *,
        is_former: bool = False,
    ) -> int:
        """Runs queries on their tables and streams. Returns the number of rows that became dead letters."""
        queries, skipped = await self._queries(steps, state, results, is_former=is_former), 0

        def begin() -> None:
            for target, some in queries.begin_steps():
                receive(target, some)
                self._progress(len(some))

        def handle(topic: str, rows: Sequence[InputRow]) -> None:
            nonlocal skipped
            found = queries.handle(topic, rows if is_former else self._remaining(topic, rows))
            skipped += len(found.dead) - found.late
            self._late += found.late
            for target, some in found.results:
                receive(target, some)
            close_windows()

        def close_windows() -> None:
            while queries.windows and (closed := queries.close_windows(0.0)):
                for target, some in closed:
                    receive(target, some)

        await self._limit_windows(queries)
        await asyncio.to_thread(begin)
        # Before a reset to the beginning, a former query may have read further than the pipeline has read since.
        was_reset = is_former and self._state.rows(PIPELINE).get(LAST_RESET) == StateRow(b"earliest")
        read = self._input.whole if self._plan.is_after_reset or was_reset else self._input.processed
        for topic in dict.fromkeys(one.topic for step in steps for one in step.streams):
            await self._feed(read(topic), lambda rows, topic=topic: handle(topic, rows))  # type: ignore[misc]
        for step in queries.windows:
            step.windows.close_all()
        await asyncio.to_thread(close_windows)
        return skipped

    async def _limit_windows(self, queries: Queries) -> None:
        """Tells the steps with windows which shards there are, and which windows the pipeline has closed."""
        for step in queries.windows:
            step.wait_for_steps(self._pipeline._own_topics)
            step.windows.limit_us = closed_until(self._state, step.step)
            for topic in step.topics:
                with self._waiting.on(f"{topic} can be read"):
                    shards = (await self._client.admin.topics.describe(topic)).shards
                step.layout(topic, {one.shard: one.parents for one in shards})

    async def _queries(
        self, steps: Sequence[SqlStep], state: PipelineState, results: ResultColumns, *, is_former: bool = False
    ) -> Queries:
        part = copy(self._pipeline)
        part.steps, part.sinks = [*steps], {} if is_former else part.sinks
        queries = await asyncio.to_thread(Queries, part, state, results, self._options.memory)
        for topic in queries.columns():
            with self._waiting.on(f"the schema of {topic} is fetched"):
                registered = await registered_columns(self._client, topic)
            with suppress(*([StepFailed] if is_former else [])):  # The stored rows may have columns that were dropped.
                await asyncio.to_thread(queries.add_columns, topic, registered)
        return queries

    async def _feed(
        self, groups: AsyncGenerator[Sequence[InputRow]], use: Callable[[Sequence[InputRow]], None]
    ) -> None:
        async with aclosing(groups):
            async for rows in groups:
                await asyncio.to_thread(use, rows)
                self._progress(len(rows))

    def _progress(self, rows: int) -> None:
        if self._options.stopping:
            raise Interrupted
        self._rows += rows
        if time.monotonic() - self._reported_at >= PROGRESS_S:
            self._reported_at = time.monotonic()
            self._options.report(f"the rebuild has read {self._rows:,} rows")

    def _stage(self, target: str, results: Sequence[StepResult]) -> None:
        """Keeps the results for a target. Of keyed results, only the last one of each key is kept."""
        sink = self._pipeline.sinks.get(target)
        columns = () if sink is None else key_columns(sink.key)
        writers = [step for step in self._plan.computed if step.target == target]
        is_changing = target not in self._plan.refilled and bool(writers) and all(one.is_changing for one in writers)
        for result in results if target in self.targets else ():
            number = next(self._numbers)
            if target in self._plan.keyed and (key := _key_of(target, columns, result)) is not None:
                if (former := self.built.rows(NEWEST + target).get(key)) is not None:
                    stage(self.built, target, int(former.value), None)
                self.built.put(NEWEST + target, key, StateRow(b"%d" % number))
            if result.payload or not is_changing:  # The sweep deletes the keys of a changing query.
                stage(self.built, target, number, result)

    def current_keys(self, target: str) -> Iterator[str]:
        """Yields the keys for which a keyed target gets a staged result or a staged deletion."""
        return self.built.keys(NEWEST + target)


def _key_of(target: str, columns: Sequence[str], result: StepResult) -> str | None:
    """Returns the key of a result as its deletion would have it, or None if it has no key."""
    key = result.key.decode(errors="replace") if isinstance(result.key, bytes) else result.key
    if not is_sink(target):
        return key
    values = object_of(result.payload or str(key).encode())
    found = {name: values.get(name) for name in columns}
    return None if None in found.values() else to_json(found).decode()


def _temporary(source: PipelineState, spaces: Iterable[str]) -> PipelineState:
    state = PipelineState(is_temporary=True)
    _copy(source, state, spaces)
    return state


def _copy(source: PipelineState, target: PipelineState, spaces: Iterable[str]) -> None:
    for space in spaces:
        for key, row in source.rows(space).items():
            target.put(space, key, row)
