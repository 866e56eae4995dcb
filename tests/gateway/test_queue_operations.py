"""Creating, counting and purging queues, releasing messages, requested dead letters, and acknowledgements in a pull."""

import asyncio
from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace

import grpc
import pytest
from gateway.test_grpc import Request, finish, received

from magnetar.api.v1 import gateway_pb2 as pb
from magnetar.client import EARLIEST, LATEST
from magnetar.client._core.names import full_topic
from magnetar.gateway.core import management
from magnetar.gateway.core.receipts import Subscription
from testing.gateway_world import MANAGEMENT, numbers_in, ok, refusal

pytestmark = pytest.mark.process


async def backlog(gateway):
    return ok(await gateway.http.get(f"{gateway.path}/subscriptions/work/backlog"))


async def dead_letters(client, topic):
    async with client.reader(f"{topic}.work.dead", start=EARLIEST, stop=LATEST) as reader:
        return [message async for message in reader]


def call(gateway, method, **fields):
    request, response = getattr(pb, f"{method}Request"), getattr(pb, f"{method}Response")
    stub = gateway.channel.unary_unary(f"{MANAGEMENT}/{method}", request.SerializeToString, response.FromString)
    return stub(request(topic=gateway.topic, **fields))


async def test_a_queue_is_created_counted_and_purged(gateway):
    assert refusal(await gateway.http.get(f"{gateway.path}/subscriptions/work/backlog"))[0] == 404
    await gateway.publish_numbers(range(3))
    for name, start in ("work", "earliest"), ("work", "latest"), ("other", "earliest"):
        ok(await gateway.on_queue("create", subscription=name, start=start))
    await gateway.publish_numbers(range(3, 5), deliver_after=600)
    [in_flight] = await gateway.pull()
    assert await backlog(gateway) == {"backlog": 3, "scheduled": 2}
    assert refusal(await gateway.on_queue("purge", subscription="mistyped", scheduled="true"))[0] == 404
    assert ok(await gateway.on_queue("purge")) == {"backlog": 3, "scheduled": 0, "running": 1}
    assert ok(await gateway.on_queue("purge", scheduled="true")) == {"backlog": 0, "scheduled": 2, "running": 0}
    assert await backlog(gateway) == {"backlog": 0, "scheduled": 0}
    assert refusal(await gateway.on_queue("nack", in_flight)) == (409, "not_held")
    assert numbers_in(await gateway.pull(subscription="other", max_messages=9)) == [0, 1, 2]


async def test_a_stream_is_not_mistaken_for_a_created_queue(gateway, client, topic):
    await gateway.publish(b"job")
    await client.admin.subscriptions.create(topic, "work", type="stream")
    assert refusal(await gateway.on_queue("create")) == (409, "wrong_subscription_type")


async def test_creating_a_topic_keeps_the_settings_that_it_has(gateway, client, topic):
    ok(await gateway.http.post(f"{gateway.path}/create?ttl=600"))
    await call(gateway, "CreateTopic", ttl_seconds=1, retention_seconds=60)
    policy = await client.admin.topics.policy(topic)
    assert (policy.ttl, policy.retention) == (timedelta(minutes=10), timedelta(minutes=1))
    assert await call(gateway, "CreateTopic", ttl_seconds=float("nan")).code() == grpc.StatusCode.INVALID_ARGUMENT


async def test_a_release_uses_up_no_attempt_whether_or_not_the_delivery_was_counted(start_gateway, client, topic):
    gateway, other = await start_gateway(), await start_gateway()
    await gateway.publish(b"job")
    ok(await gateway.on_queue("nack", *await gateway.pull(max_deliveries=2), delay=0))
    for deliveries, is_counted in enumerate((True, False, True), 1):
        [message] = await gateway.pull(max_deliveries=2)
        assert (message["redelivery_count"], message["failed_attempts"]) == (deliveries, 1)
        if is_counted:
            ok(await gateway.on_queue("extend", message))
        ok(await other.on_queue("release", message))
        assert refusal(await gateway.on_queue("release", message)) == (409, "not_held")
    assert await dead_letters(client, topic) == []


