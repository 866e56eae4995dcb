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
4. A run that ends by closing all windows can wait for them. A join with their results is *held* until then.

A step reads only the results of earlier steps, so the recursion ends.
"""

import math
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from magnetar.client import Message
from magnetar.pipelines._model.event_time import SECOND_US
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.steps import SqlStep
from magnetar.pipelines._runtime.edits.stored_input import StoredInput
from magnetar.pipelines._runtime.end_offsets import TopicShard
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.rows import by_batch
from magnetar.pipelines._runtime.run_state import RunOptions
from magnetar.pipelines._runtime.sources import PipelineSources
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._runtime.upstream import behind_windows, deferred_joins, upstream
from magnetar.pipelines._state.deferred_rows import deferred_offsets, steps_with_deferred_rows
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.pipeline import Pipeline
from magnetar.runtime.clock import wall_clock_us

if TYPE_CHECKING:
    from magnetar.pipelines._sql.window_steps import WindowStep


SPREAD_S = 10.0
"""How much later than one shard another may store rows that were sent together. Windows allow an idle shard as long."""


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


@dataclass(slots=True)
class Barrier:
    """What the windows of a step wait for. A shard upstream passes it by reaching either `published_us` or its end.

    Attributes:
        limit_us: The time up to which the windows are due.
        published_us: The publish time after which a shard can have only late rows for them.
        ends_at: The monotonic time at which the end offsets are fetched.
    """

    limit_us: int
    published_us: float
    ends_at: float
    ends: Mapping[TopicShard, int] | None = None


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
        self.held = behind_windows(pipeline) if options.close_windows and not options.wait else set()
        """The steps that neither join deferred rows nor close windows. The instance removes them one by one."""

    async def update_tables(self, messages: Sequence[Message]) -> None:
        """Settles the tables that these stream messages are about to be joined with."""
        joins = [step for step in self._pipeline.queries if step.tables and step.name not in self._deferred]
        topics = {some[0].topic for some in by_batch(messages)} if joins else set()
        tables = {one.topic for step in joins if not topics.isdisjoint(step.topics) for one in step.tables}
        await self._settle(sorted(tables & self._from_tables), set())

    async def continue_steps(self, *, waits: bool = False) -> None:
        """Runs the joins and closes the windows that wait. All received messages must have been processed.

        Args:
            waits: Whether to wait for the barriers, because the run is about to end.
        """
        for step in self._pipeline.queries if self._own else ():
            await self._continue(step, waits=waits)

    async def has_unread_results(self) -> bool:
        """Returns whether a step has yet to process the results of another, or rows that wait for them."""
        if not self._own:
            return False
        await self._publishing.arrived()
        return bool(steps_with_deferred_rows(self._state) - self.held) or bool(
            await self._sources.still_expected(await self._sources.confirmed_ends(sorted(self._own)))
        )

    async def _continue(self, step: SqlStep, *, waits: bool = False) -> None:
        if step.name in self.held:
            return
        await self._join(step)
        if (windows := self._windows.get(step.name)) is not None:
            for _ in range(2):  # The first barrier may be an old one.
                await self._close(windows, waits=waits)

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
            await self._read_to(await self._sources.confirmed_ends([topic]))

    async def _read_to(self, ends: Mapping[TopicShard, int]) -> None:
        while not self._options.stopping and (ends := self._sources.unreached(ends)):
            before = [self._steps.next_in(*shard) for shard in ends]
            await self._worker.read_more(min(ends)[0])
            if before == [self._steps.next_in(*shard) for shard in ends]:
                await self._worker.pass_gaps()
                ends = await self._sources.still_expected(ends)

    async def _join(self, step: SqlStep) -> None:
        """Passes its deferred rows to a join. Rows that arrive meanwhile may need newer table rows, and stay."""
        if not (deferred := deferred_offsets(self._state, step.name)):
            return
        await self._settle([one.topic for one in step.tables], set())
        if self._options.stopping:
            return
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

    async def _close(self, windows: WindowStep, *, waits: bool = False) -> None:
        """Sets a barrier if windows are due, and closes them if the shards upstream have passed it."""
        name, external = windows.step.name, upstream(self._pipeline, windows.step.topics) - self._own
        streams = external - {*self._pipeline.tables}
        if (barrier := self._barriers.get(name) or self._barrier(windows, streams)) is None:
            return
        self._barriers[name] = barrier
        while waits and not self._options.stopping and time.monotonic() < barrier.ends_at:
            await self._worker.read_more(windows.step.streams[0].topic)
        if time.monotonic() < barrier.ends_at:
            return
        if barrier.ends is None:
            barrier.ends = await self._sources.confirmed_ends(sorted(external))
        behind = {
            shard: end
            for shard, end in barrier.ends.items()
            if waits or shard[0] not in streams or self._steps.progress(*shard).time < barrier.published_us
        }
        if waits:
            await self._read_to(behind)
        elif await self._sources.still_expected(behind):
            return
        await self._settle(windows.step.topics, external)
        if self._options.stopping:
            return
        del self._barriers[name]
        windows.marks.settled_us = barrier.limit_us
        await self._worker.close_windows()

    def _barrier(self, windows: WindowStep, streams: Collection[str]) -> Barrier | None:
        marks, limit_us = windows.marks, self._due(windows)
        if limit_us <= max(marks.settled_us, marks.closed_us) or not (
            windows.windows.is_open or marks.has_open_windows
        ):
            return None
        spread_s = SPREAD_S if self._steps.open_shards(streams) > 1 else 0.0
        published_us = self._steps.newest_published(streams) + spread_s * SECOND_US
        ends_at = time.monotonic() + min(spread_s, (published_us - wall_clock_us()) / SECOND_US)
        # An idle shard lets the time advance without rows, although the step that writes it may only be behind.
        return Barrier(
            limit_us, math.inf if marks.has_idle_shard(self._sources.ends_known_at) else published_us, ends_at
        )

    def _due(self, windows: WindowStep) -> int:
        """Returns the time up to which windows are due, and the open windows of earlier steps can add no rows."""
        feeding = upstream(self._pipeline, (one.topic for one in windows.step.streams))
        earlier = (one.marks for one in self._steps.windows if one.step.target in feeding and one.windows.is_open)
        firsts = [marks.size.needed_from(marks.closed_us) for marks in earlier]
        return min([windows.marks.due(self._sources.ends_known_at), *map(windows.marks.size.closed_before, firsts)])
