"""Makes each step wait for the steps that feed it.

A topic is *settled* when the pipeline has processed all rows that were confirmed before a certain moment, and all
results that earlier steps compute for it from such rows. Open windows are not waited for, because only later rows may
close them.

1. A join gets its stream rows only after its tables were settled.
2. If earlier steps compute such a table from streams, the stream rows cannot wait in memory. All streams share a
   consumer, and the rows may feed the table themselves. The other steps therefore process them at once, and the same
   commit records that the join still needs them (see `_state/deferred_rows.py`). It later reads them from their topic.
3. An earlier step mixes the rows of all its shards, so its results do not show whether a window is complete. Windows
   behind a step close up to a *barrier*, once every shard upstream has passed it and the results have been read.

A step reads only the results of earlier steps, so the recursion ends.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple, Protocol

from magnetar.client import Message
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._runtime.chains.upstream import deferred_joins, upstream
from magnetar.pipelines._runtime.edits.stored_input import StoredInput
from magnetar.pipelines._runtime.end_offsets import TopicShard
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.rows import by_batch
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._runtime.sources import PipelineSources
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._state.deferred_rows import deferred_offsets, steps_with_deferred_rows
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline

if TYPE_CHECKING:
    from magnetar.pipelines._sql.window_steps import WindowStep


class Worker(Protocol):
    """Runs the steps. Each method commits and publishes their results."""

    async def read_more(self, topic: str) -> None:
        """Processes the next messages of a topic and of others, if some arrive soon."""

    async def pass_gaps(self) -> None:
        """Moves the positions and the subscriptions' floors past the offsets that have no rows."""

    async def run_deferred(
        self, step: SqlStep, topic: str, rows: Sequence[InputRow], ends: Mapping[int, int]
    ) -> None: ...

    async def close_windows(self) -> None: ...


class Barrier(NamedTuple):
    """What the windows of a step wait for.

    Attributes:
        limit_us: The time up to which they are due.
        ends: The end offsets that the shards upstream had at that moment, without the pipeline's own topics.
        published_us: The latest publish time of the stream rows behind the limit. A shard that has reached it can have
            only late rows for those windows, so a backlog need not be read to its end.
    """

    limit_us: int
    ends: Mapping[TopicShard, int]
    published_us: float


