"""A busy key, a failing message or a new standby does not disturb the rest of a subscription."""

import asyncio

import pytest

from magnetar.client import EARLIEST, Backoff, InvalidArgument, connect
from magnetar.shard.subscriptions import assignment, assignment_task
from testing.broker_world import PATIENCE_S, eventually


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.mark.slow
async def test_a_worker_handles_other_keys_while_one_key_has_a_long_backlog(client) -> None:
    async with client.producer("jobs") as producer:
        await producer.send_many([b"%d" % number for number in range(1500)], keys=["busy"] * 1500)
        await producer.send(b"other", key="other")
    other_handled, handled = asyncio.Event(), []
    async with client.queue_consumer("jobs", subscription="s", start=EARLIEST, key_ordered=True) as queue:

        async def handle(message) -> None:
            if message.key == "other":
                other_handled.set()
                return
            await other_handled.wait()
            handled.append(int(message.payload))
            if len(handled) == 1500:
                queue.stop()

        await asyncio.wait_for(queue.run(handle, concurrency=4), PATIENCE_S)
    assert handled == list(range(1500))


async def test_messages_without_a_key_do_not_wait_for_a_failed_one(client) -> None:
    async with client.producer("jobs") as producer:
        await producer.send_many([b"bad"] + [b"good"] * 40)
    handled, options = [], {"start": EARLIEST, "key_ordered": True, "redelivery": Backoff(3600, 3600)}
    async with client.queue_consumer("jobs", subscription="s", **options) as queue:

        async def handle(message) -> None:
            if message.payload == b"bad":
                raise ValueError("always fails")
            handled.append(message.id)
            if len(handled) == 40:
                queue.stop()

        await asyncio.wait_for(queue.run(handle), PATIENCE_S)
    assert len(set(handled)) == 40


async def test_the_broker_learns_the_release_timeout_and_the_order_in_which_consumers_started(
    client, broker, monkeypatch
) -> None:
    monkeypatch.setattr(assignment, "SETTLED_S", 0.0)
    await client.admin.topics.create("events", shards=2)
    async with client.producer("events") as producer:
        await producer.send_many([b"x"] * 16, keys=[f"k{number}" for number in range(16)])
    async with client.stream_consumer("events", subscription="s", start=EARLIEST, release_timeout=3600) as slow:
        for _ in range(16):
            await slow.receive()
        async with client.stream_consumer("events", subscription="s"):
            tasks = [shard.subscriptions["s"]._assignment for shard in broker.served]
            await eventually(lambda: any(task.core.is_released for task in tasks))
            [moving] = [task for task in tasks if task.core.is_released]
            assert moving._release_ends_s - asyncio.get_running_loop().time() > 3600 - assignment_task.RELEASE_S
            first, second = moving._ports.values()
            assert 0 < first.started_us < second.started_us


@pytest.mark.parametrize("timeout", [0, -1, 86_401, float("nan"), "10"])
async def test_an_invalid_release_timeout_is_rejected(client, timeout) -> None:
    with pytest.raises(InvalidArgument, match="release_timeout"):
        client.stream_consumer("events", subscription="s", release_timeout=timeout)
