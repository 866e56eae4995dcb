"""A reader of one key gets exactly that key's messages, in order, and can resume after any of them."""

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest

from magnetar.client import (
    LATEST,
    After,
    Client,
    InvalidArgument,
    MagnetarError,
    Message,
    OperationRefused,
    Reader,
    connect,
    sync,
)
from magnetar.client._fetcher.key_fetcher import KeyFetcher
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.shard import key_reader
from magnetar.shard.key_index import KeyIndex
from magnetar.wire.batch import decode_batch
from magnetar.wire.slots import SLOTS, slot_of_rare
from testing import pulsar
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import until
from testing.kafka_client import RawKafkaClient
from testing.open_transaction import OpenTransaction, publish_aborted
from testing.ports import free_port
from testing.record_batches import KafkaRecord, record_batch

TOPIC = "public/default/progress"
KEY = "job"
TWIN = next(key for key in map(str, itertools.count()) if slot_of_rare(key.encode()) == slot_of_rare(KEY.encode()))
"""Another key with the same slot."""
KEYS = [KEY, TWIN, "", "a", "b", "c"]
ANY_PORT = "127.0.0.1:0"


@pytest.fixture
async def broker(cluster):
    return await cluster.start_broker(segment_bytes=100_000, kafka_listen=ANY_PORT, pulsar_listen=ANY_PORT)


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        yield client


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def take(reader: Reader, count: int) -> list[Message]:
    return [await reader.receive(PATIENCE_S) for _ in range(count)]


async def stored(client: Client, key: str | None = KEY, **options) -> list[Message]:
    async with asyncio.timeout(PATIENCE_S), client.reader(TOPIC, key=key, stop=LATEST, **options) as reader:
        return [message async for message in reader]


def payloads(messages: list[Message]) -> list[bytes]:
    return [message.payload for message in messages]


def fields(messages: list[Message]) -> list[tuple]:
    return [(one.id, one.key, one.payload, one.deleted, one.properties, one.publish_time) for one in messages]


async def check_resumes(client: Client, messages: list[Message], key: str = KEY) -> None:
    for count, message in enumerate(messages):
        assert fields(await stored(client, key, start=After(str(message.id)))) == fields(messages[count + 1 :])
    assert fields(await stored(client, key, start=messages[-2].id)) == fields(messages[-2:])


async def publish_mixed(client: Client, rng: random.Random, sent: dict[str, list[bytes]]) -> None:
    """Publishes single messages, batches with many keys, compressed batches, tombstones and messages without keys."""
    for compression in ("none", "zstd"):
        async with client.producer(TOPIC, compression=compression) as producer:
            for size in (1, 1, 1, 1, 3, 20):
                keys = rng.choices([*KEYS, None], k=size)
                values = [b"%d" % rng.getrandbits(40) * 20 for _ in keys]
                await producer.send_many(values, keys)
                for key, value in zip(keys, values, strict=True):
                    sent.setdefault(key, []).append(value)
            await producer.delete(key := rng.choice(KEYS[:2]))
            sent.setdefault(key, []).append(b"")


async def kafka_publish(broker, partition: int, *records: KafkaRecord, codec: int = 0) -> None:
    async with RawKafkaClient(f"127.0.0.1:{broker.protocols[0].port}") as kafka:
        await kafka.ask(ApiKey.METADATA, version=1, topics=[{"name": "progress"}])
        batch = record_batch(records, codec=codec)
        data = [{"name": "progress", "partition_data": [{"index": partition, "records": [batch]}]}]
        response = await kafka.ask(ApiKey.PRODUCE, version=9, acks=-1, timeout_ms=60_000, topic_data=data)
    assert not response["responses"][0]["partition_responses"][0]["error_code"]


async def pulsar_producer(broker, stack: AsyncExitStack) -> pulsar.RawClient:
    producer = await pulsar.RawClient.open(pulsar.address_of(broker))
    stack.callback(producer.close)
    await producer.hello()
    await producer.producer(f"persistent://{TOPIC}")
    return producer


async def test_readers_follow_their_keys_through_splits_and_merges(client, stack, monkeypatch) -> None:
    on_wire, delivered = [], KeyFetcher.delivered

    def spy(self, delivery):
        on_wire.extend(
            key == self._key for one in delivery.batches or [delivery.batch] for key in decode_batch(one).keys
        )
        delivered(self, delivery)

    monkeypatch.setattr(KeyFetcher, "delivered", spy)
    rng, sent, topics = random.Random(1), {}, client.admin.topics
    readers = {key: await stack.enter_async_context(client.reader(TOPIC, key=key)) for key in KEYS}
    slow = await stack.enter_async_context(client.reader(TOPIC, key=KEY, prefetch=1))
    await publish_mixed(client, rng, sent)
    await topics.split(TOPIC, parts=3)
    await publish_mixed(client, rng, sent)
    await topics.merge(TOPIC, [one.shard for one in (await topics.describe(TOPIC)).shards if one.state == "OPEN"])
    await topics.split(TOPIC)
    await publish_mixed(client, rng, sent)
    everything = await stored(client, None)
    for key, reader in (*readers.items(), (KEY, slow)):
        expected = [message for message in everything if message.key == key]
        assert payloads(expected) == sent[key]
        assert fields(await take(reader, len(expected))) == fields(expected) == fields(await stored(client, key))
        assert await reader.receive_batch(timeout=0) == []
    await check_resumes(client, await stored(client))
    assert on_wire
    assert all(on_wire)


