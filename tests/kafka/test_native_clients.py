"""Native consumers of topics in which Kafka clients publish."""

from array import array
from contextlib import suppress

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST, DeadLetter, MagnetarError, connect
from testing.broker_world import TOPIC
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch


def ordered_queue(native, **options):
    return native.queue_consumer("orders", subscription="mail", start=EARLIEST, key_ordered=True, **options)


async def until_silent(consumer):
    found = []
    with suppress(TimeoutError):
        while True:
            found.append(await consumer.receive(timeout=0.2))
    return found


@pytest.mark.slow
async def test_a_queue_in_key_order_shares_out_the_keys_of_any_partition(broker, native):
    await broker.topics.create(TOPIC, 3, Partitions())
    async with ordered_queue(native, prefetch=1_000) as first, ordered_queue(native, prefetch=1_000) as second:
        records = [KafkaRecord(b"%d" % number, b"key %d" % (number % 50)) for number in range(100)]
        await KafkaReader(broker).publish(record_batch(records), 1)
        shares = [[await one.receive(), *await until_silent(one)] for one in (first, second)]
    keys = [{message.key for message in share} for share in shares]
    assert keys[0].isdisjoint(keys[1])
    assert min(map(len, keys)) > 10


@pytest.mark.slow
async def test_a_key_that_was_delayed_before_an_upgrade_is_not_overtaken(cluster, monkeypatch):
    def slots_of_header(_data, header, *_):
        return array("H", [header.min_slot]) * header.count

    monkeypatch.setattr("magnetar.shard.dispatch.slot_assignment.slots_of_records", slots_of_header)
    broker = await cluster.start_broker(kafka_listen="127.0.0.1:0")
    await broker.topics.create(TOPIC, 1, Partitions())
    await KafkaReader(broker).publish(record_batch([KafkaRecord(b"first", b"a")]))
    async with connect(broker.address) as client, ordered_queue(client) as consumer:
        await consumer.nack(await consumer.receive(), delay=3_600)
    monkeypatch.undo()
    await KafkaReader(broker).publish(record_batch([KafkaRecord(b"second", b"a"), KafkaRecord(b"other", b"b")]))
    await broker.stop()
    broker = await cluster.start_broker()
    async with connect(broker.address) as client, ordered_queue(client) as consumer:
        assert (await consumer.receive()).payload == b"other"
        assert await until_silent(consumer) == []


async def test_a_filter_matches_the_headers_of_records(broker, native):
    await broker.topics.create(TOPIC, 1, Partitions())
    headers = [(), (("type", b"\xff"),), (("type", b"paid"), ("type", None)), (("type", b"paid"),)]
    records = [KafkaRecord(b"%d" % number, b"key", one) for number, one in enumerate(headers)]
    await KafkaReader(broker).publish(record_batch([*records, KafkaRecord(None, b"key")], codec=4))
    async with native.stream_consumer("orders", subscription="s", start=EARLIEST, where={"type": "paid"}) as stream:
        assert [(await stream.receive()).id.offset for _ in range(2)] == [3, 4]


@pytest.mark.slow
@pytest.mark.parametrize("size_mib", [6, 65], ids=["too large to copy", "too large to decode"])
async def test_a_message_that_is_too_large_leaves_a_queue_as_a_dead_letter(broker, native, size_mib):
    await broker.topics.create(TOPIC, 1, Partitions())
    records = record_batch([bytes(size_mib << 20)], codec=4)
    await KafkaReader(broker).publish_unchecked(records)
    settings = {"subscription": "mail", "start": EARLIEST, "dead_letter": DeadLetter(after=1)}
    while not (found := await native.admin.subscriptions.list("orders")) or found[0].backlog_messages:
        with suppress(TimeoutError, MagnetarError):
            async with native.queue_consumer("orders", **settings) as queue:
                await queue.nack(await queue.receive(timeout=0.5))
    async with native.reader("orders.mail.dead", start=EARLIEST) as reader:
        letter = await reader.receive()
    assert (letter.payload, letter.properties["dead-letter.kafka-record"]) == (records, "0")
