"""Clients of a topic whose shards split and merge while it is used: each message once, each key in order, no error."""

import asyncio
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from datetime import timedelta

import pytest

from magnetar.broker.broker import Broker
from magnetar.client import EARLIEST, LATEST, Client, Message, MessageId, connect
from magnetar.client._producer.receipts import EndOf
from magnetar.client.consumer import topic_consumer_of
from magnetar.client.positions import start_position
from magnetar.metadata.cluster.backup import restored
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.model.keyspace import COUNTER_SHARD
from magnetar.metadata.model.records import IDS_SKIPPED
from magnetar.metadata.store import Put
from magnetar.v1 import admin_pb2, metadata_pb2
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC, Calls, Cluster

KEYS = 8
EACH = 40
"""Messages before and after each cut."""
CUTS = 4
TOTAL = EACH * (CUTS + 1)


class CutTopic:
    """A topic with one shard in the beginning, and a producer."""

    def __init__(self, calls: Calls, client: Client) -> None:
        self._calls = calls
        self._client = client
        self.sent = 0

    async def publish(self, count: int) -> None:
        async with self._client.producer(TOPIC) as producer:
            numbers = range(self.sent, self.sent + count)
            await producer.send_many([b"%d" % n for n in numbers], keys=[f"k{n % KEYS}" for n in numbers])
        self.sent += count

    async def open_shards(self) -> list[int]:
        layout = await self._calls.resolve()
        shards = sorted(layout.shards, key=lambda shard: shard.first_slot)
        return [shard.shard_id for shard in shards if shard.state == metadata_pb2.SHARD_STATE_OPEN]

    async def split(self) -> None:
        first, *_ = await self.open_shards()
        request = admin_pb2.SplitShardRequest(topic=TOPIC, shard_id=first, mark=secrets.token_bytes(16))
        await self._calls.admin("SplitShard", request, admin_pb2.SplitShardResponse)

    async def merge(self) -> None:
        request = admin_pb2.MergeShardsRequest(
            topic=TOPIC, shard_ids=(await self.open_shards())[:2], mark=secrets.token_bytes(16)
        )
        await self._calls.admin("MergeShards", request, admin_pb2.MergeShardsResponse)

    async def use(self) -> None:
        """Publish before, between and after two splits and two merges."""
        await self.publish(EACH)
        for cut in (self.split, self.split, self.merge, self.merge):
            await cut()
            await self.publish(EACH)


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
async def topic(broker: Broker, connect: Callable[[Broker], Calls], client: Client) -> CutTopic:
    calls = connect(broker)
    await calls.resolve()
    return CutTopic(calls, client)


def by_key(messages: list[Message]) -> dict[object, list[int]]:
    found = defaultdict(list)
    for message in messages:
        found[message.key].append(int(message.payload))
    return found


def in_order(first: int, stop: int = TOTAL) -> dict[str, list[int]]:
    """What each key has of the messages first <= number < stop."""
    return {f"k{key}": [number for number in range(first, stop) if number % KEYS == key] for key in range(KEYS)}


async def take(consumer: object, count: int) -> list[Message]:
    return [await consumer.receive(timeout=PATIENCE_S) for _ in range(count)]  # type: ignore[attr-defined]


@pytest.mark.parametrize("acks_every", [1, 70, None])
async def test_a_stream_gets_every_key_in_order_however_late_it_acknowledges(
    client: Client, topic: CutTopic, acks_every: int | None
) -> None:
    async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
        using = asyncio.create_task(topic.use())
        messages = []
        for number in range(TOTAL):
            messages.append(await consumer.receive(timeout=PATIENCE_S))
            if acks_every and number % acks_every == 0:
                consumer.ack(messages[-1])
        await using
    assert by_key(messages) == in_order(0)


@pytest.mark.slow
async def test_queues_and_readers_get_every_message_once(client: Client, topic: CutTopic) -> None:
    async with (
        client.queue_consumer(TOPIC, subscription="q", start=EARLIEST) as queue,
        client.queue_consumer(TOPIC, subscription="ordered", start=EARLIEST, key_ordered=True) as ordered,
        client.reader(TOPIC, start=EARLIEST) as reader,
    ):

        async def work(consumer: object) -> list[Message]:
            messages = []
            for _ in range(TOTAL):
                messages.append(await consumer.receive(timeout=PATIENCE_S))  # type: ignore[attr-defined]
                consumer.ack(messages[-1])  # type: ignore[attr-defined]
            return messages

        any_order, key_order, read, _ = await asyncio.gather(
            work(queue), work(ordered), take(reader, TOTAL), topic.use()
        )
    assert sorted(int(message.payload) for message in any_order) == list(range(TOTAL))
    assert by_key(key_order) == by_key(read) == in_order(0)


async def test_a_topic_that_was_cut_is_read_to_its_end_in_order(client: Client, topic: CutTopic) -> None:
    await topic.use()
    async with client.reader(TOPIC, start=EARLIEST, stop=LATEST) as reader:
        assert by_key([message async for message in reader]) == in_order(0)
    described = await client.admin.topics.describe(TOPIC)
    assert [cut.kind for cut in described.cuts] == ["split", "split", "merge", "merge"]
    assert {cut.reason for cut in described.cuts} == {"an operator asked"}
    assert described.cuts[0].children[0].slots == (0, 32767)