async def test_a_reader_continues_at_the_next_owner(cluster, broker, stack) -> None:
    other = await cluster.start_broker("broker1")
    client = await stack.enter_async_context(connect(f"{broker.address},{other.address}", timeout=PATIENCE_S))
    reader = await stack.enter_async_context(client.reader(TOPIC, key=KEY))
    producer = await stack.enter_async_context(client.producer(TOPIC))
    await producer.send_many([b"1", b"x", b"2"], [KEY, TWIN, KEY])
    assert payloads(await take(reader, 1)) == [b"1"]
    [owner] = [one for one in (broker, other) if any(shard.topic == TOPIC for shard in one.served)]
    await cluster.kill(owner)
    await cluster.end_session(owner)
    await producer.send_many([b"x", b"3"], [TWIN, KEY])
    assert payloads(await take(reader, 2)) == [b"2", b"3"]
    assert await reader.receive_batch(timeout=0) == []


async def test_an_append_costs_only_the_readers_of_its_keys_and_a_replay_is_shared(client, broker, stack, monkeypatch):
    calls, built, take_index, build = [], [], key_reader.KeyReader.take, KeyIndex.build
    monkeypatch.setattr(
        key_reader.KeyReader, "take", lambda one, *rest: calls.append(one.key) or take_index(one, *rest)
    )
    monkeypatch.setattr(
        KeyIndex, "build", lambda one, **options: built.append(one.first_offset) or build(one, **options)
    )
    producer = await stack.enter_async_context(client.producer(TOPIC))
    first = (await producer.send_many([b"old"] * 30, range(30)))[0]
    readers = [await stack.enter_async_context(client.reader(TOPIC, key=key)) for key in range(30)]
    assert [(await reader.receive(PATIENCE_S)).key for reader in readers] == list(map(str, range(30)))
    shard = await broker.shard(TOPIC, first.shard)
    assert (built, len(shard.log.on_end)) == ([0], 1)
    calls.clear()
    for key in ("nobody", 7):
        await producer.send(b"new", key=key)
    assert payloads(await take(readers[7], 1)) == [b"new"]
    assert calls == [b"7"]
    await stack.aclose()
    await eventually(lambda: not shard.readers)
    assert not shard.log.on_end


async def test_the_position_of_a_quiet_key_stays_ahead_of_retention(client, broker, stack, monkeypatch) -> None:
    monkeypatch.setattr(key_reader, "PROGRESS_S", 0.01)
    producer = await stack.enter_async_context(client.producer(TOPIC))
    reader = await stack.enter_async_context(client.reader(TOPIC, key=KEY))
    first = await producer.send(b"1", key=KEY)
    await take(reader, 1)
    for number in range(8):
        await producer.send(random.Random(number).randbytes(60_000), key=TWIN)
    assert await stored(client, "absent") == []
    await eventually(lambda: reader.shards() == {first.shard: (9, True)})
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000)
    shard = await broker.shard(TOPIC, first.shard)

    async def is_trimmed() -> bool:
        await broker.served.trim()
        return shard.log.start_offset > 1

    await until(is_trimmed)
    broker.served.release(shard, "the test reopens it")
    await producer.send(b"2", key=KEY)
    assert payloads(await take(reader, 1)) == payloads(await stored(client)) == [b"2"]
    with pytest.raises(InvalidArgument, match="start at the earliest message"):
        await stored(client, start=After(first))


async def test_a_reader_gets_only_committed_messages_and_stops_after_an_open_transaction(client, stack) -> None:
    producer = await stack.enter_async_context(client.producer(TOPIC))
    reader = await stack.enter_async_context(client.reader(TOPIC, key=KEY))
    await publish_aborted(client, producer, b"aborted", key=KEY)
    transaction = await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, [b"1", b"x"], [KEY, TWIN]))
    await producer.send(b"2", key=KEY)
    late = await stack.enter_async_context(client.reader(TOPIC, key=KEY, start=LATEST))
    bounded = await stack.enter_async_context(client.reader(TOPIC, key=KEY, stop=LATEST))
    assert await reader.receive_batch(timeout=0.05) == []
    await producer.send(b"3", key=KEY)
    await transaction.commit()
    assert payloads(await take(reader, 3)) == [b"1", b"2", b"3"]
    assert payloads(await take(late, 1)) == [b"3"]
    assert [message.payload async for message in bounded] == [b"1", b"2"]


