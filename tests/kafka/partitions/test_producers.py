"""Real producers, and what the broker stores and remembers of them."""

import asyncio

import pytest
from aiokafka import AIOKafkaProducer
from confluent_kafka import Producer
from kafka import KafkaProducer, TopicPartition

from magnetar.kafka.partitions import sequences
from magnetar.wire.batch import kafka_records_of
from magnetar.wire.kafka_records import parse_records_header
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_log import partition_at, records_in

SEQUENCE_MAX = (1 << 31) - 1
YEAR_US = 365 * 24 * 3600 * 1_000_000


@pytest.mark.parametrize(("codec", "number"), [("none", 0), ("gzip", 1), ("snappy", 2), ("lz4", 3), ("zstd", 4)])
async def test_librdkafka_compresses_as_it_was_asked_to(broker, bootstrap, codec, number):
    """It sends everything uncompressed, without a word, if it does not like the versions that are offered."""

    def publish() -> None:
        producer = Producer({"bootstrap.servers": bootstrap, "compression.type": codec})
        producer.produce("orders", b"x" * 10_000)
        assert producer.flush(PATIENCE_S) == 0

    await asyncio.to_thread(publish)
    (entry,) = await (await partition_at(broker)).log.read(0)
    records = kafka_records_of(entry.batches[0].batch)
    assert parse_records_header(records).codec == number


async def test_a_producer_goes_on_after_the_greatest_sequence(broker, bootstrap, monkeypatch):
    monkeypatch.setattr(sequences, "GAP_S", 0.0)  # Else the shard waits for sequence 0.

    def publish() -> list[int]:
        with KafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=True, batch_size=0) as producer:
            producer.partitions_for("orders")
            manager = producer._transaction_manager
            while not manager.has_producer_id():
                producer._sender.wakeup()
            manager.set_sequence_number(TopicPartition("orders", 0), SEQUENCE_MAX - 10)
            sent = [producer.send("orders", b"%d" % number) for number in range(30)]
            offsets = [one.get(PATIENCE_S).offset for one in sent]
            assert manager.sequence_number(TopicPartition("orders", 0)) == 30 - 11
            return offsets

    assert await asyncio.to_thread(publish) == list(range(30))
    shard = await partition_at(broker)
    assert [int(record.value) for record in await records_in(shard)] == list(range(30))


async def test_a_producer_that_was_silent_until_it_was_forgotten_goes_on(broker, bootstrap):
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=True) as producer:
        for number in range(7):
            assert (await producer.send_and_wait("orders", b"x")).offset == number
        shard = await partition_at(broker)
        for link in broker.protocols[0]._connections:
            link.disconnect("it was silent for a long time")
        await eventually(lambda: not shard.in_use)
        assert shard.producers.forget(shard.log._shard.now_us() + YEAR_US) == 1
        assert (await producer.send_and_wait("orders", b"x")).offset == 7
        assert [state.epoch for state in shard.producers.states()] == [0]
