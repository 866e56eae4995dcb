"""How many messages pass between two readings of the clock."""

import asyncio
from itertools import groupby
from types import SimpleNamespace

import pytest

from magnetar.client import EARLIEST, ClientClosed, ClusterUnavailable, ConsumerStopped
from magnetar.client._consumer.yield_budget import YIELD_BUDGET_MESSAGES_MAX, YieldBudget
from testing.clock import Clock

QUICK_S, SLOW_S = 0.000_001, 1.0


def budgets(durations):
    """The durations of messages, grouped by the readings of the clock."""
    now, groups, budget, messages = 1.0, [], YieldBudget([]), iter(durations)
    for first in messages:
        budget.begin(now, messages)
        groups.append([first, *budget.messages])
        now += sum(groups[-1])
    return groups


def test_budgets_double_up_to_their_limit_and_end_with_a_slow_message():
    groups = budgets([QUICK_S] * 62 + [SLOW_S] + [QUICK_S] * 3)
    assert [len(group) for group in groups] == [1, 2, 4, 8, 16, 16, 16, 1, 2]


@pytest.mark.parametrize("quick", range(40))
def test_a_handler_that_is_slow_now_and_then_is_never_slow_twice_in_a_budget(quick):
    groups = budgets(([QUICK_S] * quick + [SLOW_S]) * 50)
    assert max(group.count(SLOW_S) for group in groups) == 1


@pytest.fixture
async def clicks(client, cluster):
    """A topic whose messages are the numbers up to 200."""
    cluster.create("clicks")
    async with client.producer("clicks") as producer:
        await producer.send_many([b"%d" % number for number in range(200)])


@pytest.fixture
def clock(monkeypatch):
    clock = Clock(1.0, 0.0)
    for module in ("consumer", "_core.lifetime"):
        monkeypatch.setattr(f"magnetar.client.{module}.time", SimpleNamespace(monotonic=clock))
    return clock


@pytest.mark.parametrize("call", ["receive", "__anext__"])
async def test_a_budget_has_no_message_that_was_taken_or_dropped_meanwhile(client, clicks, clock, call):
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:

        async def received(count):
            return [int((await getattr(consumer, call)()).payload) for _ in range(count)]

        assert await received(20) == list(range(20))
        assert [int(message.payload) for message in await consumer.receive_batch(3)] == [20, 21, 22]
        assert await received(2) == [23, 24]
        await consumer.seek(EARLIEST)
        assert await received(25) == list(range(25))
        consumer.stop()
        with pytest.raises((ConsumerStopped, StopAsyncIteration)):
            await received(1)


@pytest.mark.parametrize("call", ["receive", "__anext__"])
async def test_another_event_loop_gets_no_message_of_a_budget(client, clicks, clock, call):
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        for _ in range(20):
            await consumer.receive()
        await asyncio.sleep(0)
        with pytest.raises(ClientClosed, match="another event loop"):
            await asyncio.to_thread(asyncio.run, getattr(consumer, call)())
        assert (await consumer.receive()).payload == b"20"


@pytest.mark.parametrize(
    ("change", "error"),
    [
        pytest.param(lambda one: one._core.request_failed(ClusterUnavailable("no")), ClusterUnavailable, id="ack"),
        pytest.param(lambda one: one._lifetime.fail(ClientClosed("no")), ClientClosed, id="failed"),
        pytest.param(lambda one: one._lifetime.close(), ClientClosed, id="closing"),
        pytest.param(lambda one: one._lifetime.forked(), ClientClosed, id="forked"),
    ],
)
async def test_a_failure_within_a_budget_is_raised_by_the_next_call(client, clicks, clock, change, error):
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        for _ in range(20):
            await consumer.receive()
        change(consumer)
        with pytest.raises(error):
            await consumer.receive()
        await consumer._core.stop()
        consumer._lifetime.end()


@pytest.mark.parametrize("acknowledges", [False, True])
async def test_nothing_is_received_while_on_shards_runs(client, clicks, clock, acknowledges):
    """An acknowledgement begins a turn, in which messages are taken with fewer checks."""
    may_return = asyncio.Event()
    may_return.set()

    async def on_shards(gained, released):
        await may_return.wait()

    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST, on_shards=on_shards) as consumer:
        messages = [await consumer.receive() for _ in range(20)]
        may_return.clear()
        try:
            consumer._core.assignment.gain(99)
            assert await consumer.receive_batch(timeout=0.01) == []
            if acknowledges:
                consumer.ack(messages[-1])
            with pytest.raises(TimeoutError):
                await consumer.receive(0.01)
        finally:
            may_return.set()
        assert (await consumer.receive()).payload == b"20"


@pytest.mark.parametrize(("kind", "slow_max"), [("stream_consumer", YIELD_BUDGET_MESSAGES_MAX), ("queue_consumer", 1)])
@pytest.mark.parametrize("call", ["receive", "__anext__"])
async def test_slow_messages_after_quick_ones_hold_up_other_tasks_once(client, clicks, clock, kind, slow_max, call):
    turns = 0

    async def count():
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    options = {"prefetch": 1000} if kind == "queue_consumer" else {}
    async with getattr(client, kind)("clicks", subscription="s", start=EARLIEST, **options) as consumer:
        beside = asyncio.create_task(count())
        seen = []
        for duration in [QUICK_S] * 100 + [SLOW_S] * 50:
            await getattr(consumer, call)()
            clock.now += duration
            seen.append(turns)
        beside.cancel()
    first, *others = [len(list(same)) for _, same in groupby(seen[100:])]
    assert (1 if slow_max == 1 else 2) <= first <= slow_max
    assert set(others) == {1}
