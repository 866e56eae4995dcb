"""Metrics, health and `why` show a subscription's pause and limits, also without consumers and with closed shards."""

import asyncio
import random
from collections import Counter

import pytest
from prometheus_client import CollectorRegistry

from magnetar.broker.health.checks import HELD_BYTES_MIN, Findings, HeldShard
from magnetar.broker.stats import controlled
from magnetar.client import connect
from magnetar.metadata.model.controls import NO_CONTROLS
from testing.broker_world import PATIENCE_S, TOPIC, eventually


@pytest.fixture
def registry():
    return CollectorRegistry()


@pytest.fixture
async def broker(cluster, registry):
    return await cluster.start_broker(registry=registry)


@pytest.fixture
async def client(broker):
    async with asyncio.timeout(PATIENCE_S), connect(broker.address) as client:
        await client.admin.topics.create(TOPIC, shards=2)
        for name in ("mail", "audit"):
            await client.admin.subscriptions.create(TOPIC, name)
        yield client


async def series(broker, registry):
    await broker.controlled.refresh()
    names = "paused", "rate_limit", "concurrency_limit", "fair", "per_key_limit"
    return {
        (one.labels["subscription"], name): one.value
        for family in registry.collect()
        if (name := family.name.removeprefix("magnetar_subscription_")) in names
        for one in family.samples
    }


async def publish(client, count):
    async with client.producer(TOPIC) as producer:
        for _ in range(count):
            await producer.send(b"job", key="one")


async def notices(client):
    health = await client.admin.cluster.health()
    assert health.healthy
    return [notice for notice in health.notices if notice.startswith("subscription")]


async def test_only_the_controls_that_are_set_have_series(cluster, broker, registry, client):
    subscriptions = client.admin.subscriptions
    assert await series(broker, registry) == {}
    await subscriptions.limit(TOPIC, "mail", rate="30/min", concurrency=4, per_key=2)
    await subscriptions.pause(TOPIC, "audit", duration="1m")
    limits = {("mail", "rate_limit"): 0.5, ("mail", "concurrency_limit"): 4}
    limits |= {("mail", "fair"): 1, ("mail", "per_key_limit"): 2}
    await eventually(lambda: len(broker.controlled.all()) == 2)
    assert await series(broker, registry) == limits | {("audit", "paused"): 1}
    cluster.ahead_us += 61_000_000
    assert await series(broker, registry) == limits
    await client.admin.topics.delete(TOPIC)
    await eventually(lambda: not broker.controlled.all())
    assert await series(broker, registry) == {}


async def test_a_restarted_broker_shows_a_pause_without_opening_a_shard(cluster, broker, client):
    await publish(client, 3)
    await client.admin.subscriptions.pause(TOPIC, "mail")
    await client.admin.subscriptions.limit(TOPIC, "audit", rate=5)
    cluster.brokers.remove(broker)
    await broker.stop()
    broker = await cluster.start_broker(registry=(registry := CollectorRegistry()))
    assert await series(broker, registry) == {("mail", "paused"): 1, ("audit", "rate_limit"): 5}
    async with connect(broker.address) as client:
        [paused] = await notices(client)  # A limit is deliberate and permanent, so it is no notice.
        assert "is paused by anonymous since" in paused
        assert "until it is resumed: `magnetar subscriptions resume" in paused
        [cause] = await client.admin.subscriptions.explain(TOPIC, "mail", open_only=True)
        assert (cause.code, cause.messages, cause.until) == ("paused", 3, None)
        assert cause.text.endswith("until it is resumed; its backlog is 3 messages, and no consumer is connected")
        assert cause.remedy.startswith("`magnetar subscriptions resume ")
    assert len(broker.served) == 0


async def test_changes_that_the_watch_has_missed_are_found(broker, registry, client, monkeypatch):
    await client.admin.subscriptions.pause(TOPIC, "mail")
    await eventually(broker.controlled.all)
    assert await series(broker, registry) == {("mail", "paused"): 1}
    monkeypatch.setattr(broker.topics, "on_subscription", [])
    await client.admin.subscriptions.resume(TOPIC, "mail")
    assert await series(broker, registry) == {}
    await client.admin.subscriptions.pause(TOPIC, "audit")
    assert await series(broker, registry) == {}, "the broker lists all records without a reason"
    for missed_changes in broker.topics.on_gap:
        missed_changes()
    assert await series(broker, registry) == {("audit", "paused"): 1}


