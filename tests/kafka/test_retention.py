"""How long messages are kept for Kafka clients, as their administrators say."""

import asyncio

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch

pytestmark = pytest.mark.usefixtures("deleting_finished")


def administrate(bootstrap):
    """`old` has kept everything until now; `table` is compacted."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    compacted = {"cleanup.policy": "compact", "retention.ms": "1"}
    topics = [NewTopic("old", 1, config={"retention.ms": "-1"}), NewTopic("table", 1, config=compacted)]
    for created in admin.create_topics(topics).values():
        created.result(PATIENCE_S)

    def shorten():
        change = ConfigEntry("retention.ms", "1", incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, "old", incremental_configs=[change])
        admin.incremental_alter_configs([resource])[resource].result(PATIENCE_S)
        return admin.describe_configs([resource])[resource].result(PATIENCE_S)["retention.ms"].value

    return shorten


async def test_a_shorter_retention_deletes_messages_and_a_compacted_topic_keeps_them(broker, bootstrap):
    shorten = await asyncio.to_thread(administrate, bootstrap)
    reader = KafkaReader(broker)
    for topic in ("old", "table"):
        await reader.publish(record_batch([KafkaRecord(b"1", key=b"a"), KafkaRecord(b"2", key=b"b")]), topic=topic)
        shard = await partition_at(broker, topic=f"public/default/{topic}")
        shard.log._appender.end_segment()  # As its size or its age does: whole segments are deleted.
        await eventually(lambda shard=shard: shard.log.record.segments[0].messages == 2)
    await broker.served.trim()
    assert [await reader.offset_at(-2, topic=topic) for topic in ("old", "table")] == [(0, 0, -1)] * 2
    assert await asyncio.to_thread(shorten) == "1"
    shard = await partition_at(broker, topic="public/default/old")
    await eventually(lambda: shard.log.keeping.retention_us == 1_000)
    async with asyncio.timeout(PATIENCE_S):
        while await reader.offset_at(-2, topic="old") != (0, 2, -1):  # The producers' table is stored before.
            await broker.served.trim()
    assert await reader.offset_at(-2, topic="table") == (0, 0, -1)
