"""Planted bugs in the pipeline runner. See `planted.py`.

One bug is deliberately missing: windows that stop waiting for a finished shard before its children have started. The
client reports the children together with the end of the shard, so the bug could show only in a merge, between the ends
of the two parents. In the simulator, the last rows of both parents arrive in one group, which leaves no such moment.
`tests/pipelines/sql/test_watermark.py` plants this bug instead, and reads shards in any order.
"""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any

from magnetar.pipelines._runtime.end_offsets import KnownEnds
from magnetar.pipelines._runtime.instance import PipelineInstance
from magnetar.pipelines._runtime.sink_writer import SinkWriter
from magnetar.pipelines._runtime.sources import PipelineSources
from magnetar.pipelines._runtime.steps import StepsOfRun
from magnetar.pipelines._sql.watermark import StepWatermarks
from magnetar.pipelines._state import store as state
from magnetar.pipelines._state.changelog import RUN, PipelineLog
from magnetar.pipelines._state.checkpoint import BEGIN, Change, CommitAssembly, CommitPart, StateRow, encode


def published_before_the_commit() -> None:
    store = PipelineInstance._store

    async def planted(self: PipelineInstance) -> None:
        if hasattr(self, "_sources"):
            await self._publishing.publish()
            await self._publishing.arrived()
        await store(self)

    PipelineInstance._store = planted  # type: ignore[method-assign]


def numbers_from_0_after_a_reset() -> None:
    state.FORGOTTEN = (*state.FORGOTTEN, "target")  # type: ignore[assignment]


def state_read_before_the_fence() -> None:
    async def planted(self: PipelineLog) -> PipelineLog:
        async with AsyncExitStack() as stack:
            early = self._client.producer(self.topic, name="early", create=False)
            await (await stack.enter_async_context(early)).send(encode(BEGIN, self._mark, 0, 0, [])[0])
            await self._read()
            producer = self._client.producer(self.topic, name=RUN, create=False)
            self._producer = await stack.enter_async_context(producer)
            self._stack = stack.pop_all()
        return self

    PipelineLog.__aenter__ = planted  # type: ignore[method-assign]


def late_by_the_watermark_of_other_shards() -> None:
    rows = StepWatermarks.rows

    def planted(self: StepWatermarks, stream: str, shard: int, *others: Any) -> list[int | None]:
        shards = self._shards[stream]
        shards[shard].watermark = max(one.watermark for one in shards.values())
        return rows(self, stream, shard, *others)

    StepWatermarks.rows = planted  # type: ignore[method-assign,assignment]


def acknowledged_before_the_commit() -> None:
    commit = PipelineInstance._commit

    async def planted(self: PipelineInstance, **options: bool) -> None:
        self._steps.save()
        self._acknowledge()
        await commit(self, **options)

    PipelineInstance._commit = planted  # type: ignore[method-assign]


def write_that_compares_nothing() -> None:
    def planted(self: SinkWriter, types: dict[str, str], _has: int, results: list[tuple[int, StateRow]]) -> None:
        rows = self._table(types, [row.value for _, row in results])
        self.sink.write(self._writer, self.sink.last(self._writer), results[-1][0], rows)

    SinkWriter._write_once = planted  # type: ignore[method-assign]


def functions_see_rows_that_are_read_again() -> None:
    call = StepsOfRun._call_functions

    def planted(self: StepsOfRun, functions: Any, messages: Any, _old: int, results: Any) -> Any:
        return call(self, functions, messages, 0, results)

    StepsOfRun._call_functions = planted  # type: ignore[method-assign]


def incomplete_commit_that_counts() -> None:
    def planted(_self: CommitAssembly, part: CommitPart) -> Sequence[Change]:
        return list(part.changes)

    CommitAssembly.add = planted  # type: ignore[method-assign,assignment]


def silent_connection_that_counts_as_an_end() -> None:
    KnownEnds.has_more = lambda self, shard: False  # type: ignore[method-assign]
    PipelineSources.ends_known_at = property(lambda self: self.looked_at)  # type: ignore[assignment]


def join_that_trusts_a_caught_up_consumer() -> None:
    def planted(self: PipelineSources, ends: Any) -> Any:
        return {} if self._steps.has_reached(ends) else ends

    PipelineSources.unreached = planted  # type: ignore[method-assign]


PLANTS: dict[str, Callable[[], None]] = {
    "published before the commit": published_before_the_commit,
    "numbers from 0 after a reset": numbers_from_0_after_a_reset,
    "state read before the fence": state_read_before_the_fence,
    "late by the watermark of other shards": late_by_the_watermark_of_other_shards,
    "acknowledged before the commit": acknowledged_before_the_commit,
    "write that compares nothing": write_that_compares_nothing,
    "functions see rows that are read again": functions_see_rows_that_are_read_again,
    "incomplete commit that counts": incomplete_commit_that_counts,
    "silent connection that counts as an end": silent_connection_that_counts_as_an_end,
    "join that trusts a caught-up consumer": join_that_trusts_a_caught_up_consumer,
}