async def test_a_broker_without_a_session_reports_no_pause_that_may_have_ended(broker, registry, client, monkeypatch):
    await client.admin.subscriptions.pause(TOPIC, "mail")
    await eventually(broker.controlled.all)
    assert await series(broker, registry)
    with monkeypatch.context() as patched:
        patched.setattr(broker.controlled, "_has_session", lambda: False)
        assert await series(broker, registry) == {}
    assert await series(broker, registry) == {("mail", "paused"): 1}


async def test_paused_subscriptions_get_series_first(broker, registry, client, monkeypatch):
    monkeypatch.setattr(controlled, "SHOWN_MAX", 1)
    await client.admin.subscriptions.limit(TOPIC, "audit", rate=5)
    await client.admin.subscriptions.pause(TOPIC, "mail")
    await eventually(lambda: len(broker.controlled.all()) == 2)
    assert await series(broker, registry) == {("mail", "paused"): 1}


def test_health_does_not_advise_to_delete_a_paused_subscription():
    def texts(controls):
        findings = Findings({}, (), held_bytes=Counter({(TOPIC, "mail"): HELD_BYTES_MIN}), controls=controls)
        findings.held_shards.append(HeldShard(TOPIC, 1, "mail", 2))
        return [one.text for one in findings.notices() if one.about == "subscription"]

    assert ["subscriptions delete" in text for text in texts({})] == [True, True]
    [text] = texts({(TOPIC, "mail"): NO_CONTROLS.paused("token:ann", 1_000_000, 60_000_000)})
    assert "paused by token:ann since 1970-01-01 00:00:01 UTC, until 1970-01-01 00:01:01 UTC" in text


async def test_why_names_a_timed_pause_first_even_without_a_backlog(cluster, client):
    subscriptions = client.admin.subscriptions
    pause = (await subscriptions.pause(TOPIC, "mail", duration="1m")).paused
    first, *_ = await subscriptions.explain(TOPIC, "mail")
    assert (first.code, first.until) == ("paused", pause.until)
    await publish(client, 1)
    cluster.ahead_us += 61_000_000
    assert [cause.code for cause in await subscriptions.explain(TOPIC, "mail")] == ["no-consumer"]


async def explained(client, code):
    """Returns the causes as soon as they include this one."""
    while True:
        causes = await client.admin.subscriptions.explain(TOPIC, "mail")
        if any(cause.code == code for cause in causes):
            return causes
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("limits", "received", "code", "words"),
    [
        (None, 0, "paused", "its backlog is 5 messages"),
        ({"rate": "1/min"}, 1, "subscription-rate", "its rate limit of 1/min"),
        ({"concurrency": 4}, 2, "concurrency-limit", "uses all its places, while other shards leave 2 places unused"),
        ({"per_key": 2}, 2, "per-key-limit", "have reached the limit of 2 per key"),
    ],
)
async def test_a_consumer_that_waits_is_explained_and_is_not_stalled(broker, client, limits, received, code, words):
    subscriptions = client.admin.subscriptions
    await (subscriptions.limit(TOPIC, "mail", **limits) if limits else subscriptions.pause(TOPIC, "mail"))
    await publish(client, 5)
    async with client.queue_consumer(TOPIC, subscription="mail") as queue:
        for _ in range(received):
            await queue.receive()
        waiting = asyncio.create_task(queue.receive())
        try:
            first, *others = await explained(client, code)
            assert (first.code, words in first.text, others) == (code, True, []), (first, others)
            assert f"`magnetar subscriptions {'limit' if limits else 'resume'} " in first.remedy
            served = [one for shard in broker.served for one in shard.subscriptions.values()]
            assert [one.facts().standstill for one in served] == [None, None]
        finally:
            waiting.cancel()


async def test_the_notice_of_a_quota_names_the_pause_as_its_cause(broker, client):
    await client.admin.topics.policy(TOPIC, quota_bytes=1 << 20)
    await client.admin.subscriptions.delete(TOPIC, "audit")
    await client.admin.subscriptions.pause(TOPIC, "mail")
    async with client.producer(TOPIC) as producer:
        await producer.send(random.Random(0).randbytes(1 << 20))
    await eventually(broker.policy_notices.notices)
    [notice] = broker.policy_notices.notices()
    assert ("end the subscription's pause" in notice, "add consumers" in notice) == (True, False)
