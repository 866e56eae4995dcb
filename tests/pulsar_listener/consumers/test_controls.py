"""A subscription's pause and limits hold for Pulsar's own client."""

import asyncio
import time
from datetime import timedelta

import pulsar
import pytest
from pulsar_listener.consumers.test_official_consumers import Type, numbers, publish, subscribe, take

from magnetar.client import OperationRefused


async def is_silent(consumer):
    try:
        await asyncio.to_thread(consumer.receive, 300)
    except pulsar.Timeout:
        return True
    return False


@pytest.mark.parametrize(
    ("kind", "batch"), [(Type.Failover, 1), (Type.Failover, 5), (Type.Shared, 5), (Type.KeyShared, 1)]
)
async def test_it_gets_nothing_during_a_pause_and_then_all_at_the_rate(pulsar_client, native, kind, batch):
    subscriptions, consumer = native.admin.subscriptions, await asyncio.to_thread(subscribe, pulsar_client, kind)
    await subscriptions.pause("t", "s")
    await subscriptions.limit("t", "s", rate=25)
    await asyncio.to_thread(publish, pulsar_client, range(25), batch, lambda _: "key")
    assert await is_silent(consumer)
    began = time.monotonic()
    await subscriptions.resume("t", "s")
    messages = await asyncio.to_thread(take, consumer, 25)
    assert 25 * (time.monotonic() - began) + batch + 5 >= 25
    assert (numbers(messages), {one.redelivery_count() for one in messages}) == (list(range(25)), {0})
    for message in messages:
        await asyncio.to_thread(consumer.acknowledge, message)
    await asyncio.to_thread(consumer.close)
    assert await is_silent(await asyncio.to_thread(subscribe, pulsar_client, kind))


@pytest.mark.parametrize("batch", [1, 5])
@pytest.mark.parametrize("kind", [Type.Shared, Type.KeyShared])
async def test_it_holds_no_more_than_the_concurrency_and_finishes_larger_batches(pulsar_client, native, kind, batch):
    consumer = await asyncio.to_thread(subscribe, pulsar_client, kind)
    await native.admin.subscriptions.limit("t", "s", concurrency=2)
    await asyncio.to_thread(publish, pulsar_client, range(10), batch, str)
    found = []
    for turn in range(5):
        messages = await asyncio.to_thread(take, consumer, 2)
        assert turn or await is_silent(consumer)
        found += numbers(messages)
        for message in messages:
            await asyncio.to_thread(consumer.acknowledge, message)
    assert sorted(found) == list(range(10))


async def test_a_delayed_message_waits_for_the_end_of_the_pause_and_holds_no_place(pulsar_client, native):
    consumer = await asyncio.to_thread(subscribe, pulsar_client, Type.Shared)
    await native.admin.subscriptions.limit("t", "s", concurrency=1)
    await native.admin.subscriptions.pause("t", "s")
    producer = await asyncio.to_thread(pulsar_client.create_producer, "t")
    for number, delay_s in enumerate((3600, 0.1)):
        await asyncio.to_thread(producer.send, b"%d" % number, deliver_after=timedelta(seconds=delay_s))
    assert await is_silent(consumer)
    await native.admin.subscriptions.resume("t", "s")
    assert numbers(await asyncio.to_thread(take, consumer, 1)) == [1]


async def test_a_failover_subscription_has_no_concurrency(pulsar_client, native):
    await asyncio.to_thread(subscribe, pulsar_client, Type.Failover)
    with pytest.raises(OperationRefused, match="only a queue"):
        await native.admin.subscriptions.limit("t", "s", concurrency=1)


@pytest.mark.parametrize("kind", [Type.Shared, Type.KeyShared])
async def test_its_keys_take_turns_within_the_limit_per_key(pulsar_client, native, kind):
    consumer = await asyncio.to_thread(subscribe, pulsar_client, kind)
    await native.admin.subscriptions.limit("t", "s", per_key=2)
    await asyncio.to_thread(publish, pulsar_client, range(21), 1, lambda number: "large" if number < 20 else "small")
    messages = await asyncio.to_thread(take, consumer, 3)
    assert sorted(numbers(messages)) == [0, 1, 20]
    assert await is_silent(consumer)
    await asyncio.to_thread(consumer.acknowledge, messages[0])
    assert numbers(await asyncio.to_thread(take, consumer, 1)) == [2]


async def test_a_busy_key_shared_consumer_keeps_its_keys(pulsar_client):
    busy = await asyncio.to_thread(subscribe, pulsar_client, Type.KeyShared, receiver_queue_size=1)
    idle = await asyncio.to_thread(subscribe, pulsar_client, Type.KeyShared)
    await asyncio.to_thread(publish, pulsar_client, range(40), 1, str)
    taken = 0
    while not await is_silent(idle):
        taken += 1
    assert taken < 35
    await asyncio.to_thread(take, busy, 40 - taken)
