"""Large messages follow an operator's rate limits and size ceilings, and senders that wait do not time out."""

import asyncio
from functools import partial

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from magnetar.broker_api import turns as rules
from magnetar.broker_api.turns import TURN_BYTES_MAX, Turn
from magnetar.client import ClusterUnavailable, DeadLetter, InvalidArgument, MessageTooLarge, OperationRefused, connect
from testing.broker_fixtures import cluster
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.large_messages import send, stored, sums
from testing.shared_broker import shared

__all__ = ["cluster", "shared"]

pytestmark = pytest.mark.process

NAMESPACE, MIB = "public/default", 1 << 20


async def test_a_sender_waits_for_its_turn_longer_than_its_timeout(world, payload, monkeypatch):
    monkeypatch.setattr(rules, "PROMPT_S", 600)
    turns, reports = world.broker.api.publishing.turns, []
    turns.request(slow := Turn(2 * TURN_BYTES_MAX, lambda: None))
    async with connect(world.broker.address, timeout=3) as client:
        sending = asyncio.create_task(send(client, payload))
        await eventually(lambda: turns.waiting)
        turns.request(clock := Turn(1, lambda: None, on_waiting=lambda: reports.append(1)))
        await eventually(lambda: len(reports) * rules.REPORT_S > 4 or sending.done())
        turns.end(clock)
        turns.end(slow)
        await sending
    assert await stored(world.client) == sums(payload)


async def test_new_producers_of_a_limited_namespace_store_only_one_large_message(world, payload):
    turns = world.broker.api.publishing.turns
    await world.admin.limits.namespace(NAMESPACE, publish_bytes="10kB/s")
    sending = asyncio.gather(*(send(world.client, payload) for _ in range(3)))
    await eventually(lambda: len(turns.waiting) == 2 and not turns.granted)
    assert await stored(world.client) == sums(payload)
    [account] = world.broker.accounts.limited.values()
    assert account.meters["publish"].bytes.charged == pytest.approx(len(payload), rel=0.01)
    assert not sending.done()
    await world.admin.limits.namespace(NAMESPACE, unset=["publish_bytes"])
    await sending
    assert await stored(world.client) == sums(payload) * 3


async def test_a_kafka_producer_waits_for_the_same_debt(world, limit, payload):
    await world.new_broker(kafka_listen="127.0.0.1:0")
    await world.admin.topics.create("k", partitions=1)
    await world.admin.topics.policy("k", max_message_bytes=limit)
    await world.admin.limits.namespace(NAMESPACE, publish_bytes="10kB/s")
    settings = {"bootstrap.servers": f"127.0.0.1:{world.broker.protocols[0].port}", "message.max.bytes": 2 * limit}
    producers, turns = [Producer(settings) for _ in range(2)], world.broker.api.publishing.turns
    for producer in producers:
        producer.produce("k", payload)
    await eventually(lambda: turns.waiting and not turns.granted)
    assert await stored(world.client, "k") == sums(payload)
    [account] = world.broker.accounts.limited.values()
    assert account.meters["publish"].bytes.charged == pytest.approx(len(payload), rel=0.01)
    await world.admin.limits.namespace(NAMESPACE, unset=["publish_bytes"])
    await eventually(lambda: not turns.waiting and not turns.granted)
    assert await stored(world.client, "k") == sums(payload) * 2


async def test_a_ceiling_caps_existing_policies_scheduled_messages_and_dead_letter_topics(world, payload):
    dead = DeadLetter(after=1, topic="dead")
    async with world.client.queue_consumer(TOPIC, subscription="q", dead_letter=dead) as queue:
        await send(world.client, payload)
        await queue.nack(await queue.receive(PATIENCE_S))
        async with world.client.stream_consumer("dead", subscription="redrive") as letters:
            await letters.receive(PATIENCE_S)
    async with world.client.producer(TOPIC) as earlier:
        await earlier.send(payload)
        assert (await world.admin.limits.namespace("*", max_message_bytes="6MiB")).max_message_bytes == 6 * MIB
        with pytest.raises(MessageTooLarge):
            await earlier.send(payload)
    with pytest.raises(MessageTooLarge):
        await send(world.client, payload, deliver_after=3600)
    assert world.broker.sizes.accepted(f"{NAMESPACE}/dead", len(payload), is_scheduler=False) < 7 * MIB
    await send(world.client, payload[: 6 * MIB])
    await world.admin.limits.namespace(NAMESPACE, max_message_bytes=0)
    await send(world.client, payload)


async def test_kafkas_setting_cannot_exceed_the_ceiling(world):
    await world.new_broker(kafka_listen="127.0.0.1:0")
    await world.admin.limits.namespace(NAMESPACE, max_message_bytes="8MiB")
    admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{world.broker.protocols[0].port}"})

    def create(size_bytes):
        admin.create_topics([NewTopic("k", 1, config={"max.message.bytes": str(size_bytes)})])["k"].result()

    with pytest.raises(KafkaException, match=f"POLICY_VIOLATION.*at most {8 * MIB}"):
        await asyncio.to_thread(create, 2**31 - 1)
    await asyncio.to_thread(create, 8 * MIB)
    assert (await world.admin.topics.policy("k")).max_message_bytes == 8 * MIB


async def test_a_ceiling_that_would_have_no_effect_is_refused(world):
    with pytest.raises(InvalidArgument, match="5MiB to 64MiB"):
        await world.admin.limits.namespace(NAMESPACE, max_message_bytes="1MiB")
    with pytest.raises(InvalidArgument, match="only a namespace"):
        await world.admin.limits.principal("token:a", max_message_bytes="8MiB")


async def test_a_policy_cannot_be_raised_above_the_ceiling(world):
    await world.policy(max_message_bytes="9MiB")
    await world.admin.limits.namespace(NAMESPACE, max_message_bytes="10MiB")
    for change in (world.policy, partial(world.admin.namespaces.policy, NAMESPACE)):
        with pytest.raises(OperationRefused, match="ask an operator"):
            await change(max_message_bytes="11MiB")
        await change(max_message_bytes="10MiB")


async def test_a_sender_behind_batches_that_are_not_stored_names_the_queue(world, payload):
    turns = world.broker.api.publishing.turns
    turns.request(stuck := Turn(2 * TURN_BYTES_MAX, lambda: None))
    turns.arrived(stuck)
    async with connect(world.broker.address, timeout=2) as client:
        with pytest.raises(ClusterUnavailable, match=r"not stored.*waits for its turn"):
            await send(client, payload)


async def test_the_unfinished_kafka_requests_of_one_principal_do_not_hold_up_another(shared, monkeypatch):
    monkeypatch.setattr(rules, "PROMPT_S", 600)
    await shared.admin.access.grant("token:slow", "other", "produce")
    turns = shared.broker.protocols[0]._memory.turns
    for token in [await shared.token("slow")] * 5 + [await shared.token("root")]:
        (await shared.kafka(token))._writer.write((60 * MIB).to_bytes(4, "big") + bytes(100))
    await eventually(lambda: len(turns.waiting) + len(turns.granted) == 6)
    assert [turn.principal for turn in turns.granted] == ["token:slow", "token:root"]
