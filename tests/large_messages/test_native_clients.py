"""The policy `max_message_bytes`, as the Python client meets it."""

import asyncio

import pytest

from magnetar.broker_api.turns import TURN_BYTES_MAX, Turn
from magnetar.client import EARLIEST, DeadLetter, InvalidArgument, MessageTooLarge, connect
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.hidden_brokers import network
from testing.large_messages import send, set_limit, stored, sums, until_limit

__all__ = ["network"]


async def test_an_open_producer_follows_the_policy_and_stored_messages_outlive_it(world, limit, payload):
    largest = payload.ljust(limit)
    await set_limit(world, 0)
    async with world.client.producer(TOPIC, compression="lz4") as producer:
        with pytest.raises(MessageTooLarge, match="raise the policy"):
            await producer.send(largest)
        await world.admin.namespaces.policy("public/default", max_message_bytes=limit)
        await world.policy(unset=["max_message_bytes"])
        await until_limit(world.broker, limit)
        await producer.send_many([b"before", largest, b"after"])
        with pytest.raises(MessageTooLarge, match=str(limit)):
            await producer.send(largest, key="k")
        await set_limit(world, 0)
        with pytest.raises(MessageTooLarge):
            await producer.send(largest)
        await producer.send(b"last")
    assert (world.broker.budget.used_bytes, world.broker.api.publishing.turns.granted) == (0, {})
    for value, problem in (("65MiB", "at most 64MiB"), ("1MiB", "can only raise")):
        with pytest.raises(InvalidArgument, match=problem):
            await world.policy(max_message_bytes=value)
    await world.new_broker(crash=True)
    assert await stored(world.client) == sums(b"before", largest, b"after", b"last")


@pytest.mark.slow
async def test_a_producer_that_waits_for_its_turn_holds_up_no_other_producer_of_its_client(world, payload):
    turns = world.broker.api.publishing.turns
    turns.request(other := Turn(TURN_BYTES_MAX, lambda: None, principal="anonymous"))
    turns.arrived(other)
    sending = asyncio.create_task(send(world.client, payload))
    await eventually(lambda: turns.waiting)
    await send(world.client, b"small")
    turns.end(other)
    await sending
    assert await stored(world.client) == sums(b"small", payload)


@pytest.mark.slow
async def test_a_lowered_policy_stops_neither_a_scheduled_message_nor_its_dead_letter(world, limit, payload):
    client = world.client
    [sent] = await send(client, payload, deliver_after="1h")
    await set_limit(world, 0)
    world.ahead_us = 2 * 3600 * 1_000_000
    await world.new_broker()
    client = world.client
    await send(client, b"opens the schedule", deliver_after="1d")
    async with client.queue_consumer(TOPIC, subscription="q", start=EARLIEST, dead_letter=DeadLetter()) as queue:
        await queue.dead_letter(await queue.receive(3 * PATIENCE_S))
        with pytest.raises(MessageTooLarge):
            await client.admin.topics.redrive(f"{TOPIC}.q.dead")
        await set_limit(world, limit)
        await client.admin.topics.redrive(f"{TOPIC}.q.dead")
        message = await queue.receive(PATIENCE_S)
        [peeked] = await client.admin.subscriptions.peek(TOPIC, "q")
    assert (sums(message.payload, peeked.message.payload), message.original_id) == (sums(payload, payload), sent)


@pytest.mark.slow
async def test_a_transaction_passes_through_a_relay(world, payload, network):
    await send(world.client, b"first")
    relay = await world.start_broker("relay")
    network.hide(world.broker.address)
    async with connect(relay.address) as client, client.producer(TOPIC) as producer:
        async with client.transaction() as transaction:
            transaction.send(producer, payload)
        async with client.reader(TOPIC) as reader:
            assert sums(*[(await reader.receive(PATIENCE_S)).payload for _ in range(2)]) == sums(b"first", payload)
    assert relay.metrics.relay.bytes.labels("native")._value.get() > 2 * len(payload)
