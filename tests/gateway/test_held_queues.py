"""Queues in a cluster whose feature level does not allow leases, where a gateway holds what it delivers."""

import asyncio

import pytest
from gateway.test_grpc import (  # noqa: F401
    test_a_key_ordered_queue_redelivers_before_later_messages_and_has_dead_letters,
    test_a_queue_delivers_up_to_its_limit_and_confirms_acknowledgements,
    test_the_messages_of_a_cancelled_call_go_to_another_consumer,
)
from gateway.test_http import (  # noqa: F401
    test_a_message_is_redelivered_after_its_visibility_timeout_and_a_late_receipt_acknowledges_it,
    test_extend_and_nack_decide_when_a_message_returns,
    test_idle_producers_and_consumers_are_closed_without_ending_a_delivery,
)

from magnetar.gateway.core import held_queues, queues
from magnetar.gateway.settings import Limits
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Put
from testing.broker_fixtures import cluster  # noqa: F401
from testing.broker_world import KEYSPACE
from testing.gateway_world import PATIENCE_S, numbers_in, ok, refusal

pytestmark = pytest.mark.slow


@pytest.fixture
async def server(cluster):  # noqa: F811
    await cluster.store.txn([], [Put(KEYSPACE.level(), encode_counter(7))])
    return f"127.0.0.1:{(await cluster.start_broker()).port}"


async def test_releasing_and_requesting_a_dead_letter_are_refused(gateway):
    await gateway.publish(b"job")
    [message] = await gateway.pull()
    for operation in ("release", "dead-letter"):
        assert refusal(await gateway.on_queue(operation, message)) == (409, "refused")
    ok(await gateway.on_queue("ack", message))


async def test_only_an_unacknowledged_message_becomes_a_dead_letter(start_gateway, client, topic):
    holder, other = await start_gateway(), await start_gateway()
    await holder.publish_numbers(range(2))
    done, failed = [(await holder.pull(max_deliveries=1))[0] for _ in range(2)]
    ok(await other.on_queue("ack", done))
    ok(await holder.on_queue("extend", done, visibility_timeout=0.1))
    await holder.until_in_use("deliveries", 1)
    ok(await holder.on_queue("extend", failed, visibility_timeout=0.1))
    async with client.reader(f"{topic}.work.dead", create=True) as reader:
        letter = await reader.receive(PATIENCE_S)
    assert numbers_in([letter]) == [1]
    assert "visibility timeout" in letter.properties["dead-letter.reason"]


async def test_a_message_that_never_reached_its_caller_uses_no_attempt(gateway, monkeypatch):
    monkeypatch.setattr(held_queues, "LINGER_S", PATIENCE_S)
    await gateway.publish(b"job")
    waiting_for_more = asyncio.create_task(gateway.pull(max_messages=2, max_deliveries=1))
    await gateway.until_in_use("deliveries", 1)
    waiting_for_more.cancel()
    assert [message["redelivery_count"] for message in await gateway.pull(max_deliveries=1, wait=20)] == [0]


async def test_an_unused_producer_makes_way_but_a_queue_with_messages_does_not(start_gateway):
    gateway = await start_gateway(limits=Limits(producers=1, queues=1))
    for name in "abc":
        await gateway.publish(b"job", producer=name, sequence=0)
    [message] = await gateway.pull()
    assert refusal(await gateway.on_queue("pull", subscription="audit")) == (429, "overloaded")
    ok(await gateway.on_queue("ack", message))
    assert await gateway.pull(subscription="audit")


async def test_streams_requests_and_held_messages_have_limits(start_gateway):
    gateway = await start_gateway(limits=Limits(streams=1, request_bytes=100, held_bytes=1))
    assert refusal(await gateway.post(b"x" * 101)) == (429, "overloaded")
    await gateway.publish(b"x" * 100)
    await gateway.pull()
    assert refusal(await gateway.on_queue("pull")) == (429, "overloaded")
    async with gateway.events():
        assert refusal(await gateway.http.get(f"{gateway.path}/messages")) == (429, "overloaded")
    await gateway.until_in_use("streams", 0)
    assert await gateway.metric('requests_total{code="overloaded"') == 3
    assert [await gateway.metric(name) for name in ("published_messages_total", "delivered_messages_total")] == [1, 1]


async def test_key_order_is_neither_stored_nor_offered_to_pulls(gateway, client, topic):
    async with client.queue_consumer(topic, subscription="work", key_ordered=True):
        assert not (await client.admin.subscriptions.describe(topic, "work")).key_ordered
    assert refusal(await gateway.on_queue("pull", key_ordered=True)) == (409, "refused")


async def test_after_the_level_is_raised_an_earlier_receipt_works_at_its_gateway_and_has_expired_elsewhere(
    start_gateway, client, monkeypatch
):
    monkeypatch.setattr(queues, "LEVEL_CHECK_S", 0.0)
    holder = await start_gateway()
    await holder.publish(b"before")
    [message] = await holder.pull()
    await client.admin.cluster.raise_level()
    other = await start_gateway()
    assert refusal(await other.on_queue("ack", message)) == (409, "not_held")
    ok(await holder.on_queue("ack", message))
    async with asyncio.timeout(PATIENCE_S):
        while not (
            await holder.on_queue("pull", subscription="new", start="latest", key_ordered=True, wait=0)
        ).is_success:
            pass
    await holder.publish(b"after")
    ok(await other.on_queue("extend", *await holder.pull(subscription="new"), subscription="new"))
