"""Partitions are added to a topic while Kafka clients and native clients use it."""

import asyncio
from dataclasses import replace

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions

from magnetar.broker.tier.restore import is_valid_layout
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.partitions import Partitions, partition_shards, with_added_shards
from magnetar.client import LATEST, OperationRefused
from magnetar.kafka.partitions.topic_ids import TopicIds
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.store import MetadataUnavailable
from magnetar.node.authorization import Caller
from testing.broker_world import KEYSPACE, PATIENCE_S, TOPIC
from testing.kafka_client import RawKafkaClient
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch

KEYS = [f"key{number}" for number in range(30)]


async def listed(bootstrap: str, *names: str) -> tuple[int, int]:
    """Returns the error code and the number of partitions of the only topic. Without names, all topics are listed."""
    options = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": False}
    async with RawKafkaClient(bootstrap) as client:
        response = await client.ask(ApiKey.METADATA, topics=[{"name": name} for name in names] or None, **options)
    (topic,) = response["topics"]
    return topic["error_code"], len(topic["partitions"])


def fail_second_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    add_some, calls = PartitionRecords._add_some, []

    async def failing(self, *arguments) -> None:
        calls.append(arguments)
        if len(calls) == 2:
            raise MetadataUnavailable("no response")
        await add_some(self, *arguments)

    monkeypatch.setattr(PartitionRecords, "_add_some", failing)


@pytest.mark.slow
async def test_existing_partitions_keep_their_offsets_and_group_positions(broker, bootstrap, native):
    await native.admin.topics.create("orders", partitions=4)
    old = [TopicPartition("orders", number) for number in range(4)]
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for number in (0, 1, 1, 2, 2, 2, 3, 3, 3, 3):
            await producer.send_and_wait("orders", b"old", partition=number)
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id="billing", enable_auto_commit=False) as consumer:
        consumer.assign(old)
        await consumer.commit({partition: partition.partition for partition in old})
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
    await admin.start()
    try:
        await admin.create_partitions({"orders": NewPartitions(6)})
    finally:
        await admin.close()
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as producer:
        for number in (4, 5):
            assert (await producer.send_and_wait("orders", b"new", partition=number)).offset == 0
    options = {"group_id": "billing", "auto_offset_reset": "earliest"}
    async with AIOKafkaConsumer("orders", bootstrap_servers=bootstrap, **options) as consumer:
        found = [await consumer.getone() for _ in range(6)]
    places = sorted((record.partition, record.offset) for record in found)
    assert places == [(0, 0), (1, 1), (2, 2), (3, 3), (4, 0), (5, 0)]


async def test_the_keys_of_native_producers_stay_in_the_partitions_of_an_older_topic(broker, native):
    await native.admin.topics.create("orders", shards=2)
    await broker.topics.with_partitions(TOPIC)
    async with native.producer("orders") as running:
        before = [(await running.send(b"", key=key)).shard for key in KEYS]
        assert await native.admin.topics.add_partitions("orders", total=5) == 3
        async with native.producer("orders", name="new") as new:
            for producer in (new, running):
                assert [(await producer.send(b"", key=key)).shard for key in KEYS] == before
                assert {(await producer.send(b"")).shard for _ in range(10)} <= set(before)


@pytest.mark.parametrize("kind", ["reader", "stream", "key-ordered queue"])
@pytest.mark.parametrize("is_running", [True, False])
async def test_native_consumers_get_all_messages_of_added_partitions(broker, native, kind, is_running):
    await native.admin.topics.create("orders", partitions=1)
    consumer = {
        "reader": lambda: native.reader("orders", start=LATEST, create=False),
        "stream": lambda: native.stream_consumer("orders", subscription="audit", start=LATEST),
        "key-ordered queue": lambda: native.queue_consumer("orders", subscription="jobs", key_ordered=True),
    }[kind]()
    if not is_running:
        await native.admin.topics.add_partitions("orders", total=3)
    async with consumer, asyncio.timeout(PATIENCE_S):
        await native.admin.topics.add_partitions("orders", total=3)
        await KafkaReader(broker).publish(record_batch([KafkaRecord(b"", key=key.encode()) for key in KEYS]), 2)
        assert sorted([(await consumer.receive()).key for _ in KEYS]) == sorted(KEYS)


async def test_an_interrupted_addition_is_invisible_and_can_be_repeated(broker, bootstrap, monkeypatch):
    before = await broker.topics.create(TOPIC, 4, Partitions())
    fail_second_transaction(monkeypatch)
    with pytest.raises(MetadataUnavailable):
        await broker.partitions.add(before, 1_024)
    assert len((await broker.topics.get(TOPIC)).shards) == 68
    assert await listed(bootstrap, "orders") == (ErrorCode.NONE, 4)
    after = await broker.partitions.add(before, 1_024)
    assert await listed(bootstrap, "orders") == (ErrorCode.NONE, 1_024)
    assert partition_shards(after)[:4] == partition_shards(before)
    assert is_valid_layout(after)
    assert await KafkaReader(broker).publish(record_batch([KafkaRecord(b"last")]), 1_023) == 0


async def test_a_large_topic_appears_with_all_its_partitions_or_not_at_all(broker, bootstrap, monkeypatch):
    fail_second_transaction(monkeypatch)
    with pytest.raises(MetadataUnavailable):
        await broker.partitions.create(TOPIC, 200, Partitions(), Caller())
    assert await listed(bootstrap) == (ErrorCode.LEADER_NOT_AVAILABLE, 0)
    assert await listed(bootstrap, "orders") == (ErrorCode.NONE, 200)


async def test_concurrent_additions_end_at_the_higher_number(broker):
    record = await broker.topics.create(TOPIC, 1, Partitions())
    await asyncio.gather(*(broker.partitions.add(record, count) for count in (100, 3, 150, 150)))
    after = await broker.topics.get(TOPIC)
    assert len(set(partition_shards(after))) == len(after.shards) == after.partitions == 150


async def test_the_topic_id_stays_if_an_added_shard_has_a_lower_id(cluster, broker):
    """Each broker takes shard ids from its own block."""
    record = await broker.topics.create(TOPIC, 1, Partitions())
    record = replace(record, shards=(replace(record.shards[0], shard_id=5_000),))
    ids = TopicIds(broker.topics, cluster.store, KEYSPACE, "public/default")
    assert await ids.id_of(with_added_shards(record, [7], 2, 0)[0]) == await ids.id_of(record)


async def test_what_cannot_be_added_is_refused_with_a_remedy(native):
    topics = native.admin.topics
    await topics.create("elastic", shards=2)
    await topics.create("orders", partitions=3)
    with pytest.raises(OperationRefused, match="magnetar topics split"):
        await topics.add_partitions("elastic", total=3)
    with pytest.raises(OperationRefused, match="cannot be reduced"):
        await topics.add_partitions("orders", total=2)
    assert await topics.add_partitions("orders", total=9, dry_run=True) == 6
    assert await topics.add_partitions("orders", total=3) == 0
    assert len((await topics.describe("orders")).partitions) == 3
