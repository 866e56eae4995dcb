"""Messages that their producer has delayed."""

import random
import time

import pytest

from magnetar.client import EARLIEST as FROM_EARLIEST
from magnetar.gateway.core.leased_queue import LeasedQueue, QueueOptions
from magnetar.gateway.core.receipts import Subscription
from magnetar.managed_log.cursors.redeliveries import DELAY_MAX_US, DUE_STEP_US, postponed_until
from magnetar.v1.broker_pb2 import LEASE_ACTION_ACK, LEASE_ACTION_NACK
from testing.pulsar_consumers import KEY_SHARED, SHARED, TOPIC

HOUR_S = 3600


def in_seconds(seconds):
    return int(1000 * (time.time() + seconds))


def advance(shard, seconds):
    """Moves the clock by which a shard ends delays."""
    began_us, began = shard.log._delay_time
    shard.log._delay_time = began_us + 1_000_000 * seconds, began


def test_renewed_delays_end_on_time():
    rng = random.Random(1)
    for _ in range(500):
        now_us, renewals = rng.randrange(1 << 50), 0
        due_us = now_us + rng.randrange(1, 3 * DELAY_MAX_US >> rng.randrange(24))
        while now_us < due_us:
            now_us, renewals = postponed_until(now_us, due_us), renewals + 1
        assert now_us - due_us <= DUE_STEP_US
        assert renewals <= 8


async def test_only_queues_wait_and_a_delay_of_days_is_not_counted(broker, native, producer, consume):
    await producer.publish(b"last", deliver_at_ms=in_seconds(72 * HOUR_S))
    await producer.publish(b"later", deliver_at_ms=in_seconds(30 * HOUR_S))
    await producer.publish(b"now")
    assert await (await consume(subscription="stream")).values(3) == [b"last", b"later", b"now"]
    async with native.queue_consumer("t", subscription="native", start=FROM_EARLIEST) as queue:
        assert (await queue.receive(timeout=20)).payload == b"now"
    consumer = await consume(SHARED, permits=2)
    assert await consumer.values(1) == [b"now"]
    advance(*broker.served.of_topic(TOPIC), 30 * HOUR_S)
    assert [(one.values, one.body.redeliveries) for one in await consumer.take(1)] == [([b"later"], 0)]


async def test_a_delay_holds_up_no_key_even_at_a_new_owner(producer, consume, restart):
    await producer.publish(b"later", key=b"k", deliver_at_ms=in_seconds(HOUR_S))
    first, _ = [await producer.publish(value, key=b"k") for value in (b"a", b"b")]
    consumer = await consume(KEY_SHARED)
    assert await consumer.values(2) == [b"a", b"b"]
    await consumer.ack(first)
    successor = await restart()
    consumer = await consume(KEY_SHARED, at=successor)
    assert await consumer.values(1) == [b"b"]
    advance(*successor.served.of_topic(TOPIC), HOUR_S)
    assert await consumer.values(1) == [b"later"]


@pytest.mark.parametrize("ending", [LEASE_ACTION_ACK, LEASE_ACTION_NACK, None], ids=["ack", "nack", "expiry"])
async def test_a_due_message_waits_for_the_lease_of_a_message_that_overtook_it(broker, native, producer, ending):
    async def pull(expected, visibility_s=10 * HOUR_S):
        leased = await queue.pull(5, 20, visibility_s)
        assert [message.payload for message in leased.values()] == [expected]
        return leased

    await producer.publish(b"later", key=b"k", deliver_at_ms=in_seconds(HOUR_S))
    await producer.publish(b"other key", key=b"other", deliver_at_ms=in_seconds(HOUR_S + 600))
    await producer.publish(b"now", key=b"k")
    [shard] = broker.served.of_topic(TOPIC)
    async with LeasedQueue.open(native, Subscription("", "t", "s"), QueueOptions(0, True), FROM_EARLIEST) as queue:
        receipts = await pull(b"now", 3 * HOUR_S)
        advance(shard, 2 * HOUR_S)
        await pull(b"other key")
        if ending is None:
            advance(shard, 2 * HOUR_S)
        else:
            await queue.settle(ending, receipts, 0.0)
        receipts = await pull(b"later")
        if ending != LEASE_ACTION_ACK:
            await queue.settle(LEASE_ACTION_ACK, receipts, 0.0)
            await pull(b"now")


async def test_the_ttl_counts_from_the_due_time(broker, native, producer, monkeypatch):
    await native.admin.subscriptions.create("t", "s")
    await native.admin.topics.policy("t", ttl=HOUR_S)
    for delay_s in (0, 5 * HOUR_S, 0):
        await producer.publish(b"x", deliver_at_ms=in_seconds(delay_s))
    [shard] = broker.served.of_topic(TOPIC)
    await shard.follow_policy()
    for hours, left in [(2, [1]), (5.5, [1]), (6.5, [])]:
        monkeypatch.setattr(shard.log, "expiry_time_us", lambda hours=hours: 1000 * in_seconds(hours * HOUR_S))
        await shard.expiry.expire()
        assert [offset for offset in range(3) if not shard.log.cursors["s"].is_acked(offset)] == left
