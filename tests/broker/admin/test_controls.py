"""The admin API that pauses and limits a subscription: who may use it, what it refuses, and what it warns of."""

import asyncio
import math

import pytest

from magnetar.client import InvalidArgument, NotAuthorized, OperationRefused, SubscriptionNotFound
from magnetar.client import connect as open_client
from magnetar.metadata.model.codec import encode_counter
from magnetar.metadata.store import Put
from magnetar.v1 import common_pb2
from magnetar.v1 import controls_pb2 as pb
from testing.broker_world import PATIENCE_S, TOPIC, refusal
from testing.shared_broker import shared

__all__ = ["shared"]

REQUESTS = {
    "PauseSubscription": (pb.PauseSubscriptionRequest, pb.PauseSubscriptionResponse),
    "ResumeSubscription": (pb.ResumeSubscriptionRequest, pb.ResumeSubscriptionResponse),
    "LimitSubscription": (pb.LimitSubscriptionRequest, pb.LimitSubscriptionResponse),
}


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), open_client(broker.address) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.subscriptions.create(TOPIC, "mail")
        yield client


def changes(client, name, topic=TOPIC, **options):
    subscriptions = client.admin.subscriptions
    yield subscriptions.pause(topic, name, **options)
    yield subscriptions.limit(topic, name, rate="5/s", **options)
    yield subscriptions.resume(topic, name, **options)


async def refused(calls, method, **fields):
    request, response = REQUESTS[method]
    return await refusal(calls.admin(method, request(**{"topic": TOPIC, "subscription": "mail", **fields}), response))


async def test_a_dry_run_changes_nothing(client):
    subscriptions = client.admin.subscriptions
    assert (await subscriptions.pause(TOPIC, "mail", dry_run=True)).paused
    assert (await subscriptions.limit(TOPIC, "mail", rate=2, concurrency=3, dry_run=True)).concurrency == 3
    [found] = await subscriptions.list(TOPIC)
    assert (found.paused, found.rate, found.concurrency, found.type) == (None, None, None, None)
    await subscriptions.pause(TOPIC, "mail")
    assert await subscriptions.resume(TOPIC, "mail", dry_run=True)
    assert (await subscriptions.describe(TOPIC, "mail")).paused


async def test_a_limit_per_key_makes_a_fair_queue_that_stays_fair_without_it(client):
    subscriptions = client.admin.subscriptions
    await subscriptions.limit(TOPIC, "mail", per_key=4)
    [found] = await subscriptions.list(TOPIC)
    assert (found.type, found.fair, found.per_key) == ("queue", True, 4)
    with pytest.raises(OperationRefused, match="remove that limit too"):
        await subscriptions.limit(TOPIC, "mail", fair=False)
    found = await subscriptions.limit(TOPIC, "mail", unset=["per_key"])
    assert (found.fair, found.per_key) == (True, None)
    assert not (await subscriptions.limit(TOPIC, "mail", fair=False)).fair


@pytest.mark.parametrize("limits", [{"fair": True}, {"per_key": 2}])
async def test_a_fair_queue_is_refused_at_level_12(cluster, client, limits):
    await cluster.store.txn([], [Put(cluster.keyspace.level(), encode_counter(12))])
    with pytest.raises(OperationRefused, match="level --raise"):
        await client.admin.subscriptions.limit(TOPIC, "mail", rate=5, **limits)
    assert (await client.admin.subscriptions.limit(TOPIC, "mail", concurrency=2, unset=list(limits))).rate is None


@pytest.mark.parametrize("limits", [{"fair": True}, {"per_key": 2}])
async def test_a_broker_that_ignores_fairness_is_refused_before_it_changes_other_limits(client, monkeypatch, limits):
    subscriptions, call = client.admin.subscriptions, client.admin.subscriptions._call

    async def without_new_fields(method, request, response):
        known = type(request).FromString(request.SerializeToString())
        known.ClearField("fair")
        known.ClearField("per_key")
        return await call(method, known, response)

    monkeypatch.setattr(subscriptions, "_call", without_new_fields)
    with pytest.raises(OperationRefused, match="upgrade the cluster"):
        await subscriptions.limit(TOPIC, "mail", rate=5, **limits)
    assert (await subscriptions.limit(TOPIC, "mail")).rate is None


async def test_a_timed_pause_ends_by_itself_and_leaves_the_limits(cluster, client):
    subscriptions = client.admin.subscriptions
    await subscriptions.limit(TOPIC, "mail", rate="30/min")
    await subscriptions.pause(TOPIC, "mail", duration="10m")
    cluster.ahead_us += 601_000_000
    found = await subscriptions.describe(TOPIC, "mail")
    assert (found.paused, found.rate) == (None, 0.5)
    assert not await subscriptions.resume(TOPIC, "mail")


