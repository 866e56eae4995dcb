"""Clients describe and read topics by id, and an id never refers to a later topic of the same name."""

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.kafka.protocol.errors import ErrorCode
from testing.broker_world import TOPIC
from testing.kafka_client import RawKafkaClient
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, read_records, record_batch


async def described(client: RawKafkaClient, **topic) -> dict:
    options = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": False}
    (found,) = (await client.ask(ApiKey.METADATA, topics=[topic], **options))["topics"]
    return found


async def fetched(client: RawKafkaClient, topic_id: bytes) -> tuple[int, list[bytes]]:
    topics = [{"topic_id": topic_id, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 999}]}]
    options = {"max_wait_ms": 0, "min_bytes": 0, "forgotten_topics_data": []}
    (topic,) = (await client.ask(ApiKey.FETCH, topics=topics, **options))["responses"]
    assert topic["topic_id"] == topic_id
    (partition,) = topic["partitions"]
    return partition["error_code"], [record.value for _, record in read_records(bytes(partition["records"]))]


async def test_an_id_refers_to_one_topic_even_if_its_name_is_reused(broker, bootstrap):
    ids = []
    async with RawKafkaClient(bootstrap) as client:
        for value in (b"first", b"second"):
            await broker.topics.create(TOPIC, 1, Partitions())
            await KafkaReader(broker).publish(record_batch([KafkaRecord(value)]))
            ids.append((await described(client, name="orders"))["topic_id"])
            assert (await described(client, name=None, topic_id=ids[-1]))["name"] == "orders"
            assert await fetched(client, ids[-1]) == (ErrorCode.NONE, [value])
            for deleted in ids[:-1]:
                assert await fetched(client, deleted) == (ErrorCode.UNKNOWN_TOPIC_ID, [])
                assert (await described(client, name="", topic_id=deleted))["error_code"] == ErrorCode.UNKNOWN_TOPIC_ID
            await broker.delete_topic(TOPIC)
            assert await fetched(client, ids[-1]) == (ErrorCode.UNKNOWN_TOPIC_ID, [])
    assert ids[0] != ids[1]


async def test_a_broker_resolves_an_id_that_another_broker_returned(cluster, broker, bootstrap):
    await broker.topics.create(TOPIC, 2, Partitions())
    other = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    async with RawKafkaClient(bootstrap) as first, RawKafkaClient(f"127.0.0.1:{other.protocols[0].port}") as second:
        topic_id = (await described(first, name="orders"))["topic_id"]
        assert (await described(second, name=None, topic_id=topic_id))["name"] == "orders"


@pytest.mark.parametrize("which", ["other cluster", "other namespace", "second shard", "no shard"])
async def test_an_id_that_no_visible_topic_has_is_unknown(broker, bootstrap, which):
    record = await broker.topics.create(TOPIC, 2, Partitions())
    foreign = await broker.topics.create("acme/prod/orders", 1, Partitions())
    async with RawKafkaClient(bootstrap) as client:
        real = (await described(client, name="orders"))["topic_id"]
        topic_id = {
            "other cluster": bytes(8) + real[8:],
            "other namespace": real[:8] + foreign.shards[0].shard_id.to_bytes(8, "big"),
            "second shard": real[:8] + max(shard.shard_id for shard in record.shards).to_bytes(8, "big"),
            "no shard": real[:8] + b"\xff" * 8,
        }[which]
        found = await described(client, name=None, topic_id=topic_id)
        assert (found["error_code"], found["name"], found["topic_id"]) == (ErrorCode.UNKNOWN_TOPIC_ID, None, topic_id)
        assert await fetched(client, topic_id) == (ErrorCode.UNKNOWN_TOPIC_ID, [])
