"""Seeks, and the last id that a consumer can receive."""

import asyncio

import pytest

from magnetar.client import EARLIEST as FROM_EARLIEST
from magnetar.pulsar import ids
from testing.broker_world import eventually
from testing.open_transaction import OpenTransaction, publish_aborted
from testing.pulsar import Refused, properties
from testing.pulsar_consumers import EARLIEST, SHARED, TOPIC


async def test_an_acknowledgement_from_before_a_seek_does_not_undo_it(native, producer, consume):
    sent = [await producer.publish(value) for value in (b"a", b"b")]
    consumer = await consume()
    await consumer.take(2)
    for seek in (consumer.client.ask("seek", id=EARLIEST), native.admin.subscriptions.seek("t", "s", FROM_EARLIEST)):
        await seek
        consumer.client.tell("ack", ids=[sent[1]], cumulative=True)
        await consumer.reopen(permits=0)
        with pytest.raises(Refused, match="before a seek"):
            await consumer.ack(sent[1], cumulative=True)
        consumer.client.tell("permits", count=2)
        assert await consumer.values(2) == [b"a", b"b"]
        await consumer.ack(sent[0])


async def test_the_ids_of_a_deleted_topic_are_lower_and_skip_nothing_in_its_successor(native, producer, consume):
    old = await producer.publish(b"old")
    await native.admin.topics.delete("t")
    await producer.producer("t", 1)
    assert (await producer.publish(b"new", producer_id=1)).ledger > old.ledger
    consumer = await consume()
    with pytest.raises(Refused, match="another partition"):
        await consumer.ack(old)
    with pytest.raises(Refused, match="another topic"):
        await consumer.client.ask("seek", id=old)
    assert (await consumer.stats()).backlog == 1
    old.entry = ids.lone_entry(9)
    assert await (await consume(durable=False, start_id=old)).values(1) == [b"new"]


async def test_the_last_id_names_no_aborted_or_uncommitted_message(broker, native, producer, consume):
    sent, reader = await producer.publish([b"a", b"b"]), await consume(durable=False)
    async with native.producer("t") as other:
        await publish_aborted(native, other, b"aborted")
        unsettled = await OpenTransaction.begin(native, lambda tx: tx.send(other, b"c"))
        [shard] = broker.served.of_topic(TOPIC)
        await eventually(lambda: shard.log.stable_offset == 3)
        last = await reader.last_id()
        assert (last.entry, last.batch_index) == (sent.entry, 1)
        await unsettled.commit()
    assert await reader.values(2) == [b"a", b"b", b"c"]


async def test_a_reader_can_start_some_seconds_ago(producer, consume):
    await producer.publish(b"a")
    assert await (await consume(durable=False, from_earliest=False, start_seconds_ago=600)).values(1) == [b"a"]


async def test_a_filter_divides_a_batch_and_decides_the_last_id(native, producer, consume):
    await native.admin.subscriptions.create("t", "s", where={"region": "eu"})
    eu, us = ({"value": region.encode(), "properties": properties(region=region)} for region in ("eu", "us"))
    await producer.publish([us, eu, us])
    await producer.publish([us])
    consumer = await consume(SHARED, permits=0)
    last = await consumer.last_id()
    consumer.client.tell("permits", count=10)
    [only] = await consumer.take(1)
    assert (only.values, only.body.id.entry) == ([b"eu"], last.entry)


async def test_a_table_ends_at_its_last_tombstone_and_sees_no_placeholders(
    broker, native, producer, consume, pulsar_client
):
    def table():
        view = pulsar_client.create_table_view("t")
        return len(view), view.get("a"), view.get("b")

    await native.admin.topics.policy("t", cleanup="compact", tombstone_retention=0)
    await eventually(lambda: broker.topics.known_retention(TOPIC).compaction is not None)
    await producer.publish([{"key": key.encode(), "value": b"%d" % at} for at, key in enumerate("abbc")])
    await producer.publish(b"", key=b"c", value_is_null=True)
    await native.admin.topics.compact("t", wait=True)
    assert await (await consume(durable=False)).values(3) == [b"0", b"2", b""]
    assert await asyncio.to_thread(table) == (2, b"0", b"2")