async def test_the_right_to_consume_that_subscription_is_needed_and_changes_are_audited(shared):
    await shared.admin.topics.create(TOPIC)
    for name in ("mail", "b.one"):
        await shared.admin.subscriptions.create(TOPIC, name)
    access = shared.admin.access
    await access.group_acls("required")
    await access.grant("token:named", TOPIC, "consume", subscriptions="mail")
    await access.grant("token:grouped", TOPIC, "consume")
    await shared.allow_group("token:grouped", "b.*")
    await access.grant("token:producer", TOPIC, "produce")
    for holder, allowed in (("named", "mail"), ("grouped", "b.one"), ("producer", None)):
        client = await shared.native(await shared.token(holder))
        for name in {"mail", "b.one"} - {allowed}:
            for change in (*changes(client, name), *changes(client, name, dry_run=True)):
                with pytest.raises(NotAuthorized):
                    await change
        if allowed:
            pause, *_ = [await change for change in changes(client, allowed)]
            assert pause.paused.by == f"token:{holder}"
            await client.admin.subscriptions.limit(TOPIC, allowed)
            entries = shared.audited(principal=f"token:{holder}", decision="allowed")
            target = {"topic": TOPIC, "subscription": allowed}
            assert [(entry["method"], entry["request"]) for entry in entries] == [
                ("PauseSubscription", target),
                ("LimitSubscription", target | {"rate_per_s": 5}),
                ("ResumeSubscription", target),
            ]
        assert {entry["method"] for entry in shared.audited(principal=f"token:{holder}", decision="refused")} == {
            *REQUESTS
        }


async def test_the_broker_refuses_values_that_the_client_would_not_send(calls, client):
    for method, fields in [
        *(("LimitSubscription", {"rate_per_s": rate}) for rate in (math.nan, math.inf, -1, 1e-9)),
        ("LimitSubscription", {"concurrency": 2**32 - 1}),
        ("LimitSubscription", {"per_key": 2**32 - 1}),
        ("PauseSubscription", {"duration_ms": 2**64 - 1}),
        *((method, {"subscription": name}) for method in REQUESTS for name in ("", "a/b")),
        *((method, {"topic": "a b"}) for method in REQUESTS),
    ]:
        assert (await refused(calls, method, **fields)).reason == common_pb2.ERROR_REASON_INVALID_ARGUMENT, fields
    [found] = await client.admin.subscriptions.list(TOPIC)
    assert (found.paused, found.rate, found.concurrency) == (None, None, None)


async def test_the_client_refuses_bad_values(client):
    subscriptions = client.admin.subscriptions
    for options in ({"rate": True}, {"rate": math.nan}, {"rate": "5/week"}, {"concurrency": 2.5}, {"unset": ["x"]}):
        with pytest.raises(InvalidArgument):
            await subscriptions.limit(TOPIC, "mail", **options)
    for options in ({"fair": "no"}, {"per_key": True}, {"per_key": -1}, {"fair": True, "unset": ["fair"]}):
        with pytest.raises(InvalidArgument):
            await subscriptions.limit(TOPIC, "mail", **options)
    for duration in (0, -1, math.nan, math.inf, "soon"):
        with pytest.raises(InvalidArgument):
            await subscriptions.pause(TOPIC, "mail", duration=duration)
    for change in changes(client, "missing"):
        with pytest.raises(SubscriptionNotFound):
            await change


async def test_a_pause_warns_if_the_oldest_message_reaches_the_ttl_before_its_end(cluster, client):
    async def warnings(duration):
        return (await client.admin.subscriptions.pause(TOPIC, "mail", duration=duration, dry_run=True)).notices

    assert await warnings(None) == ()
    await client.admin.topics.policy(TOPIC, ttl="1h")
    assert await warnings("50m") == ()
    for duration in (None, "61m"):
        [warning] = await warnings(duration)
        assert "TTL can begin to drop the backlog in 60 minutes" in warning
    async with client.producer(TOPIC) as producer:
        await producer.send(b"old")
    cluster.ahead_us += 30 * 60_000_000
    assert await warnings("20m") == ()
    [warning] = await warnings("50m")
    assert "in 29 minutes" in warning


@pytest.mark.parametrize(("action", "effect"), [("wait", "producers are blocked"), ("drop-oldest", "are dropped")])
async def test_a_pause_warns_of_a_quota(client, action, effect):
    await client.admin.topics.policy(TOPIC, quota_bytes=10_000_000, quota_action=action, allow_drop=True)
    [warning] = (await client.admin.subscriptions.pause(TOPIC, "mail", duration=5)).notices
    assert "quota of 10,000,000 bytes" in warning
    assert effect in warning
