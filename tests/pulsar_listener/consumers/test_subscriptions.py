"""Who may attach to a subscription, and which partitions it covers."""

import asyncio

import pytest

from magnetar.client import EARLIEST as FROM_EARLIEST
from magnetar.pulsar.protocol.errors import ErrorCode
from testing.pulsar import Refused
from testing.pulsar_consumers import EXCLUSIVE, FAILOVER, KEY_SHARED, SHARED, TOPIC


async def test_an_unused_subscription_changes_its_type_and_keeps_its_position(producer, consume):
    kinds = [EXCLUSIVE, SHARED, KEY_SHARED, FAILOVER, SHARED]
    sent = [await producer.publish(b"%d" % number) for number in range(len(kinds))]
    for number, kind in enumerate(kinds):
        consumer = await consume(kind)
        for other in {*kinds} - {kind} | {EXCLUSIVE}:
            async with consumer.client.answering_pings():
                with pytest.raises(Refused) as refused:
                    await consume(other)
            assert refused.value.code == ErrorCode.CONSUMER_BUSY
        assert await consumer.values(1) == [b"%d" % number]
        await consumer.ack(sent[number])
        await consumer.close()


async def test_unsupported_options_are_refused_before_anything_is_created(native, consume):
    for fields, reason in [
        ({"key_sharing": {"has_fixed_ranges": True}}, "sticky"),
        ({"replicated": True}, "replicated"),
        ({"subscription": ""}, "subscription"),
    ]:
        with pytest.raises(Refused, match=reason):
            await consume(KEY_SHARED, **fields)
    assert await native.admin.topics.list() == []


async def test_consumers_with_the_same_name_share_a_queue_and_cannot_unsubscribe_each_other(producer, consume):
    both = [await consume(SHARED, consumer_name="same", permits=1) for _ in range(2)]
    for value in (b"a", b"b"):
        await producer.publish([value] * 2)
    assert sorted([await one.values(1) for one in both]) == [[b"a", b"a"], [b"b", b"b"]]
    with pytest.raises(Refused, match="other consumers"):
        await both[0].client.ask("unsubscribe")
    await both[0].client.ask("unsubscribe", force=True)
    await both[1].client.receive("close_consumer")


async def test_priority_name_and_partition_choose_the_active_consumer(native, raw, consume):
    async def is_active(consumer):
        return (await consumer.client.receive("activity")).body.is_active

    await native.admin.topics.create("t", partitions=2)
    await raw.producer(topic := "t-partition-1")
    await raw.publish(b"x")
    spare = await consume(FAILOVER, topic=topic, consumer_name="0", priority=1)
    assert await is_active(spare)
    b, a = [await consume(FAILOVER, topic=topic, consumer_name=name) for name in "ba"]
    assert [await is_active(one) for one in (spare, a, b)] == [False, False, True]
    assert await b.values(1) == [b"x"]
    await b.close()
    assert (await is_active(a), await a.values(1)) == (True, [b"x"])


async def test_unsubscribing_from_one_partition_leaves_the_backlog_of_another(native, raw, consume, restart):
    await native.admin.topics.create("t", partitions=3)
    first, _ = [await consume(topic=f"t-partition-{number}", from_earliest=False) for number in range(2)]
    for number in range(3):
        await raw.producer(f"t-partition-{number}", number)
        await raw.publish(b"%d" % number, producer_id=number)
    await first.client.ask("unsubscribe")
    assert (await native.admin.subscriptions.describe("t", "s")).backlog_messages == 1
    successor = await restart()
    again = [await consume(topic=f"t-partition-{n}", at=successor, from_earliest=n == 2) for n in range(3)]
    assert [(await one.stats()).backlog for one in again] == [0, 1, 1]
    await asyncio.gather(*(one.client.ask("unsubscribe") for one in again))
    assert await successor.topics.subscriptions.all(TOPIC) == []


@pytest.mark.long
async def test_many_partitions_subscribe_at_once(broker, native, consume):
    await native.admin.topics.create("t", partitions=40)
    await asyncio.gather(*(consume(KEY_SHARED, topic=f"t-partition-{number}") for number in range(40)))
    assert len((await native.admin.subscriptions.describe("t", "s")).shards) == 40


async def test_a_native_consumer_extends_a_subscription_to_all_partitions(native, raw, consume):
    await native.admin.topics.create("t", partitions=2)
    await consume(SHARED, topic="t-partition-0")
    await raw.producer("t-partition-1")
    await raw.publish(b"x")
    await native.admin.subscriptions.seek("t", "s", FROM_EARLIEST)
    assert not await native.admin.subscriptions.peek("t", "s")
    async with native.queue_consumer("t", subscription="s", start=FROM_EARLIEST) as queue:
        assert (await queue.receive(timeout=20)).payload == b"x"


async def test_a_moved_shard_closes_its_consumers_and_keeps_their_counts(cluster, native, producer, consume):
    await producer.publish([b"a", b"b"])
    consumer, reader = await consume(SHARED), await consume(durable=False)
    consumer.client.tell("redeliver", ids=[one.body.id for one in await consumer.take(1)])
    [before] = await consumer.take(1)
    other = await cluster.start_broker("other", pulsar_listen="127.0.0.1:0")
    await native.admin.brokers.drain("broker0")
    for closed in (consumer, reader):
        with pytest.raises(Refused) as refused:
            await closed.reopen()
        assert refused.value.code == ErrorCode.NOT_READY
    [after] = await (await consume(SHARED, at=other)).take(1)
    assert (after.body.id, after.body.redeliveries, after.values) == (before.body.id, 1, [b"a", b"b"])


async def test_the_idle_queue_of_native_workers_keeps_its_type(producer, native, consume):
    async with native.queue_consumer(TOPIC, subscription="jobs"):
        pass
    await producer.publish(b"job")
    with pytest.raises(Refused, match="queue") as refused:
        await consume(EXCLUSIVE, subscription="jobs")
    assert refused.value.code == ErrorCode.CONSUMER_BUSY
    async with native.queue_consumer(TOPIC, subscription="jobs") as worker:
        assert (await worker.receive()).payload == b"job"
