"""Real Kafka consumers read the transactions of native clients at both isolation levels."""

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from confluent_kafka import Consumer
from confluent_kafka import TopicPartition as ConfluentTopicPartition

from testing.broker_world import PATIENCE_S
from testing.open_transaction import OpenTransaction, publish_aborted

PARTITION = TopicPartition("orders", 0)


@pytest.fixture
async def undecided(native):
    """Publishes `0`, aborted messages, `3`, an undecided message and `5`. Returns the open transaction."""
    await native.admin.topics.create("orders", partitions=1)
    async with native.producer("orders") as producer:
        await producer.send(b"0")
        await publish_aborted(native, producer, b"1", b"2")
        await producer.send(b"3")
        waiting = await OpenTransaction.begin(native, lambda tx: tx.send(producer, b"4"))
        await producer.send(b"5")
        yield waiting
        await waiting.forget()


@pytest.mark.parametrize("commits", [True, False])
async def test_read_committed_ends_at_the_stable_offset(bootstrap, undecided, commits):
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, isolation_level="read_committed") as consumer:
        consumer.assign([PARTITION])
        consumer.seek(PARTITION, 0)
        assert [(await consumer.getone()).value for _ in range(2)] == [b"0", b"3"]
        assert await consumer.getmany(timeout_ms=100) == {}
        assert (await consumer.end_offsets([PARTITION]))[PARTITION] == consumer.last_stable_offset(PARTITION) == 4
        assert consumer.highwater(PARTITION) == 6
        await (undecided.commit() if commits else undecided.abort())
        expected = [b"4", b"5"] if commits else [b"5"]
        assert [(await consumer.getone()).value for _ in expected] == expected


async def test_read_uncommitted_gets_everything(bootstrap, undecided):
    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, isolation_level="read_uncommitted") as consumer:
        consumer.assign([PARTITION])
        consumer.seek(PARTITION, 0)
        assert [(await consumer.getone()).value for _ in range(6)] == [b"%d" % number for number in range(6)]


async def test_librdkafka_continues_from_an_aborted_offset(bootstrap, undecided):
    def read() -> list[bytes]:
        consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "g", "enable.auto.commit": False})
        consumer.assign([ConfluentTopicPartition("orders", 0, 2)])
        try:
            return [consumer.poll(PATIENCE_S).value() for _ in range(2)]
        finally:
            consumer.close()

    await undecided.abort()
    assert await asyncio.to_thread(read) == [b"3", b"5"]
