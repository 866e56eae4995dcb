"""Real clients read a compacted topic that has gaps at its start, in its middle, inside batches and at its end."""

import asyncio
import time

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import TopicPartition as AIOTopicPartition
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.admin import NewTopic as AIONewTopic
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka import TopicPartition as ConfluentTopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource
from kafka import KafkaConsumer, TopicPartition
from kafka.record import MemoryRecords

from magnetar.catalog.partitions import Partitions
from magnetar.client import OperationRefused
from magnetar.kafka.protocol.apis import ApiKey
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_client import RawKafkaClient

TOPIC = "public/default/table"
HEADERS = [("h", b"1"), ("h", b"2")]
KEYS = "xx" + "axbxc" + "x" * 40 + "d" + "xexfx" + "x"
"""The keys by offset. A Kafka client publishes the first 48 messages, and the last message deletes `x`."""
END = len(KEYS)
LEFT = [(offset, key, b"%d" % offset * 30) for offset, key in enumerate(KEYS) if key != "x"]
STARTS = (0, 3, 20, END - 2)


def left_from(start: int) -> list[tuple[int, str, bytes]]:
    return [one for one in LEFT if one[0] >= start]


@pytest.fixture
async def gaps(bootstrap, native, request, removes_last_tombstone) -> None:
    admin = AIOKafkaAdminClient(bootstrap_servers=bootstrap)
    await admin.start()
    settings = {"cleanup.policy": "compact", "delete.retention.ms": "0"}
    await admin.create_topics([AIONewTopic("table", 1, 1, topic_configs=settings)])
    await admin.close()
    codec = getattr(request, "param", None)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, compression_type=codec) as producer:
        for offsets in (range(2), range(2, 48)):
            batch = producer.create_batch()
            for n in offsets:
                batch.append(key=KEYS[n].encode(), value=b"%d" % n * 30, timestamp=1000 + n, headers=HEADERS)
            await (await producer.send_batch(batch, "table", partition=0))
    async with native.producer(TOPIC) as producer:
        await producer.send_many([b"%d" % n * 30 for n in range(48, END - 1)], list(KEYS[48:-1]))
        await producer.delete("x")
    await native.admin.topics.compact(TOPIC, wait=True)


@pytest.mark.parametrize("gaps", [None, "zstd"], indirect=True)
@pytest.mark.parametrize("isolation", ["read_uncommitted", "read_committed"])
async def test_librdkafka_reads_across_gaps_to_the_end(gaps, bootstrap, isolation):
    def read(start: int) -> None:
        settings = {"group.id": "none", "enable.partition.eof": True, "check.crcs": True, "fetch.wait.max.ms": 10}
        consumer = Consumer({"bootstrap.servers": bootstrap, "isolation.level": isolation, **settings})
        try:
            partition, found = ConfluentTopicPartition("table", 0, start), []
            consumer.assign([partition])
            while (record := consumer.poll(PATIENCE_S)).error() is None:
                found.append((record.offset(), record.key().decode(), record.value()))
                assert record.headers() == (HEADERS if record.offset() < 48 else None)
            assert (record.error().code(), record.offset()) == (KafkaError._PARTITION_EOF, END)
            assert (found, consumer.position([partition])[0].offset) == (left_from(start), END)
        finally:
            consumer.close()

    for start in STARTS:
        await asyncio.to_thread(read, start)


async def test_kafka_python_reads_across_gaps_to_the_end(gaps, bootstrap):
    def read() -> None:
        consumer, partition = (
            KafkaConsumer(bootstrap_servers=bootstrap, fetch_max_wait_ms=10),
            TopicPartition("table", 0),
        )
        try:
            consumer.assign([partition])
            for start in STARTS:
                consumer.seek(partition, start)
                found, deadline = [], time.monotonic() + PATIENCE_S
                while consumer.position(partition) < END and time.monotonic() < deadline:
                    found += consumer.poll(50).get(partition, [])
                assert [(one.offset, one.key.decode(), one.value) for one in found] == left_from(start)
                assert consumer.position(partition) == END
        finally:
            consumer.close()

    await asyncio.to_thread(read)


@pytest.mark.parametrize("isolation", ["read_uncommitted", "read_committed"])
async def test_aiokafka_reads_across_gaps_and_finds_no_removed_message_by_time(gaps, bootstrap, isolation):
    partition = AIOTopicPartition("table", 0)
    options = {"isolation_level": isolation, "fetch_max_wait_ms": 10, "max_partition_fetch_bytes": 1}
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, **options) as consumer, asyncio.timeout(PATIENCE_S):
        consumer.assign([partition])
        for start in STARTS:
            consumer.seek(partition, start)
            found = []
            while await consumer.position(partition) < END:
                found += (await consumer.getmany(timeout_ms=50)).get(partition, [])
            assert [(one.offset, one.key.decode(), one.value) for one in found] == left_from(start)
            assert all(one.timestamp == 1000 + one.offset for one in found if one.offset < 48)
        for time_ms, offset in ((1, 2), (1003, 4), (1007, 47), (1048, 49)):
            assert (await consumer.offsets_for_times({partition: time_ms}))[partition].offset == offset