class CatchUp:
    """The waits of one instance. The methods return early if the run is stopped."""

    def __init__(
        self,
        pipeline: Pipeline,
        state: PipelineState,
        options: RunOptions,
        steps: StepsOfRun,
        sources: PipelineSources,
        publishing: Publishing,
        stored: StoredInput,
        worker: Worker,
    ) -> None:
        self._pipeline, self._state, self._options, self._steps = pipeline, state, options, steps
        self._sources, self._publishing, self._stored, self._worker = sources, publishing, stored, worker
        self._own, self._deferred = {*pipeline._own_topics}, {step.name for step in deferred_joins(pipeline)}
        self._windows = {one.step.name: one for one in steps.windows if self._own.intersection(one.step.topics)}
        self._barriers: dict[str, Barrier] = {}
        for one in self._windows.values():
            one.wait_for_steps(self._own)
        joined = (table.topic for step in pipeline.queries for table in step.tables)
        self._from_tables = {one for one in joined if upstream(pipeline, [one]) <= {*pipeline.tables}}
        """The tables that can be settled without receiving the rows of streams."""

    async def update_tables(self, messages: Sequence[Message]) -> None:
        """Settles the tables that these stream messages are about to be joined with."""
        joins = [step for step in self._pipeline.queries if step.tables and step.name not in self._deferred]
        topics = {some[0].topic for some in by_batch(messages)} if joins else set()
        tables = {one.topic for step in joins if not topics.isdisjoint(step.topics) for one in step.tables}
        await self._settle(sorted(tables & self._from_tables), set())

    async def continue_steps(self) -> None:
        """Runs the joins and closes the windows that wait. All received messages must have been processed."""
        for step in self._pipeline.queries:
            await self._continue(step)

    async def has_unread_results(self) -> bool:
        """Returns whether a step has yet to process the results of another, or rows that wait for them."""
        if not self._own:
            return False
        await self._publishing.arrived()
        return bool(steps_with_deferred_rows(self._state)) or bool(
            await self._sources.still_expected(await self._sources.confirmed_ends(sorted(self._own)))
        )

    async def _continue(self, step: SqlStep) -> None:
        await self._join(step)
        if (windows := self._windows.get(step.name)) is not None:
            for _ in range(2):  # The first barrier may be an old one.
                await self._close(windows)

    async def _settle(self, topics: Collection[str], settled: set[str]) -> None:
        """Settles those of the topics that are not in `settled`, and adds them to it."""
        for topic in (one for one in topics if one not in settled):
            settled.add(topic)
            for step in (one for one in self._pipeline.steps if one.target == topic):
                await self._settle(step.topics, settled)
                if isinstance(step, SqlStep) and step.streams:
                    await self._worker.close_windows()
                    await self._continue(step)
            if topic in self._own:
                await self._publishing.arrived()
            ends = await self._sources.confirmed_ends([topic])
            while not self._options.stopping and (ends := self._sources.unreached(ends)):
                before = [self._steps.next_in(*shard) for shard in ends]
                await self._worker.read_more(topic)
                if before == [self._steps.next_in(*shard) for shard in ends]:
                    await self._worker.pass_gaps()
                    ends = await self._sources.still_expected(ends)

    async def _join(self, step: SqlStep) -> None:
        """Passes its deferred rows to a join. Rows that arrive meanwhile may need newer table rows, and stay."""
        if not (deferred := deferred_offsets(self._state, step.name)):
            return
        await self._settle([one.topic for one in step.tables], set())
        for topic, shards in deferred.items():
            for at in range(max(map(len, shards.values()))):
                offsets = {shard: range(*some[at]) for shard, some in shards.items() if at < len(some)}
                async with aclosing(self._stored.within(topic, offsets)) as groups:
                    async for rows in groups:
                        if self._options.stopping:
                            return
                        ends = {shard: last + 1 for shard, last in zip(rows.shards, rows.offsets, strict=True)}
                        await self._worker.run_deferred(step, topic, rows, ends)
                await self._worker.run_deferred(step, topic, (), {shard: one.stop for shard, one in offsets.items()})

    async def _close(self, windows: WindowStep) -> None:
        """Sets a barrier if windows are due, and closes them if the shards upstream have passed it."""
        name, external = windows.step.name, upstream(self._pipeline, windows.step.topics) - self._own
        streams = external - {*self._pipeline.tables}
        if name not in self._barriers:
            limit_us, is_open = self._due(windows), windows.windows.is_open or windows.marks.has_open_windows
            if not is_open or limit_us <= max(windows.marks.settled_us, windows.marks.closed_us):
                return
            # An idle shard lets the time advance without rows, although its step may only be behind.
            is_idle = windows.marks.has_idle_shard(self._sources.ends_known_at)
            published_us = math.inf if is_idle else self._steps.newest_published(streams)
            self._barriers[name] = Barrier(limit_us, await self._sources.confirmed_ends(sorted(external)), published_us)
        limit_us, ends, published_us = self._barriers[name]
        behind = {
            shard: end
            for shard, end in ends.items()
            if shard[0] not in streams or self._steps.progress(*shard).time < published_us
        }
        if not await self._sources.still_expected(behind):
            await self._settle(windows.step.topics, external)
            del self._barriers[name]
            windows.marks.settled_us = limit_us
            await self._worker.close_windows()

    def _due(self, windows: WindowStep) -> int:
        """Returns the time up to which windows are due, and the open windows of earlier steps can add no rows."""
        feeding = upstream(self._pipeline, (one.topic for one in windows.step.streams))
        earlier = (one.marks for one in self._steps.windows if one.step.target in feeding and one.windows.is_open)
        firsts = [marks.size.needed_from(marks.closed_us) for marks in earlier]
        return min([windows.marks.due(self._sources.ends_known_at), *map(windows.marks.size.closed_before, firsts)])
