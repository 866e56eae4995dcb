"""Where consumers are: at the end of a partition their position is its end, and their lag is 0."""

import asyncio
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer
from confluent_kafka import TopicPartition as ConfluentPartition
from confluent_kafka.admin import AdminClient
from kafka.admin import KafkaAdminClient

from magnetar.catalog.partitions import Partitions
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_catch_up import read_at_once
from testing.kafka_reader import KafkaReader
from testing.record_batches import record_batch

PARTITIONS = [TopicPartition("orders", number) for number in range(4)]
SETTINGS = (("cleanup.policy", "compact,delete"), ("retention.ms", "0086400000"))


def delete(bootstrap: str) -> None:
    """Up to a message inside a batch, and up to the end."""
    admin = KafkaAdminClient(bootstrap_servers=bootstrap)
    try:
        admin.delete_records({PARTITIONS[1]: 4, PARTITIONS[2]: -1})
    finally:
        admin.close()


def lag(bootstrap: str) -> list[int]:
    """Of the group, in each partition, as its own client reports it."""
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "billing"})
    try:
        asked = [ConfluentPartition("orders", number) for number in range(4)]
        committed = consumer.committed(asked, PATIENCE_S)
        return [consumer.get_watermark_offsets(one, PATIENCE_S)[1] - one.offset for one in committed]
    finally:
        consumer.close()


async def read_all(bootstrap: str) -> dict[TopicPartition, list[int]]:
    """The offsets of all messages."""
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, group_id="billing", enable_auto_commit=False) as consumer:
        consumer.assign(PARTITIONS)
        await consumer.seek_to_beginning()
        ends = await consumer.end_offsets(PARTITIONS)
        found: dict[TopicPartition, list[int]] = {partition: [] for partition in PARTITIONS}
        async with asyncio.timeout(PATIENCE_S):
            while [await consumer.position(one) for one in PARTITIONS] != list(ends.values()):
                for partition, records in (await consumer.getmany(timeout_ms=100)).items():
                    found[partition] += [record.offset for record in records]
        await consumer.commit()
        return found


async def test_a_consumer_reaches_the_end_of_idle_trimmed_empty_and_moved_partitions(cluster, broker, bootstrap):
    await broker.topics.create("public/default/orders", 4, Partitions(settings=SETTINGS))
    reader = KafkaReader(broker)
    for partition in range(3):
        await reader.publish(record_batch([b"x"] * 10), partition)
    await asyncio.to_thread(delete, bootstrap)
    reader.connection.end()
    expected = dict(zip(PARTITIONS, ([*range(10)], [*range(4, 10)], [], []), strict=True))
    assert await read_all(bootstrap) == expected
    await eventually(lambda: not any(shard.in_use for shard in broker.served.of_topic("public/default/orders")))
    await broker.idle_shards.close_unused(0.0, broker.placement.hand_off_task.is_handing_off)
    assert await asyncio.to_thread(lag, bootstrap) == [0] * 4
    assert await read_all(bootstrap) == expected

    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    bootstrap = f"127.0.0.1:{successor.protocols[0].port}"
    assert await asyncio.to_thread(lag, bootstrap) == [0] * 4
    assert await read_all(bootstrap) == expected
    assert (await successor.topics.get("public/default/orders")).kafka_settings == SETTINGS


READERS = 10
BATCHES = 30


async def test_many_consumers_read_at_once_what_is_only_on_bookies(cluster):
    """`cluster/test_kafka_catch_up.py` reads gigabytes from disks."""
    broker = await cluster.start_broker(kafka_listen="127.0.0.1:0", cache_bytes=1 << 20)
    reader = KafkaReader(broker)
    await broker.topics.create("public/default/orders", 1, Partitions())
    for number in range(BATCHES):
        await reader.publish(record_batch([b"%d " % number * 10_000] * 4))

    bootstrap = f"127.0.0.1:{broker.protocols[0].port}"
    await asyncio.to_thread(
        read_at_once, bootstrap, "orders", READERS, 4 * BATCHES, lambda offset: b"%d " % (offset // 4) * 10_000
    )


@pytest.mark.parametrize("copier_joins", [False, True])
async def test_a_copied_leader_epoch_is_read_back_and_does_not_stop_commits(broker, bootstrap, copier_joins):
    await broker.topics.create("public/default/orders", 1, Partitions())
    server, partitions = {"bootstrap.servers": bootstrap}, [ConfluentPartition("orders", 0)]
    settings = server | {"group.id": "billing", "enable.auto.commit": False}

    def copy_and_resume():
        producer, admin = Producer(server), AdminClient(server)
        for value in (b"old", b"new"):
            producer.produce("orders", value)
        assert producer.flush(PATIENCE_S) == 0
        with closing(Consumer(settings)) as copier, closing(Consumer(settings)) as other:
            copier.committed(partitions, PATIENCE_S)  # Waits for the coordinator.
            copier.commit(offsets=[ConfluentPartition("orders", 0, 1, leader_epoch=2)], asynchronous=False)
            assert copier.committed(partitions, PATIENCE_S)[0].leader_epoch == 2
            listing = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("billing")])["billing"]
            assert listing.result().topic_partitions[0].leader_epoch == 2
            consumer = copier if copier_joins else other
            if copier_joins:
                consumer.subscribe(["orders"])
            else:
                consumer.assign(partitions)
            assert consumer.poll(PATIENCE_S).value() == b"new"
            assert consumer.commit(asynchronous=False)[0].offset == 2

    await asyncio.to_thread(copy_and_resume)
