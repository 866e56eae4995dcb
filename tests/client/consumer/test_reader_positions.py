"""`Reader.shards()`: where a reader is, so that another one can go on there."""

import asyncio
from collections.abc import Callable

import pytest

from magnetar.client import (
    EARLIEST,
    LATEST,
    Client,
    InvalidArgument,
    Message,
    MessageId,
    OperationRefused,
    Reader,
    ShardPosition,
)
from magnetar.client.consumer import topic_consumer_of
from magnetar.client.positions import ReceivedShard
from magnetar.v1 import broker_pb2
from testing.scripted_broker import ScriptedCluster, Topic, error

KEYS = ["a", "b", "c", "d", "e", "f"]
PATIENCE_S = 60.0
"""For what happens at once when the machine has nothing else to do."""


@pytest.fixture
def topic(cluster: ScriptedCluster) -> Topic:
    return cluster.create("clicks", shards=2)


async def publish(client: Client, numbers: range) -> list[MessageId]:
    async with client.producer("clicks") as producer:
        return list(await producer.send_many([b"%d" % n for n in numbers], [KEYS[n % len(KEYS)] for n in numbers]))


async def take(reader: Reader, count: int) -> list[int]:
    return [int((await reader.receive(timeout=PATIENCE_S)).payload) for _ in range(count)]


def start_behind(reader: Reader) -> dict[int, int]:
    return {shard: position.next_offset for shard, position in reader.shards().items()}


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.mark.parametrize("count", [0, 1, 20, 29, 35, 50, 60])
async def test_another_reader_goes_on_behind_splits_and_merges(
    cluster: ScriptedCluster, client: Client, topic: Topic, count: int
) -> None:
    await publish(client, range(20))
    first, second = topic.shards.values()
    parts = cluster.split(topic, first)
    await publish(client, range(20, 40))
    cluster.merge(topic, parts[1], second)
    await publish(client, range(40, 60))
    async with client.reader("clicks", stop=LATEST) as reader:
        seen = await take(reader, count)
        start = start_behind(reader)
    async with client.reader("clicks", start=start, stop=LATEST) as reader:
        rest = [int(message.payload) async for message in reader]
    assert sorted(seen + rest) == list(range(60))
    for key in range(len(KEYS)):
        order = [number for number in seen + rest if number % len(KEYS) == key]
        assert order == sorted(order)


async def test_what_one_thread_leaves_to_others_is_not_behind_a_blocking_reader(client: Client, topic: Topic) -> None:
    await publish(client, range(10))
    async with client.reader("clicks") as reader:
        messages = [await reader.receive(timeout=PATIENCE_S) for _ in range(10)]
        reader._receive_queue.take_back(messages[4:])
        start = start_behind(reader)
    async with client.reader("clicks", start=start, stop=LATEST) as reader:
        assert {message.id async for message in reader} == {message.id for message in messages[4:]}


async def test_a_reader_is_at_the_end_until_there_is_something_new(client: Client, topic: Topic) -> None:
    ids = await publish(client, range(10))
    ends = {shard: sum(id.shard == shard for id in ids) for shard in topic.shards}
    async with client.reader("clicks") as reader:
        assert {position.at_end for position in reader.shards().values()} == {False}
        await take(reader, 10)
        await until(lambda: all(position.at_end for position in reader.shards().values()))
        assert reader.shards() == {shard: ShardPosition(end, True) for shard, end in ends.items()}
        (new,) = await publish(client, range(1))
        await until(lambda: not reader.shards()[new.shard].at_end)
        assert reader.shards()[new.shard].next_offset == new.offset
        await take(reader, 1)
        await until(lambda: reader.shards()[new.shard] == (ends[new.shard] + 1, True))


async def test_a_finished_shard_stays_until_those_that_continue_it_are_known(
    cluster: ScriptedCluster, client: Client, topic: Topic
) -> None:
    ids = await publish(client, range(10))
    first, second = topic.shards
    end = sum(id.shard == first for id in ids)
    async with client.reader("clicks") as reader:
        await take(reader, 10)
        await until(lambda: reader.shards()[first].at_end)
        cluster.on_resolve = lambda topic: error("UNAVAILABLE")
        children = {child.shard_id for child in cluster.split(topic, topic.shards[first])}
        await until(lambda: not reader.shards()[first].at_end)
        assert reader.shards()[first] == (end, False)
        assert set(reader.shards()) == {first, second}
        cluster.on_resolve = lambda topic: None
        cluster.push(topic)
        await publish(client, range(10, 40))
        await take(reader, 30)
        assert set(reader.shards()) == {second, *children}


async def test_a_reader_of_some_shards_reads_no_other(cluster: ScriptedCluster, client: Client, topic: Topic) -> None:
    """Not even those that it continues, or that continue it."""
    await publish(client, range(20))
    first, _second = topic.shards.values()
    parts = cluster.split(topic, first)
    ids = await publish(client, range(20, 40))
    [only, *_] = [part.shard_id for part in parts]
    wanted = [message.offset for message in ids if message.shard == only]
    async with client.reader("clicks", stop=LATEST, shards=(only,), start={only: wanted[1]}, prefetch=1) as reader:
        assert [message.id async for message in reader] == [MessageId(only, offset) for offset in wanted[1:]]
    with pytest.raises(InvalidArgument, match="no such shard"):
        async with client.reader("clicks", shards=(999,)):
            pass


async def test_a_stream_consumer_knows_what_its_user_has_got(
    cluster: ScriptedCluster, client: Client, topic: Topic
) -> None:
    first, second = topic.shards
    await publish(client, range(10))
    async with client.stream_consumer("clicks", subscription="s", start=EARLIEST) as consumer:
        topic_consumer = topic_consumer_of(consumer)
        received: list[Message] = []
        while len(received) < 10:
            assert not all(shard.at_end for shard in topic_consumer.received().values())
            received += await consumer.receive_batch(3, timeout=5)
        for shard in topic.shards.values():
            [session] = shard.subscriptions["s"].sessions
            notice = broker_pb2.ConsumerNotice(handle=session.handle, caught_up_to=shard.end)
            session.stream.send(broker_pb2.ConsumeResponse(notices=[notice]))
        await until(lambda: all(shard.at_end for shard in topic_consumer.received().values()))
        assert topic_consumer.received() == {shard: ReceivedShard((), True, False) for shard in (first, second)}
        children = {child.shard_id for child in cluster.split(topic, topic.shards[first])}
        await until(lambda: topic_consumer.received().keys() == {first, second, *children})
        await until(lambda: topic_consumer.received()[first].finished)
        assert {topic_consumer.received()[child].parents for child in children} == {(first,)}


async def test_a_broker_that_ignores_the_key_is_refused(client: Client, topic: Topic) -> None:
    """The scripted broker knows as little of keys as one of 0.6.0."""
    await publish(client, range(10))
    with pytest.raises(OperationRefused, match="too old to read one key"):
        await client.reader("clicks", key="a").__aenter__()