async def test_the_next_consumer_continues_behind_what_was_acknowledged_in_all_shards(
    client: Client, topic: CutTopic
) -> None:
    """The acknowledgement of one message in the last shard covers every shard before it."""
    await topic.use()
    async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, TOTAL)
        assert by_key(messages) == in_order(0)
        await consumer.ack(messages[-1])
    await topic.publish(EACH)
    async with client.stream_consumer(TOPIC, subscription="s") as consumer:
        assert by_key(await take(consumer, EACH)) == in_order(TOTAL, TOTAL + EACH)


async def test_a_seek_delivers_all_shards_again_in_order(client: Client, topic: CutTopic) -> None:
    await topic.use()
    async with client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
        messages = await take(consumer, TOTAL)
        await consumer.seek(EARLIEST)
        await consumer.ack(messages[-1])
        assert by_key(await take(consumer, TOTAL)) == in_order(0)
        await consumer.seek(LATEST)
        await topic.publish(EACH)
        assert by_key(await take(consumer, EACH)) == in_order(TOTAL, TOTAL + EACH)


@pytest.mark.slow
@pytest.mark.parametrize("key_ordered", [False, True], ids=["stream", "queue"])
async def test_a_seek_while_shards_are_cut_begins_again_in_all_of_them(
    client: Client, topic: CutTopic, key_ordered: bool
) -> None:
    async with client.queue_consumer(TOPIC, subscription="keeper", start=EARLIEST):
        pass
    if key_ordered:
        opening = client.queue_consumer(TOPIC, subscription="s", start=EARLIEST, key_ordered=True)
    else:
        opening = client.stream_consumer(TOPIC, subscription="s", start=EARLIEST)
    async with opening as consumer:
        using = asyncio.create_task(topic.use())
        for _ in range(EACH + 5):
            consumer.ack(await consumer.receive(timeout=PATIENCE_S))
        await consumer.seek(EARLIEST)
        messages = []
        for _ in range(TOTAL):
            messages.append(await consumer.receive(timeout=PATIENCE_S))
            consumer.ack(messages[-1])
        await using
    assert by_key(messages) == in_order(0)


async def test_a_queue_gets_everything_again_from_a_shard_that_has_heard_of_its_seek_before(
    client: Client, topic: CutTopic
) -> None:
    """As a child that the client finds during the seek: it may have delivered messages by then."""
    await topic.split()
    await topic.publish(EACH)
    async with client.queue_consumer(TOPIC, subscription="q", start=EARLIEST) as queue:
        for _ in range(2):
            for fetcher in topic_consumer_of(queue).open_fetchers:
                await EndOf(fetcher.seek(start_position(EARLIEST), b"mark"))
            assert sorted(int(message.payload) for message in await take(queue, EACH)) == list(range(EACH))


async def test_consumers_go_on_in_new_shards_after_a_restore_of_metadata_that_lacks_a_seek(
    cluster: Cluster, client: Client, topic: CutTopic
) -> None:
    await topic.publish(EACH)
    await client.admin.topics.policy(TOPIC, retention=timedelta(days=1))  # So the old shard stays.
    await client.admin.subscriptions.create(TOPIC, "s", type="queue", start=EARLIEST)
    keys = KEYSPACE.topic(TOPIC), KEYSPACE.subscription(TOPIC, "s")
    backup = [item for key in keys if (item := await cluster.store.get(key)) is not None]
    await client.admin.subscriptions.seek(TOPIC, "s", LATEST)
    await cluster.store.txn([], [Put(*restored(KEYSPACE, (item.key, item.value))) for item in backup])
    await topic.split()
    await topic.publish(EACH)
    async with client.queue_consumer(TOPIC, subscription="s", key_ordered=True) as consumer:
        got = []
        for _ in range(EACH):
            got += await take(consumer, 1)
            await consumer.ack(got[-1])
    assert by_key(got) == in_order(EACH, 2 * EACH)


async def test_shards_with_the_high_ids_that_follow_a_restore_are_split_and_merged(
    cluster: Cluster, client: Client
) -> None:
    await cluster.store.txn([], [Put(KEYSPACE.counter(COUNTER_SHARD), encode_counter(IDS_SKIPPED))])
    [shard] = (await client.admin.topics.create("later")).shards
    assert shard.shard >= IDS_SKIPPED
    halves = await client.admin.topics.split("later", shard.shard)
    [merged] = (await client.admin.topics.merge("later", [child.shard for child in halves.children])).children
    async with client.producer("later") as producer, client.queue_consumer("later", subscription="s") as consumer:
        stored = await producer.send(b"x")
        message = await consumer.receive(timeout=PATIENCE_S)
        await consumer.ack(message)
    assert message.id == stored == MessageId.parse(f"{merged.shard}:0")
