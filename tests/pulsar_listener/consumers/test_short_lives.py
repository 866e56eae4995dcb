"""Non-durable subscriptions, non-persistent topics, and the stored positions of readers."""

import pytest

from magnetar.pulsar import ids
from magnetar.pulsar.consumers.non_durable import UNUSED_SWEEPS_MAX, NonDurableSubscriptions
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import eventually
from testing.pulsar import Refused
from testing.pulsar_consumers import EARLIEST, SHARED, TOPIC

LATEST = pb.MessageId(ledger=ids.LATEST_ID, entry=ids.LATEST_ID)
READER = {"durable": False, "consumer_name": "c", "from_earliest": False}


async def names(broker, topic=TOPIC):
    return [record.name for record in await broker.topics.subscriptions.all(topic)]


async def test_a_non_durable_subscription_is_shared_and_ends_with_its_last_consumer(producer, consume, broker):
    both = [await consume(SHARED, durable=False, permits=1) for _ in range(2)]
    for value in b"a", b"b":
        await producer.publish(value)
    assert sorted([await one.values(1) for one in both]) == [[b"a"], [b"b"]]
    with pytest.raises(Refused, match="share a name"):
        await consume(SHARED)
    for consumer, left in zip(both, (["s%non-durable"], []), strict=True):
        await consumer.close()
        assert await names(broker) == left


async def test_a_non_durable_subscription_waits_for_its_consumers_after_a_crash_but_not_forever(
    producer, consume, restart, dial
):
    for name in "kept", "left":
        await consume(SHARED, durable=False, subscription=name)
    await producer.publish(b"a")
    successor = await restart()
    consumer = await consume(SHARED, durable=False, subscription="kept", from_earliest=False, at=successor)
    assert await consumer.values(1) == [b"a"]
    sweeper = NonDurableSubscriptions(successor.api)
    for _ in range(UNUSED_SWEEPS_MAX):
        await sweeper.sweep()
    assert len(await names(successor)) == 2
    await sweeper.sweep()
    assert await names(successor) == ["kept%non-durable"]


async def test_a_non_persistent_topic_reaches_only_its_present_consumers_without_acknowledgements(
    raw, consume, broker, native
):
    name = f"non-persistent://{TOPIC}"
    await native.admin.namespaces.policy("public/default", retention=3600)
    await raw.producer(name)
    await raw.producer("t", 1)
    await raw.publish(b"before")
    consumer = await consume(SHARED, topic=name)
    await raw.publish(b"persistent", producer_id=1)
    await raw.publish([b"a", b"b"])
    assert await consumer.values(1) == [b"a", b"b"]
    [shard] = [one for one in broker.served if one.topic == f"{TOPIC}%non-persistent"]
    await eventually(lambda: shard.log.cursors["s%non-durable"].floor == 3)
    assert (shard.log.keeping.ttl_us, shard.log.keeping.retention_us) == (60_000_000, 0)
    listed = [(await raw.ask("list_topics", namespace="public/default", storage=one)).topics for one in range(3)]
    assert listed == [[f"persistent://{TOPIC}"], [name], [f"persistent://{TOPIC}", name]]
    await consumer.close()
    assert await names(broker, shard.topic) == []


async def test_a_reader_at_the_end_misses_nothing_across_a_crash_and_is_forgotten_when_it_closes(
    producer, consume, restart, dial
):
    await producer.publish(b"old")
    await consume(start_id=LATEST, **READER)
    successor = await restart()
    await (producer := await dial(successor)).producer("t")
    await producer.publish(b"meanwhile")
    other = await consume(start_id=LATEST, at=successor, **READER | {"consumer_name": "other"})
    reader = await consume(start_id=LATEST, at=successor, **READER)
    assert await reader.values(1) == [b"meanwhile"]
    await reader.close()
    reader = await consume(start_id=LATEST, at=successor, **READER)
    await producer.publish(b"new")
    assert await reader.values(1) == await other.values(1) == [b"new"]


async def test_a_reader_keeps_the_time_that_it_has_sought_but_a_later_id_wins(producer, consume, restart):
    sent = [await producer.publish(value) for value in (b"a", b"b", b"c")]
    reader = await consume(start_id=LATEST, **READER)
    await reader.client.ask("seek", time_ms=1)
    successor = await restart()
    for start, first in (LATEST, b"a"), (LATEST, b"a"), (sent[2], b"c"), (EARLIEST, b"a"):
        assert await (await consume(start_id=start, at=successor, **READER)).values(1) == [first]


async def test_a_seek_into_a_batch_acknowledges_its_earlier_messages(producer, consume):
    sent = await producer.publish([b"0", b"1", b"2", b"3"])
    consumer = await consume()
    await consumer.client.ask("seek", id=pb.MessageId(ledger=sent.ledger, entry=sent.entry, unacked_bits=[0b1100]))
    await consumer.reopen()
    [whole] = await consumer.take(1)  # Its client hides what precedes the position.
    assert whole.body.id.entry == sent.entry
    await consumer.close()
    assert await (await consume()).values(2) == [b"2", b"3"]


async def test_a_shared_consumer_with_a_low_priority_gets_only_what_the_others_cannot_take(producer, consume):
    low = await consume(SHARED, priority=1, permits=0)
    high = await consume(SHARED, permits=0)
    high.client.tell("permits", count=8)
    await high.client.sync()
    low.client.tell("permits", count=100)
    await low.client.sync()
    for number in range(10):
        producer.send(b"%d" % number)
    assert await high.values(8) == [b"%d" % number for number in range(8)]
    assert await low.values(2) == [b"8", b"9"]