@pytest.mark.parametrize("limit", [{}, {"max_deliveries": 5}], ids=["no limit", "limit"])
async def test_a_requested_dead_letter_is_stored_once_and_can_be_redriven(start_gateway, client, topic, limit):
    gateway, other = await start_gateway(), await start_gateway()
    await gateway.publish_numbers(range(3), property="source=web")
    done, bad, kept = await gateway.pull(max_messages=3, **limit)
    ok(await gateway.on_queue("ack", done))
    refused = await other.on_queue("dead-letter", done, bad, reason="no such customer")
    assert refused.json()["error"]["receipts"] == [done["receipt"]]
    assert refusal(await gateway.on_queue("dead-letter", bad)) == (409, "not_held")
    assert refusal(await gateway.on_queue("dead-letter", *[kept] * 101))[0] == 400
    [letter] = await dead_letters(client, topic)
    assert (numbers_in([letter]), letter.key, str(letter.original_id)) == ([1], "1", bad["id"])
    expected = {"source": "web", "dead-letter.reason": "no such customer", "dead-letter.deliveries": "1"}
    assert expected.items() <= letter.properties.items()
    assert (await backlog(gateway))["backlog"] == 1
    await client.admin.topics.redrive(f"{topic}.work.dead")
    assert numbers_in(await gateway.pull(**limit)) == [1]


async def test_a_pull_acknowledges_and_a_failed_one_keeps_no_message(gateway, client, topic):
    def pull(*receipts):
        return gateway.http.post(f"{gateway.path}/subscriptions/work/pull?wait=50", json={"ack": receipts})

    await gateway.publish_numbers(range(3))
    [first] = await gateway.pull()
    assert refusal(await pull("mistyped")) == (400, "invalid_argument")
    response = ok(await pull(first["receipt"]))
    assert (numbers_in(response["messages"]), response["expired"]) == ([1], [])
    assert (await backlog(gateway))["backlog"] == 2
    await client.admin.subscriptions.seek(topic, "work", EARLIEST)
    assert ok(await pull(first["receipt"]))["expired"] == [first["receipt"]]


async def test_grpc_has_the_same_operations(gateway, client, topic):
    await call(gateway, "CreateSubscription", subscription="work")
    await gateway.publish(b"job")
    await gateway.publish(b"later", deliver_after=600)
    assert await call(gateway, "GetBacklog", subscription="work") == pb.GetBacklogResponse(backlog=1, scheduled=1)
    stream = await gateway.subscribe(max_deliveries=1)
    [message] = await received(stream, 1)
    await stream.write(Request(release={"receipts": [message.receipt]}))
    [message] = await received(stream, 1)
    await stream.write(Request(dead_letter={"receipts": [message.receipt], "reason": "invalid"}))
    assert (await stream.read()).acknowledged == [message.receipt]
    await finish(stream)
    assert [one.properties["dead-letter.reason"] for one in await dead_letters(client, topic)] == ["invalid"]
    assert await call(gateway, "Purge", subscription="work", scheduled=True) == pb.PurgeResponse(scheduled=1, running=0)


async def test_a_message_that_becomes_due_during_the_count_is_counted(gateway, client, monkeypatch):
    ok(await gateway.on_queue("create", start="earliest"))
    summary, began = management._summary, []

    async def slow_summary(*arguments):
        found = await summary(*arguments)
        if not began:  # The first count precedes the message's arrival in the queue, and the second one follows it.
            began.append(await gateway.publish_numbers(range(1), deliver_after=0.5))
            async with asyncio.timeout(30):
                while await backlog(gateway) != {"backlog": 1, "scheduled": 0}:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        return found

    monkeypatch.setattr(management, "_summary", slow_summary)
    counting = management.Management(SimpleNamespace(client=lambda _: nullcontext(client)))
    assert await counting.counts(Subscription("", full_topic(gateway.topic), "work")) == (1, 0)
