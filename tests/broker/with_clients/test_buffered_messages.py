"""What waits too long in the buffer of a queue consumer goes to another one."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterator
from typing import IO

import pytest

from magnetar.broker.broker import Broker
from magnetar.cli.data.consume import PrintOptions, _consume
from magnetar.cli.data.printing import Shape
from magnetar.cli.framework.command import SubscriptionKind
from magnetar.client import EARLIEST, Client, QueueConsumer, connect, sync
from magnetar.client._consumer import buffer_watch
from magnetar.client._producer.receipts import EndOf
from magnetar.shard.subscriptions.subscription import Subscription
from testing.broker_world import PATIENCE_S, eventually


@pytest.fixture
async def client(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr(buffer_watch, "RETURNED_AFTER_S", 0.1)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        async with client.producer("jobs") as producer:
            await producer.send_many([b"%d" % number for number in range(40)])
        yield client


def buffered(consumer: QueueConsumer) -> bool:
    return bool(consumer._receive_queue)


async def test_an_idle_worker_gets_what_a_slow_one_has_buffered(client: Client) -> None:
    async with (
        client.queue_consumer("jobs", subscription="s", start=EARLIEST) as slow,
        client.queue_consumer("jobs", subscription="s") as other,
    ):
        # A short stall must not make the other consumer release its buffer, or stop filling it, during the test.
        watch = other._core.buffer_watch
        watch.stop()
        arrived, watch.arrived, watch.is_on_demand = watch.arrived, lambda batch: None, False
        while not buffered(slow):  # Fast at first, it buffers more and more.
            await slow.ack(await slow.receive())
        mine = await slow.receive()
        await eventually(lambda: slow._core.wants_nothing)
        assert not buffered(slow)
        done = {mine.payload}
        while b"39" not in done:
            message = await other.receive()
            assert message.redelivery_count == 0, "no user got it before"
            done.add(message.payload)
            await other.ack(message)
        await slow.ack(mine)
        async with client.producer("jobs") as producer:
            await producer.send(b"new")
        await eventually(lambda: buffered(other))
        assert not buffered(slow), "it asks for nothing while its user does not wait"
        watch.arrived = arrived
        waiting = asyncio.create_task(slow.receive())
        async with client.producer("jobs") as producer:
            await producer.send_many([b"more"] * 3)
        assert (await waiting).payload in (b"new", b"more")


async def test_a_blocking_consumer_gives_back_what_it_has_fetched(client: Client, broker: Broker) -> None:
    def work_slowly() -> bytes:
        with (
            sync.connect(broker.address, timeout=PATIENCE_S) as blocking,
            blocking.queue_consumer("jobs", subscription="s", start=EARLIEST) as consumer,
        ):
            consumer._bursts.length_s = PATIENCE_S  # Otherwise a consumer that waits for each ack may be too slow.
            for message in consumer:
                consumer.ack(message).result()
                if consumer._queue.fetched:
                    break
            fetched = next(iter(consumer))
            loop.call_soon_threadsafe(resting.set_result, None)
            asyncio.run_coroutine_threadsafe(finished.wait(), loop).result()
            return fetched.payload

    loop, resting, finished = asyncio.get_running_loop(), asyncio.Future[None](), asyncio.Event()
    working = asyncio.create_task(asyncio.to_thread(work_slowly))
    await resting
    async with client.queue_consumer("jobs", subscription="s") as other:
        last = b""
        while last != b"39":
            message = await other.receive()
            last = message.payload
            await other.ack(message)
    finished.set()
    assert await working


async def test_a_consumer_of_several_topics_gives_back_what_waits(client: Client) -> None:
    async with client.queue_consumer(["jobs", "others"], subscription="s", start=EARLIEST) as slow:
        while not buffered(slow):
            await slow.ack(await slow.receive())
        await eventually(lambda: slow._core.wants_nothing)
        assert not buffered(slow)
        await slow.receive()


async def test_a_closing_is_awaited_although_a_message_arrives_behind_it(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer_watch, "RETURNED_AFTER_S", PATIENCE_S)  # The test releases the buffer itself.
    stored = asyncio.get_running_loop().create_future()
    async with client.queue_consumer("jobs", subscription="s", start=EARLIEST, prefetch=4) as queue:
        await queue.receive()
        await eventually(lambda: buffered(queue))
        monkeypatch.setattr(Subscription, "flushed", lambda self: stored)
        [fetcher] = queue._core.subscription_fetchers
        finish = fetcher.finish()
        await eventually(lambda: fetcher._finish_id != 0)
        for late in queue._receive_queue.drop_all():
            late.source.release(late)
        async with client.reader("jobs"):  # Answered behind what was given back.
            assert not finish.ended
        stored.set_result(None)
        await EndOf(finish)


@pytest.fixture
def pipe() -> Iterator[tuple[int, IO[bytes]]]:
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb") as stdout:
        yield reader, stdout


async def test_a_command_whose_reader_stalls_leaves_messages_to_others(
    client: Client, pipe: tuple[int, IO[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, stdout = pipe
    monkeypatch.setattr(sys, "stdout", stdout)  # Not in the fixture: pytest sets it again before the test.
    async with client.producer("jobs") as producer:
        await producer.send_many([bytes(1000)] * 400 + [b"last"])
    options = PrintOptions("jobs", "s", SubscriptionKind.queue, EARLIEST, None, False, Shape.raw, PATIENCE_S)
    stalled = asyncio.create_task(_consume(client, options))
    await asyncio.to_thread(os.read, reader, 1)
    async with client.queue_consumer("jobs", subscription="s") as other, asyncio.timeout(PATIENCE_S):
        while (await other.receive()).payload != b"last":
            pass
    stalled.cancel()
    await asyncio.wait({stalled})
