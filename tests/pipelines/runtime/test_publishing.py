"""Results on their way to several topics."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from magnetar.client.errors import RetriableError
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import StepResult
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._state.outbox import add_results, unconfirmed
from magnetar.pipelines._state.store import PipelineState


async def test_after_a_topic_has_failed_no_producer_opens_for_another_one():
    """It would fence that of the next instance, which has the same name."""
    opening, ended = asyncio.Event(), []

    class Topics:
        @asynccontextmanager
        async def producer(self, target, *, name, sequence_gaps):
            if target == "away":
                await opening.wait()
                raise RetriableError("it is away")
            try:
                opening.set()
                await asyncio.Event().wait()
            finally:
                ended.append(target)
            yield

    state = PipelineState()
    for target in ("slow", "away"):
        add_results(state, target, [StepResult(b"{}", None, None)])
    async with AsyncExitStack() as stack:
        publishing = Publishing(
            Topics(), Pipeline("p"), "p.life", state, stack, print, lambda: False, OutageMonitor(print)
        )
        await publishing.publish()
        with pytest.raises(RetriableError, match="it is away"):
            await publishing.arrived()
        assert ended == ["slow"]
    assert len(unconfirmed(state, "slow")) == 1


async def test_results_leave_before_the_next_rows_are_handled():
    """Handling keeps the interpreter busy: results would wait for it."""
    has_work, frames = asyncio.Event(), []

    class Sender:
        def send_nowait(self, payload, **more):
            has_work.set()
            receipt = asyncio.get_running_loop().create_future()
            receipt.set_result(None)
            return receipt

    class Topics:
        @asynccontextmanager
        async def producer(self, target, *, name, sequence_gaps):
            yield Sender()

    async def stream():
        while await has_work.wait():
            has_work.clear()
            frames.append(len(frames))

    state, streaming = PipelineState(), asyncio.create_task(stream())
    async with AsyncExitStack() as stack:
        publishing = Publishing(
            Topics(), Pipeline("p"), "p.life", state, stack, print, lambda: False, OutageMonitor(print)
        )
        for number in range(2):
            add_results(state, "out", [StepResult(b"{}", None, None)])
            await publishing.publish()
            assert frames == [*range(number + 1)]
        await publishing.arrived()
    streaming.cancel()
