"""A stream consumer that has to release a shard: its user gets nothing more of it, and what is left comes again."""

import asyncio

import pytest

from magnetar.client import EARLIEST, Batching, Client, Message, StreamConsumer, sync
from magnetar.v1 import broker_pb2
from testing.scripted_broker import ScriptedBroker, ScriptedCluster, Shard

PATIENCE_S = 20


@pytest.fixture
async def shard(cluster: ScriptedCluster, client: Client) -> Shard:
    """A hundred messages in ten batches."""
    (shard,) = cluster.create("clicks").shards.values()
    async with client.producer("clicks", batching=Batching(max_messages=10)) as producer:
        await producer.send_many([b"%d" % number for number in range(100)])
    return shard


async def ask_to_release(shard: Shard, consumer: StreamConsumer, within_ms: int = 1000 * PATIENCE_S) -> None:
    """The only consumer: once it has closed its handle it gets the shard again, from the first message that is not
    acknowledged. Returns when its client knows."""
    (fetcher,) = consumer._core.subscription_fetchers
    loop, known, noticed = asyncio.get_running_loop(), asyncio.Event(), fetcher.noticed

    def notice_it(notice: broker_pb2.ConsumerNotice) -> None:
        noticed(notice)
        loop.call_soon_threadsafe(known.set)

    fetcher.noticed = notice_it  # type: ignore[method-assign]
    (session,) = shard.subscriptions["s"].sessions
    notice = broker_pb2.ConsumerNotice(handle=session.handle, release_within_ms=within_ms)
    session.stream.send(broker_pb2.ConsumeResponse(notices=[notice]))
    await known.wait()


def numbers(messages: list[Message]) -> list[int]:
    return [int(message.payload) for message in messages]


async def test_it_opens_the_shard_again_when_the_user_has_acknowledged_what_it_got(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        taken = [await consumer.receive() for _ in range(15)]
        await ask_to_release(shard, consumer)
        assert await consumer.receive_batch(timeout=0.05) == []
        await consumer.ack(taken[13])
        assert await consumer.receive_batch(timeout=0.05) == []
        assert len(cluster.consumer_opens) == 1
        consumer.ack(taken[14])
        assert numbers([await consumer.receive()]) == [15]
        assert [opening.stands_by for opening in cluster.consumer_opens] == [False, True]
    # Without a request id, the broker keeps what a queue's consumer has until it opens the shard again.
    assert [bool(closing.request_id) for closing in cluster.consumer_closings] == [False, True]


async def test_what_is_not_acknowledged_in_time_comes_again(client: Client, shard: Shard) -> None:
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        taken = [await consumer.receive() for _ in range(15)]
        await consumer.ack(taken[3])
        await ask_to_release(shard, consumer, 100)
        again = [await consumer.receive() for _ in range(96)]
        assert numbers(again) == list(range(4, 100))
        # A late acknowledgement counts all the same.
        await consumer.ack(taken[14])
        assert shard.subscriptions["s"].floor == 15


async def test_a_blocking_consumer_gets_nothing_more_of_what_it_has_fetched(
    cluster: ScriptedCluster, broker: ScriptedBroker, shard: Shard
) -> None:
    def consume() -> None:
        with (
            sync.connect(broker.address, timeout=PATIENCE_S) as client,
            client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer,
        ):
            messages = [next(consumer)]
            assert consumer._queue.fetched
            asyncio.run_coroutine_threadsafe(ask_to_release(shard, consumer._inner), loop).result()
            assert not consumer._queue.fetched
            assert consumer.receive_batch(timeout=0.05) == []
            consumer.ack(messages[0])
            for message in consumer:
                messages.append(message)
                consumer.ack(message)
                if len(messages) == 100:
                    break
            assert numbers(messages) == list(range(100))

    loop = asyncio.get_running_loop()
    await asyncio.to_thread(consume)
    assert len(cluster.consumer_opens) == 2


async def test_the_user_goes_on_with_what_it_has_if_the_broker_is_replaced_meanwhile(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    """The next one does not know that a release was asked for."""
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        taken = [await consumer.receive() for _ in range(15)]
        await ask_to_release(shard, consumer)
        (session,) = shard.subscriptions["s"].sessions
        session.stream.cut()
        assert numbers([await consumer.receive()]) == [15]
        assert [opening.stands_by for opening in cluster.consumer_opens] == [False, False]
        await ask_to_release(shard, consumer)
        await consumer.ack(taken[14])
        assert len(cluster.consumer_opens) == 2


async def test_it_opens_the_shard_again_when_the_user_moves_the_subscription(
    cluster: ScriptedCluster, client: Client, shard: Shard
) -> None:
    """What the user has is void then, and the broker sends nothing more on this handle."""
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        taken = [await consumer.receive() for _ in range(15)]
        await ask_to_release(shard, consumer)
        await consumer.seek(taken[2].id)
        await cluster.until(lambda: len(cluster.consumer_opens) == 2)
        assert numbers([await consumer.receive()]) == [2]
