"""Permits, acknowledgements and redeliveries."""

import pytest

from magnetar.pulsar.protocol.frames import parse_content
from magnetar.shard.dispatch import redelivery
from magnetar.shard.subscriptions import queue_subscription
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import eventually
from testing.pulsar_consumers import EXCLUSIVE, KEY_SHARED, SHARED, TOPIC, RawConsumer


async def test_an_individual_acknowledgement_on_a_stream_leaves_earlier_messages(producer, consume):
    sent = [await producer.publish(value) for value in (b"a", b"b", b"c")]
    consumer = await consume()
    await consumer.take(3)
    await consumer.ack(sent[1])
    await consumer.close()
    assert await (await consume()).values(2) == [b"a", b"c"]


async def test_more_than_ten_thousand_gaps_survive_a_crash(producer, consume, restart):
    sent = await producer.publish([b"x"] * 64 * 400)
    sent.unacked_bits.extend([0x5555_5555_5555_5555] * 400)
    await (await consume(SHARED, permits=0)).ack(sent)
    assert (await (await consume(SHARED, permits=0, at=await restart())).stats()).backlog == 12_800


async def test_a_batch_from_an_earlier_connection_is_acknowledged_before_the_consumer_closes(producer, consume):
    sent = await producer.publish([b"a", b"b"])
    await producer.publish(b"c")
    consumer = await consume(permits=0)
    consumer.client.tell("ack", ids=[sent])
    await consumer.close()
    assert await (await consume()).values(1) == [b"c"]


async def test_the_new_epoch_begins_with_the_first_unacknowledged_message(producer, consume):
    sent = [await producer.publish(value) for value in (b"a", b"b", b"c")]
    for durable in (True, False):
        consumer = await consume(epoch=4, permits=2, durable=durable)
        assert [one.body.epoch for one in await consumer.take(2)] == [4, 4]
        await consumer.ack(sent[0], cumulative=True)
        consumer.client.tell("redeliver", epoch=5)
        consumer.client.tell("permits", count=2)
        assert [(one.body.epoch, *one.values) for one in await consumer.take(2)] == [(5, b"b"), (5, b"c")]


async def test_a_message_that_the_client_cannot_decode_stays_unless_it_is_encrypted(producer, consume):
    sent = [await producer.publish(value) for value in (b"a", b"b", b"c", b"d")]
    consumer = await consume()
    await consumer.take(4)
    consumer.client.tell("ack", ids=[sent[1]], damage=pb.Ack.WRONG_SIZE)
    consumer.client.tell("ack", ids=[sent[3]], damage=pb.Ack.CANNOT_DECRYPT)
    await consumer.ack(sent[2], cumulative=True)
    assert (await consumer.stats()).backlog == 1
    await consumer.close()
    assert await (await consume()).values(1) == [b"b"]


async def test_an_encrypted_batch_uses_all_its_permits_and_is_acknowledged_only_whole(producer, consume):
    sent = await producer.publish(b"secret", batch_size=3, encryption_keys=[b"key"])
    consumer = await consume(SHARED, permits=5)
    await consumer.take(1)
    consumer.client.tell("permits", count=3)
    await consumer.ack(pb.MessageId(ledger=sent.ledger, entry=sent.entry, unacked_bits=[0b110]))
    stats = await consumer.stats()
    assert (stats.permits, stats.backlog) == (5, 1)
    await consumer.ack(sent)
    assert (await consumer.stats()).backlog == 0


async def test_a_batch_overdraws_the_permits_and_the_consumer_continues_when_it_has_returned_them(producer, consume):
    for value in (b"a", b"b"):
        await producer.publish([value] * 10)
    for kind in (EXCLUSIVE, SHARED, KEY_SHARED):
        consumer = await consume(kind, permits=1, subscription=f"s{kind}")
        assert await consumer.values(1) == [b"a"] * 10
        consumer.client.tell("permits", count=9)
        await consumer.last_id()
        assert not consumer.client.unread
        consumer.client.tell("permits", count=1)
        assert await consumer.values(1) == [b"b"] * 10


@pytest.mark.parametrize(("software", "size"), [("Pulsar Go 0.20.0", 1), ("Pulsar-Java-v4.2.4", 0)])
async def test_native_messages_arrive_alone_within_the_permits_and_an_empty_one_as_a_batch_for_go(
    native, broker, dial, software, size
):
    consumer = await RawConsumer(await dial(broker, client_version=software)).open(2)
    async with native.producer("t") as producer:
        await producer.send_many([b"a", b"", b"c"])
    assert [parse_content(one.content)[0].batch_size for one in await consumer.take(2)] == [0, size]
    await consumer.last_id()
    assert not consumer.client.unread
    for _ in range(2):
        consumer.client.tell("permits", count=(1 << 32) - 1)
    assert await consumer.values(1) == [b"c"]


async def test_buffered_messages_are_not_counted_but_one_that_crashes_consumers_is(producer, consume, monkeypatch):
    monkeypatch.setattr(queue_subscription, "DISCONNECTED_HOLD_S", 0.05)
    monkeypatch.setattr(redelivery, "SUSPECT_DELAY_US", 1)
    await producer.publish(b"poison")
    await producer.publish(b"harmless")
    for count in (2, 2, 1):
        consumer = await consume(SHARED, consumer_name="same")
        assert {one.body.redeliveries for one in await consumer.take(count)} == {0}
        consumer.client.writer.transport.abort()
    consumer, counts = await consume(SHARED), {}
    for _ in range(2):
        [one] = await consumer.take(1)
        counts[one.values[0]] = one.body.redeliveries
        await consumer.ack(one.body.id)
    assert counts == {b"poison": 3, b"harmless": 0}


async def test_a_client_that_does_not_read_pauses_its_deliveries(broker, native, consume):
    consumer, values = await consume(), [bytes([number]) * (1 << 20) for number in range(40)]
    async with native.producer("t", compression="zstd") as producer:
        for value in values:
            await producer.send(value)
    [shard] = broker.served.of_topic(TOPIC)
    [port] = shard.subscriptions["s"].ports
    await eventually(lambda: port.full)
    assert port.outbox.sent_to < 30
    assert await consumer.values(40) == values
