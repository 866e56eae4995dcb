"""A subscription's pause and limits hold for the gateway's callers."""

import asyncio
import time

import pytest

from magnetar.api.v1 import gateway_pb2 as pb
from testing.gateway_world import PATIENCE_S, numbers_in, ok

pytestmark = pytest.mark.slow


@pytest.fixture
async def subscriptions(client, topic):
    await client.admin.topics.create(topic, shards=2)
    await client.admin.subscriptions.create(topic, "work")
    return client.admin.subscriptions


async def pull_exactly(gateway, count):
    found = []
    while len(found) < count:
        found += await gateway.pull(max_messages=100)
    assert (len(found), await gateway.pull(wait=0)) == (count, [])
    return found


async def test_pulls_are_empty_during_a_pause_and_leases_can_be_settled(gateway, subscriptions, topic):
    await gateway.publish_numbers(range(6))
    [held] = await gateway.pull(max_messages=1)
    await subscriptions.pause(topic, "work")
    await asyncio.sleep(0.2)  # The gateway may still have offers.
    async with asyncio.timeout(PATIENCE_S / 6):
        assert await gateway.pull(wait=0) == []
    ok(await gateway.on_queue("ack", held))
    waiting = asyncio.create_task(gateway.pull(max_messages=1))
    await subscriptions.resume(topic, "work")
    rest = await waiting + await pull_exactly(gateway, 4)
    assert sorted(numbers_in([held, *rest])) == list(range(6))
    assert {one["redelivery_count"] for one in rest} == {0}


async def test_leases_count_as_outstanding_at_every_gateway(start_gateway, subscriptions, topic):
    first, second = await start_gateway(), await start_gateway()
    await subscriptions.limit(topic, "work", concurrency=4)
    await first.publish_numbers(range(40))
    held = await pull_exactly(first, 4)
    assert await second.pull(wait=0) == []
    ok(await first.on_queue("ack", held[0]))
    await pull_exactly(second, 1)


@pytest.mark.parametrize("ending", ["ack", "nack", "expiry"])
async def test_a_skipped_message_keeps_its_place_until_its_worker_is_done(gateway, subscriptions, topic, ending):
    await subscriptions.limit(topic, "work", concurrency=2)  # Each shard has one place.
    for number in range(2):
        await gateway.publish(f'{{"n": {number}}}', key="ann")
    [held] = await gateway.pull(visibility_timeout=2 if ending == "expiry" else 600)
    assert (await subscriptions.skip(topic, "work", id=held["id"])).state == "running"
    if ending != "expiry":
        assert await gateway.pull(wait=0.2) == []
        await gateway.on_queue(ending, held)
    assert numbers_in(await gateway.pull()) == [1]


async def test_a_caller_that_polls_gets_its_messages_at_a_low_rate(gateway, subscriptions, topic):
    await subscriptions.limit(topic, "work", rate="1/s")
    await gateway.publish_numbers(range(40))
    found, began = [], time.monotonic()
    async with asyncio.timeout(PATIENCE_S / 2):
        while len(found) < 4:
            found += await gateway.pull(wait=0, max_messages=100)
            await asyncio.sleep(0.3)
    assert len(found) <= time.monotonic() - began + 1
    assert {one["redelivery_count"] for one in found} == {0}


@pytest.mark.parametrize("kind", ["QUEUE", "STREAM"])
async def test_a_grpc_stream_is_paused_and_limited(gateway, subscriptions, topic, kind):
    await subscriptions.pause(topic, "work")
    await subscriptions.limit(topic, "work", rate=20, concurrency=2 if kind == "QUEUE" else None)
    await gateway.publish_numbers(range(20))
    call, found, held = await gateway.subscribe(type=f"SUBSCRIPTION_TYPE_{kind}"), [], []
    reading = asyncio.ensure_future(call.read())
    assert not (await asyncio.wait([reading], timeout=0.3))[0]
    began = time.monotonic()
    await subscriptions.resume(topic, "work")
    while len(found) < 20:
        if held and not (await asyncio.wait([reading], timeout=0.05))[0]:
            await call.write(pb.SubscribeRequest(ack={"receipts": [one.receipt for one in held]}))
            held = []
        response, reading = await asyncio.wait_for(reading, PATIENCE_S), asyncio.ensure_future(call.read())
        found += response.messages
        held += response.messages if kind == "QUEUE" else ()
        assert len(held) <= 2
        assert len(found) <= 20 * (time.monotonic() - began) + 5
    assert sorted(numbers_in(found)) == list(range(20))
    call.cancel()
    await asyncio.gather(reading, return_exceptions=True)


async def test_the_limit_per_key_counts_the_leases_of_every_gateway(start_gateway, client, subscriptions, topic):
    first, second = await start_gateway(), await start_gateway()
    await subscriptions.limit(topic, "work", per_key=2)
    async with client.producer(topic) as producer:
        await producer.send_many([b"job"] * 31, keys=["large"] * 30 + ["small"])
    held = await pull_exactly(first, 3)
    large = [one for one in held if one["key"] == "large"]
    assert (len(large), await second.pull(wait=0)) == (2, [])
    ok(await first.on_queue("ack", large[0]))
    await pull_exactly(second, 1)
