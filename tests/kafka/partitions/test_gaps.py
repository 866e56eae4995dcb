"""What older clients receive for offsets without messages. `clients/` runs the clients themselves."""

import asyncio
import math

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from kafka.record import MemoryRecords

from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.reader import PartitionRead
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_reader import KafkaReader
from testing.kafka_transactional_producer import RawProducer, retried
from testing.kafka_user import KafkaUser
from testing.record_batches import KafkaRecord, record_batch

KAFKA_PYTHON, KAFKA_GO = 4, 10


@pytest.fixture(autouse=True)
def searches_have_no_time_limit(monkeypatch) -> None:
    monkeypatch.setattr("magnetar.kafka.partitions.gaps.SEARCH_S", math.inf)
    monkeypatch.setattr("magnetar.kafka.partitions.reader.GAP_S", math.inf)


async def shard_of(broker, name: str = "orders"):
    topic = await broker.topics.get(f"public/default/{name}")
    return await broker.shard(topic.topic, topic.shards[0].shard_id)


async def fetch(broker, offset: int, version: int, *, uncommitted: bool = True) -> list[tuple[int, list[int], int]]:
    """Returns the attributes, the offsets of the records and the end of each batch that a single read finds."""
    read = PartitionRead(0, await shard_of(broker), offset, 1 << 20, uncommitted=uncommitted, version=version)
    await read.read(1 << 20, ConvertedBatches(), needs_one=True)
    assert not read.error
    batches = iter(MemoryRecords(b"".join(read.build_response()["records"])).next_batch, None)
    return [(one.attributes, [record.offset for record in one], one.next_offset) for one in batches]


async def abort(broker, client, count: int) -> None:
    producer = RawProducer(client, version=2)
    assert not await retried(producer.init)
    for _ in range(count):
        assert not await retried(lambda: producer.send("aborted"))
    assert not await retried(lambda: producer.end(commit=False))
    log = (await shard_of(broker)).log
    await eventually(lambda: log.stable_offset == log.end_offset)


async def compacted(broker, native, topic: str, keys: str) -> None:
    """Creates a topic with one compressed batch of these keys, followed by three removed offsets."""
    await native.admin.topics.create(topic, partitions=1)
    await native.admin.topics.policy(topic, cleanup="compact", tombstone_retention=0)
    for records in ([KafkaRecord(key.encode() * 500, key.encode()) for key in keys], [KafkaRecord(None, b"x")] * 3):
        if records:
            await KafkaReader(broker).publish(record_batch(records, codec=1), topic=topic)
    await native.admin.topics.compact(topic, wait=True)
    log = (await shard_of(broker, topic)).log
    await eventually(lambda: log.record.compaction.purged_to == log.end_offset)


@pytest.mark.parametrize("keys", ["a", "abc"])
async def test_the_batch_that_extends_over_a_gap_is_not_compressed(broker, native, removes_last_tombstone, keys):
    await compacted(broker, native, "orders", keys)
    assert await fetch(broker, len(keys), KAFKA_GO) == [(0, [len(keys) - 1], len(keys) + 3)]


async def test_kafka_go_is_not_sent_back_to_a_deleted_offset(broker, bootstrap, native, removes_last_tombstone):
    await compacted(broker, native, "orders", "abc")
    await asyncio.to_thread(KafkaUser(bootstrap).alter, "orders", "cleanup.policy", "compact,delete")
    await asyncio.to_thread(KafkaUser(bootstrap).delete_records, "orders", 3)
    assert await fetch(broker, 3, KAFKA_GO) == []


async def test_a_partition_that_once_had_a_transaction_gets_no_marker(broker, client, native):
    await abort(broker, client, 2)
    await native.admin.topics.policy("orders", cleanup="compact")
    await native.admin.topics.compact("orders", wait=True)
    assert await fetch(broker, 0, KAFKA_PYTHON) == []
    assert await fetch(broker, 0, KAFKA_GO) == await fetch(broker, 0, KAFKA_GO, uncommitted=False) == [(0, [], 2)]


async def test_a_search_for_the_message_before_a_long_gap_continues_at_the_next_read(broker, client, monkeypatch):
    monkeypatch.setattr("magnetar.kafka.partitions.gaps.SEARCH_READS_MAX", 15)
    await KafkaReader(broker).publish(record_batch([b"1", b"2"]))
    await abort(broker, client, 40)
    assert [await fetch(broker, 41, KAFKA_GO, uncommitted=False) for _ in range(3)] == [[], [], [(0, [1], 42)]]
    assert await fetch(broker, 41, KAFKA_GO) == [(0, [41], 42)]


@pytest.mark.parametrize(
    ("client_id", "keys", "start", "expected"),
    [
        ("faust-0.15.3", "ab", 0, {0: b"a", 1: b"b", 4: b"b"}),
        ("faust-0.15.3", "", 3, {}),
        ("other", "ab", 0, {0: b"a", 1: b"b"}),
        ("other", "", 0, {}),
    ],
)
async def test_only_faust_gets_a_substitute_for_the_removed_end_of_a_changelog(
    broker, bootstrap, native, removes_last_tombstone, client_id, keys, start, expected
):
    partition, found = TopicPartition("shop-carts-changelog", 0), []
    await compacted(broker, native, partition.topic, keys)
    options = {"client_id": client_id, "auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, **options) as consumer, asyncio.timeout(PATIENCE_S):
        consumer.assign([partition])
        assert await consumer.beginning_offsets([partition]) == {partition: start}
        while await consumer.position(partition) < len(keys) + 3:
            found += (await consumer.getmany(timeout_ms=50)).get(partition, [])
    assert {one.offset: one.key for one in found} == expected
    assert all(one.value == one.key * 500 for one in found)