@pytest.mark.parametrize("partitions", [None, pytest.param(2, marks=pytest.mark.long)])
async def test_a_reader_does_not_get_what_compaction_has_removed(client, partitions) -> None:
    await client.admin.topics.create(TOPIC, partitions=partitions)
    await client.admin.topics.policy(TOPIC, cleanup="compact", compaction_lag=0)
    async with client.producer(TOPIC) as producer:
        first, *_ = await producer.send_many([b"1", b"x", b"2", b"y", b"z"], [KEY, "a", KEY, "b", TWIN])
        await producer.delete(TWIN)
    assert payloads(await stored(client)) == [b"1", b"2"]
    await client.admin.topics.compact(TOPIC, wait=True)
    assert payloads(await stored(client)) == payloads(await stored(client, start=After(first))) == [b"2"]
    assert [message.deleted for message in await stored(client, TWIN)] == [True]


async def test_a_key_is_followed_in_every_partition_in_the_order_of_publishing(client, broker, stack) -> None:
    await client.admin.topics.create(TOPIC, partitions=3)
    reader = await stack.enter_async_context(client.reader(TOPIC, key=KEY))
    producer = await stack.enter_async_context(client.producer(TOPIC))
    seen = []
    for number, partition in enumerate([None, 2, 0, 1, 4, None, 3]):
        if partition == 4:
            await client.admin.topics.add_partitions(TOPIC, total=5)
        if partition is None:
            await producer.send_many([b"x", b"%d" % number], [TWIN, KEY])
        else:
            records = KafkaRecord(b"x", TWIN.encode()), KafkaRecord(b"%d" % number, KEY.encode()), KafkaRecord(b"x")
            await kafka_publish(broker, partition, *records, codec=number % 2)
        seen += await take(reader, 1)
    assert payloads(seen) == [b"%d" % number for number in range(7)]
    assert fields(await stored(client)) == fields(seen)
    await check_resumes(client, seen)
    with pytest.raises(InvalidArgument, match="not a message of the reader's key"):
        await stored(client, TWIN, start=After(seen[1].id))


async def test_a_reader_notices_that_its_topic_has_got_partitions(client, broker, stack) -> None:
    shards = (await client.admin.topics.create(TOPIC, shards=2)).shards
    reader = await stack.enter_async_context(client.reader(TOPIC, key=KEY, start=LATEST))
    producer = await stack.enter_async_context(client.producer(TOPIC))
    first = await producer.send(b"native", key=KEY)
    seen = await take(reader, 1)
    assert list(reader.shards()) == [first.shard]
    [other] = {one.shard for one in shards} - {first.shard}
    with pytest.raises(InvalidArgument, match="not a message of the reader's key"):
        await stored(client, start=After(f"{other}:0"))
    await kafka_publish(broker, int(slot_of_rare(KEY.encode()) < SLOTS // 2), KafkaRecord(b"kafka", KEY.encode()))
    seen += await take(reader, 1)
    assert [(one.id.shard, one.payload) for one in seen] == [(first.shard, b"native"), (other, b"kafka")]
    await check_resumes(client, seen)


async def test_pulsar_messages_are_selected_by_their_keys_or_refused(client, broker, stack) -> None:
    producer, key = await pulsar_producer(broker, stack), KEY.encode()
    items = [{"value": b"1", "key": key, "ordering_key": b"o"}, {"value": b"x", "key": b"o", "ordering_key": key}]
    await producer.publish(items)
    await producer.publish(b"2", 2, key=key, encryption_keys=[b"k"])
    await producer.publish(b"x", 3, key=b"a", encryption_keys=[b"k"])
    producer.send(b"x", 4, key=b"large", chunked_id="c", chunk_index=0, chunk_count=2)
    await producer.publish(b"x", 4, key=b"large", chunked_id="c", chunk_index=1, chunk_count=2)
    assert payloads(await stored(client)) == [b"1", b"2"]
    with pytest.raises(MagnetarError, match="chunk of a large message"):
        await stored(client, "large")
    waiting = await stack.enter_async_context(client.reader(TOPIC, key=KEY, start=LATEST))
    await producer.publish(b"several keys", 5, key=key, batch_size=3, encryption_keys=[b"k"])
    await producer.publish(b"3", 8, key=key)
    with pytest.raises(OperationRefused, match="encrypted several messages") as refusal:
        await take(waiting, 1)
    after = After(str(refusal.value).partition("id=`")[2].partition("`")[0])
    assert payloads(await stored(client, start=after)) == [b"3"]


@dataclass
class Step:
    percent: int


async def test_a_blocking_reader_decodes_values_under_a_rate_limit(client, broker) -> None:
    async with client.producer(TOPIC, schema=Step) as producer:
        await producer.send_many([Step(number) for number in range(60)], [KEY, TWIN] * 30)
    await client.admin.limits.namespace("public/default", delivery_messages=25)

    def read() -> list[Message]:
        with sync.connect(broker.address) as blocking, blocking.reader(TOPIC, key=KEY, stop=LATEST, schema=Step) as one:
            return list(one)

    messages = await asyncio.to_thread(read)
    assert [message.value for message in messages] == [Step(number) for number in range(0, 60, 2)]
    assert len({message.batch for message in messages}) > 1


@pytest.mark.parametrize("key", [1.5, "k" * 8_193])
async def test_an_invalid_key_is_refused_before_any_request(key) -> None:
    async with connect(f"127.0.0.1:{free_port()}") as client:
        with pytest.raises(InvalidArgument, match="key"):
            client.reader(TOPIC, key=key)
