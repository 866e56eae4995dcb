"""An `ack` of a stream covers no message that another thread or task may still be handling."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from magnetar.client import EARLIEST, InvalidArgument, connect, sync
from testing.broker_world import PATIENCE_S, eventually

STREAM = {"subscription": "s", "start": EARLIEST}


@pytest.fixture
async def client(broker):
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, range(6))
        yield client


async def publish(client, numbers):
    async with client.producer("t") as producer:
        for number in numbers:
            producer.send_nowait(b"%d" % number, key="k", properties={"is_odd": str(number % 2)})


async def backlog(client):
    return (await client.admin.subscriptions.describe("t", "s")).backlog_messages


async def in_task(function, *arguments):
    async def call():
        return function(*arguments)

    return await asyncio.create_task(call())


@pytest.mark.parametrize("form", [lambda message: message, lambda message: message.id.receipt])
async def test_acks_of_other_tasks_wait_for_the_earlier_messages(client, form):
    async with client.stream_consumer("t", **STREAM) as consumer:
        messages = [form(await consumer.receive()) for _ in range(6)]
        later = [await in_task(consumer.ack, messages[index]) for index in (4, 2, 2)]
        later.append(consumer.ack(messages[5]))
        await (await in_task(consumer.ack, messages[0]))
        assert await backlog(client) == 5
        await (await in_task(consumer.ack, messages[1]))
        await later[1]
        assert await backlog(client) == 3
        await in_task(consumer.ack_up_to, messages[3])
        await asyncio.gather(*later)
        assert await backlog(client) == 0


async def test_a_loop_may_acknowledge_only_its_last_message(client):
    async with client.stream_consumer("t", **STREAM) as consumer:
        messages = [await asyncio.create_task(consumer.receive()) for _ in range(6)]
        await consumer.ack(messages[2])
        assert await backlog(client) == 3
        await (await in_task(consumer.ack_up_to, messages[4]))
        await consumer.ack(messages[5])
    assert await backlog(client) == 0


async def test_a_loop_that_has_acknowledged_out_of_order_covers_no_further_messages(client):
    async with client.stream_consumer("t", **STREAM) as consumer:
        messages = [await consumer.receive() for _ in range(6)]
        await consumer.ack(messages[1])
        await consumer.ack(messages[0])
        consumer.ack(messages[4])
        await consumer.ack(messages[2])
        assert await backlog(client) == 3
        consumer.ack(messages[3])
    assert await backlog(client) == 1


async def test_an_ack_just_before_a_seek_does_not_put_later_acks_out_of_order(client, caplog):
    async with client.stream_consumer("t", **STREAM) as consumer:
        messages = [await consumer.receive() for _ in range(6)]
        consumer.ack(messages[5])
        await consumer.seek(EARLIEST)
        messages = [await consumer.receive() for _ in range(6)]
        await consumer.ack(messages[0])
        consumer.ack(messages[4])
    assert await backlog(client) == 1
    assert "out of order" not in caplog.text


async def test_a_second_receiver_does_not_cover_the_message_of_the_first(client, caplog):
    async def work():
        consumer.ack(await consumer.receive())

    consumer = await client.stream_consumer("t", **STREAM).__aenter__()
    first = await consumer.receive()
    await asyncio.create_task(work())
    [fetcher] = consumer._core.subscription_fetchers
    fetcher._stall_check._run()
    assert f"id=`{first.id}`" in caplog.text
    with pytest.raises(InvalidArgument, match="closed while acknowledgements waited"):
        await consumer.close()
    assert await backlog(client) == 6


async def test_a_seek_drops_waiting_acks(client):
    async with client.stream_consumer("t", **STREAM) as consumer:
        _, second = await consumer.receive(), await consumer.receive()
        waiting = await in_task(consumer.ack, second)
        await consumer.seek(EARLIEST)
        await waiting
        first, _ = await consumer.receive(), await consumer.receive()
        await consumer.ack(second)
        await consumer.ack(first)
    assert await backlog(client) == 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_the_finished_beginning_is_acknowledged_through_a_filter_and_a_split(client, seed):
    rng, options = random.Random(seed), STREAM | {"where": {"is_odd": "1"}}
    await client.admin.subscriptions.create("t", "s", start=EARLIEST, where=options["where"])
    await client.admin.topics.split("t")
    await publish(client, range(6, 12))
    left = list(range(1, 12, 2))
    while left:
        consumer = await client.stream_consumer("t", **options).__aenter__()
        messages = [await consumer.receive(PATIENCE_S) for _ in left]
        assert [int(message.payload) for message in messages] == left
        done = rng.sample(messages, max(1, len(left) - 1))
        ends = {int(message.payload): await in_task(consumer.ack, message) for message in done}
        while left and left[0] in ends:
            await ends.pop(left.pop(0))
        closed = await asyncio.gather(consumer.close(), return_exceptions=True)
        assert isinstance(closed[0], InvalidArgument) == bool(ends)


async def test_a_thread_pool_leaves_an_unfinished_message_and_the_later_ones(broker, client):
    held = []

    def work():
        with sync.connect(broker.address, timeout=PATIENCE_S) as blocking, ThreadPoolExecutor(2) as pool:
            consumer = blocking.stream_consumer("t", **STREAM).__enter__()
            messages = [next(consumer) for _ in range(6)]
            held.extend(pool.map(consumer.ack, [messages[5], messages[4].id, messages[1], messages[0]]))
            held[2].result(PATIENCE_S)
            assert blocking.admin.subscriptions.describe("t", "s").backlog_messages == 4
            assert not held[0].done()
            pool.submit(consumer.ack_up_to, messages[3])
            held[0].result(PATIENCE_S)

    await asyncio.to_thread(work)
    await eventually(lambda: all(future.done() for future in held))
    assert await backlog(client) == 0