@pytest.mark.parametrize("version", [4, 10, 11])
async def test_only_a_recent_client_gets_a_marker_and_only_for_a_gap_at_the_end(gaps, bootstrap, version):
    async with RawKafkaClient(bootstrap) as client:
        for start in (*STARTS, END - 1):
            position, found = start, []
            while position < END:
                partitions = [{"partition": 0, "fetch_offset": position, "partition_max_bytes": 1}]
                topics = [{"topic": "table", "partitions": partitions}]
                options = {"max_wait_ms": 0, "min_bytes": 1, "forgotten_topics_data": []}
                response = await client.ask(ApiKey.FETCH, version=version, topics=topics, **options)
                batch = MemoryRecords(bytes(response["responses"][0]["partitions"][0]["records"])).next_batch()
                assert batch.validate_crc()
                records = list(batch)
                assert records
                found += [one.offset for one in records if one.offset >= position]
                position = batch.base_offset + batch.last_offset_delta + 1
            assert found == [offset for offset, *_ in left_from(start)] + [END - 1] * (version == 11)


@pytest.mark.parametrize("codec", ["none", "lz4"])
async def test_a_record_without_a_key_is_rejected(gaps, bootstrap, codec):
    def publish() -> list[str | None]:
        producer, errors = Producer({"bootstrap.servers": bootstrap, "compression.type": codec}), []
        for key in (None, b""):
            producer.produce(
                "table", bytes(500), key, on_delivery=lambda error, _: errors.append(error and error.name())
            )
            producer.flush(PATIENCE_S)
        return errors

    assert await asyncio.to_thread(publish) == ["INVALID_RECORD", None]


async def test_a_producer_learns_which_records_of_a_rejected_batch_have_no_key(gaps, bootstrap):
    def publish() -> list[str]:
        producer, errors = Producer({"bootstrap.servers": bootstrap, "linger.ms": 60_000}), []
        producer.list_topics("table", PATIENCE_S)
        for key in (b"a", None, b"b", None):
            producer.produce("table", b"", key, partition=0, on_delivery=lambda error, _: errors.append(error.name()))
        producer.flush(PATIENCE_S)
        return errors

    assert await asyncio.to_thread(publish) == ["_INVALID_DIFFERENT_RECORD", "INVALID_RECORD"] * 2


def configure(bootstrap: str, **settings: str) -> dict[str, str]:
    """Changes settings of the topic, and returns all of its settings."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    changes = [
        ConfigEntry(name.replace("_", "."), value, incremental_operation=AlterConfigOpType.SET)
        for name, value in settings.items()
    ]
    resource = ConfigResource("topic", "table", incremental_configs=changes)
    if changes:
        admin.incremental_alter_configs([resource])[resource].result(PATIENCE_S)
    return {name: one.value for name, one in admin.describe_configs([resource])[resource].result(PATIENCE_S).items()}


async def test_kafka_settings_and_the_policy_show_the_same_values(broker, bootstrap, native):
    await native.admin.topics.create(TOPIC, partitions=1)
    await native.admin.topics.policy(TOPIC, cleanup="compact,delete", tombstone_retention=5)
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
    shown = await asyncio.to_thread(configure, bootstrap)
    assert (shown["cleanup.policy"], shown["delete.retention.ms"]) == ("compact,delete", "5000")
    await asyncio.to_thread(configure, bootstrap, min_compaction_lag_ms="7000", min_cleanable_dirty_ratio="0.1")
    policy = await native.admin.topics.policy(TOPIC)
    assert (policy.compaction_lag.seconds, policy.compaction_ratio, policy.tombstone_retention.seconds) == (7, 0.1, 5)
    with pytest.raises(KafkaException, match=r"INVALID_CONFIG.*would exceed the maximum"):
        await asyncio.to_thread(configure, bootstrap, max_compaction_lag_ms="1")
    await asyncio.to_thread(configure, bootstrap, cleanup_policy="delete")
    assert (await native.admin.topics.policy(TOPIC)).cleanup == "delete"


@pytest.mark.parametrize("by", ["operator", "kafka"])
async def test_a_topic_of_an_earlier_release_is_compacted_only_on_request(broker, bootstrap, native, by):
    settings = (("cleanup.policy", "compact"), ("min.compaction.lag.ms", "9000"))
    await broker.topics.create(TOPIC, 1, Partitions(settings=settings))
    await asyncio.to_thread(configure, bootstrap, delete_retention_ms="4000")
    async with native.producer(TOPIC) as producer:
        await producer.send(b"no key")
    with pytest.raises(OperationRefused, match="--requested"):
        await native.admin.topics.compact(TOPIC)
    assert any("--requested --yes" in notice for notice in (await native.admin.cluster.health()).notices)
    if by == "operator":
        await native.admin.topics.compact(TOPIC, requested=True)
    else:
        await asyncio.to_thread(configure, bootstrap, cleanup_policy="compact")
    policy = await native.admin.topics.policy(TOPIC)
    assert (policy.cleanup, policy.compaction_lag.seconds, policy.tombstone_retention.seconds) == ("compact", 9, 4)
