"""What topics keep, as their policies say: through the client, and at a new owner."""

import asyncio
import math
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from magnetar.broker.broker import Broker
from magnetar.catalog.errors import topic_not_found
from magnetar.client import (
    EARLIEST,
    LATEST,
    Batching,
    Client,
    ClusterUnavailable,
    InvalidArgument,
    QuotaExceeded,
    connect,
)
from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata.model.records import Anchor, SubscriptionType
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.retention import backlog_quota
from magnetar.shard.subscriptions.shard_subscriptions import UNUSED_AFTER_S
from testing.broker_world import PATIENCE_S, Cluster, eventually, sampled

pytestmark = pytest.mark.usefixtures("deleting_finished")

DAY_US = 24 * 3600 * 1_000_000
PAYLOADS = [b"a", b"b", b"c"]


async def publish(client: Client, topic: str, payloads: list[bytes] = PAYLOADS) -> None:
    async with client.producer(topic) as producer:
        await producer.send_many(payloads)


async def consume(client: Client, topic: str, count: int = len(PAYLOADS)) -> list[bytes]:
    """Acknowledged on return."""
    got = []
    async with client.queue_consumer(topic, subscription="s", start=EARLIEST) as consumer:
        for _ in range(count):
            message = await consumer.receive()
            got.append(message.payload)
            await consumer.ack(message)
    return got


async def publish_hastily(broker: Broker, topic: str, name: str | None) -> None:
    """With a short timeout. On a busy machine that may end before the broker has answered: then with a longer one."""
    for timeout_s in (0.25, 2.0, PATIENCE_S):
        with suppress(ClusterUnavailable):
            async with connect(broker.address, timeout=timeout_s) as client, client.producer(topic, name=name) as one:
                if name is None:  # One with a name is refused when it is opened.
                    await one.send(b"x")
                return


async def followed(broker: Broker, topic: str, shard: ServedShard | None = None) -> ServedShard:
    """The topic's only shard, or this one, once the broker has seen all policies."""
    policies = broker.topics.policies
    await broker.topics.read(f"public/default/{topic}")  # This renews what is cached.
    async with asyncio.timeout(PATIENCE_S):
        while policies.known != await policies.all():  # noqa: ASYNC110  # a watch brings them
            await asyncio.sleep(0.001)
    if shard is None:
        [shard] = broker.served.of_topic(f"public/default/{topic}")
    await shard.follow_policy()
    return shard


async def test_acknowledged_messages_stay_where_a_policy_says_so_also_at_a_new_owner(
    cluster: Cluster, broker: Broker
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("kept")
        await client.admin.topics.policy("kept", retention=timedelta(days=1))
        for topic in ("kept", "plain"):
            await publish(client, topic)
            assert await consume(client, topic) == PAYLOADS
        assert (await followed(broker, "plain")).log.trimmer.end_acknowledged()
        assert not (await followed(broker, "kept")).log.trimmer.end_acknowledged()
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1")
    async with connect(successor.address, timeout=PATIENCE_S) as client:
        async with client.reader("kept", start=EARLIEST) as reader:
            assert [(await reader.receive()).payload for _ in PAYLOADS] == PAYLOADS
        assert not (await followed(successor, "kept")).log.trimmer.end_acknowledged()


async def test_nothing_is_deleted_while_the_policy_of_a_topic_is_not_known(
    cluster: Cluster, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As when the cache of topics was emptied, and a member of the metadata store that lags behind is asked."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("kept")
        await client.admin.topics.policy("kept", retention=timedelta(days=1))
        await publish(client, "kept")
        await consume(client, "kept")
    [former] = broker.served.of_topic("public/default/kept")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1")

    async def from_the_past(topic: str) -> RetentionRules:
        raise topic_not_found(topic)

    with monkeypatch.context() as patched:
        patched.setattr(successor.topics, "known_retention", lambda topic: None)
        patched.setattr(successor.topics, "keeping", from_the_past)
        shard = await successor.shard("public/default/kept", former.shard_id)
        await successor.served.trim()
        assert shard.log.start_offset == 0
    await successor.served.trim()
    assert (shard.log.start_offset, shard.log.keeping.retention_us) == (0, DAY_US)


async def test_a_policy_is_followed_also_if_the_watch_has_dropped_its_change(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("kept")
        await publish(client, "kept")
        shard = await followed(broker, "kept")
        broker.topics._followers[0]._changed = lambda _: None
        await client.admin.topics.policy("kept", retention=timedelta(days=1))
        await broker.served.trim()
        assert shard.log.keeping.retention_us == 0
        broker.served._reads_topics_at = 0
        await broker.served.trim()
        assert shard.log.keeping.retention_us == DAY_US


async def test_subscriptions_are_followed_also_if_the_watch_has_dropped_their_changes(broker: Broker) -> None:
    """A deleted one would keep its messages, and a new one would get none that others acknowledge."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x", shards=2)
        await client.admin.subscriptions.create("x", "old", start=EARLIEST)
        shards = list(broker.served.of_topic("public/default/x"))
        broker.topics._followers[1]._changed = lambda _: None
        records = broker.topics.subscriptions
        await records.delete("public/default/x", "old")
        await records.create("public/default/x", "new", SubscriptionType.QUEUE, Anchor.EARLIEST)
        broker.served._reads_topics_at = 0
        await broker.served.trim()
        await eventually(lambda: [list(shard.log.cursors) for shard in shards] == [["new"], ["new"]])


async def test_trimming_reads_a_topic_once_for_all_its_shards_and_not_while_the_store_is_silent(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Thousands of shards would wait for an answer, and quotas would be lifted minutes later."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x", shards=3)
        async with client.reader("x", start=EARLIEST, stop=LATEST) as reader:
            assert [message async for message in reader] == []
    assert len(broker.served) == 3
    read, find = [], broker.topics.find

    async def counted(topic: str) -> Any:
        read.append(topic)
        return await find(topic)

    monkeypatch.setattr(broker.topics, "find", counted)
    for session in (broker.ownership._session, None):
        monkeypatch.setattr(broker.ownership, "_session", session)
        broker.served._reads_topics_at = 0
        await broker.served._read_topics()
    assert read == ["public/default/x"]


async def backlog(client: Client, topic: str) -> int:
    return sum(cursor.backlog_messages for cursor in (await client.admin.subscriptions.describe(topic, "s")).shards)


async def test_messages_beyond_the_ttl_are_dropped_but_for_those_that_a_consumer_has(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("short")
        await client.admin.subscriptions.create("short", "s", type="queue", start=EARLIEST)
        await client.admin.subscriptions.create("short", "unused", start=EARLIEST)
        await publish(client, "short")
        async with client.queue_consumer("short", subscription="s", prefetch=1) as consumer:
            first = await consumer.receive()
            shard = await followed(broker, "short")
            await eventually(lambda: shard.subscriptions["s"].facts().unacked_messages == 2)  # One is buffered.
            await client.admin.topics.policy("short", ttl=1e-6, allow_drop=True)
            await followed(broker, "short")
            shard.grace_ends_at = 0.0
            await shard.expire()
            assert shard.expiry.lost == {"s": 1, "unused": 3}
            assert sampled(broker.metrics.keeping.expired_messages, "magnetar_broker_expired_messages_total") == 4
            assert await backlog(client, "short") == 2
            await client.admin.topics.policy("short", ttl=0)
            await followed(broker, "short")
            await publish(client, "short", [b"new"])
            assert [(await consumer.receive()).payload for _ in range(2)] == [b"b", b"new"]
            await consumer.ack(first)


@pytest.mark.parametrize(
    ("strict", "slow"),
    [({"ttl": 1e-6}, "offset_at"), ({"quota_bytes": 1, "quota_action": "drop-oldest"}, "segment_at")],
)
async def test_a_policy_that_is_taken_back_while_messages_are_looked_for_takes_none(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, strict: dict[str, Any], slow: str
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("saved")
        await client.admin.subscriptions.create("saved", "s", type="queue", start=EARLIEST)
        await publish(client, "saved")
        await client.admin.topics.policy("saved", **strict, allow_drop=True)
        shard = await followed(broker, "saved")
        shard.grace_ends_at = 0.0
        look = getattr(shard.log, slow)

        async def look_slowly(*asked: int) -> int:
            found: int = await look(*asked)
            await client.admin.topics.policy("saved", unset=list(strict))
            await followed(broker, "saved")
            return found

        monkeypatch.setattr(shard.log, slow, look_slowly)
        await shard.expire()
        assert (shard.expiry.lost, await backlog(client, "saved")) == ({}, 3)


async def test_a_new_owner_lets_consumers_come_back_before_the_ttl_takes_what_they_have(
    cluster: Cluster, broker: Broker
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("short")
        await client.admin.topics.policy("short", ttl=1e-6, allow_drop=True)
        await client.admin.subscriptions.create("short", "s", type="queue", start=EARLIEST)
        await publish(client, "short")
    [former] = broker.served.of_topic("public/default/short")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1")
    shard = await successor.shard("public/default/short", former.shard_id)
    cursor = shard.log.cursors["s"]
    shard.grace_ends_at = math.inf
    await successor.served.trim()
    assert cursor.backlog(3) == 3
    shard.grace_ends_at = 0.0
    await successor.served.trim()
    assert cursor.backlog(3) == 0


@pytest.mark.parametrize("kind", ["stream", "queue"])
async def test_no_message_beyond_the_ttl_is_delivered_first_after_a_takeover(
    cluster: Cluster, broker: Broker, kind: str
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("short")
        await client.admin.topics.policy("short", ttl=1e-6, allow_drop=True)
        await client.admin.subscriptions.create("short", "s", type=kind, start=EARLIEST)
        await publish(client, "short")
    [former] = broker.served.of_topic("public/default/short")
    await cluster.kill(broker)
    await cluster.end_session(broker)
    successor = await cluster.start_broker("broker1")
    shard = await successor.shard("public/default/short", former.shard_id)
    shard.grace_ends_at += PATIENCE_S
    async with (
        connect(successor.address, timeout=PATIENCE_S) as client,
        getattr(client, f"{kind}_consumer")("short", subscription="s") as consumer,
    ):
        shard.subscriptions["s"].expect_consumers((), 0.0)
        await client.admin.topics.policy("short", ttl=0)
        await followed(successor, "short")
        await publish(client, "short", [b"new"])
        assert (await consumer.receive()).payload == b"new"


@pytest.mark.parametrize("kind", ["stream", "queue"])
async def test_no_message_beyond_the_ttl_is_delivered_to_a_new_subscription(broker: Broker, kind: str) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("short")
        await client.admin.topics.policy("short", ttl=1e-6, retention=timedelta(days=1))
        await publish(client, "short")
        await followed(broker, "short")
        async with getattr(client, f"{kind}_consumer")("short", subscription="s") as consumer:
            await client.admin.topics.policy("short", ttl=0)
            await followed(broker, "short")
            await publish(client, "short", [b"new"])
            assert (await consumer.receive()).payload == b"new"


async def test_the_ttl_and_retention_empty_shards_that_were_split(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("cut")
        await client.admin.subscriptions.create("cut", "s", type="stream", start=EARLIEST)
        await publish(client, "cut")
        parent = await followed(broker, "cut")
        await client.admin.topics.split("cut")
        await client.admin.topics.policy("cut", ttl=1e-6, retention=timedelta(days=1), allow_drop=True)
        parent.grace_ends_at = 0.0
        await followed(broker, "cut", parent)
        await broker.served.trim()
        assert parent.log.cursors["s"].backlog(3) == 0
        await broker.served.trim()
        assert not parent.log.is_empty
        await client.admin.topics.policy("cut", unset=["retention"])
        await followed(broker, "cut", parent)
        await eventually(lambda: parent.log.is_idle)
        await broker.served.trim()
        await broker.placement.retirement.retire_empty()
        assert parent not in broker.served.of_topic("public/default/cut")


async def test_no_message_beyond_the_ttl_is_delivered_first_after_a_pause(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("short")
        await client.admin.subscriptions.create("short", "s", start=EARLIEST)
        await publish(client, "short")
        shard = await followed(broker, "short")
        await eventually(lambda: not shard.in_use)
        await broker.idle_shards.close_unused(-1.0, lambda _: False)
        assert broker.served.idle == [shard.shard_id]
        await client.admin.topics.policy("short", ttl=1e-6, allow_drop=True)
        await eventually(lambda: list(broker.served.due(0)) == [shard.shard_id])
        async with client.queue_consumer("short", subscription="s") as consumer:
            await client.admin.topics.policy("short", ttl=0)
            await followed(broker, "short")
            await publish(client, "short", [b"new"])
            assert (await consumer.receive()).payload == b"new"


async def test_producers_wait_at_the_quota_and_the_error_names_the_subscription_that_is_behind(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog_quota, "RETRY_AFTER_MS", 1)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("full")
        await client.admin.subscriptions.create("full", "s", type="queue", start=EARLIEST)
        await client.admin.subscriptions.create("full", "done", start=EARLIEST)
        await publish(client, "full", [b"x" * 5000])
        await client.admin.topics.policy("full", quota_bytes=4000)
        shard = await followed(broker, "full")
        await shard.log.ack("done", floor=1)
        await shard.expire()
        for name in (None, "one"):
            with pytest.raises(QuotaExceeded, match="subscription s has reached"):
                await publish_hastily(broker, "full", name)
        [described] = (await client.admin.topics.describe("full")).shards
        assert "subscription s has reached" in (described.stalled_because or "")
        cause = (await client.admin.subscriptions.explain("full"))[0]
        assert (cause.code, cause.subscription) == ("quota", None)
        assert cause.text.endswith("backlog quota: s")
        [notice] = [line for line in (await client.admin.cluster.health()).notices if "quota" in line]
        assert notice.startswith("subscription s of topic public/default/full holds 1")
        assert "producers wait" in notice
        async with client.producer("full") as producer:
            waiting = asyncio.ensure_future(producer.send(b"later"))
            assert await consume(client, "full", 1) == [b"x" * 5000]
            await shard.expire()
            assert (await waiting).offset == 1
        assert await consume(client, "full", 1) == [b"later"]


async def test_subscriptions_lose_their_oldest_messages_at_the_quota_if_the_policy_says_so(broker: Broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("lossy")
        await client.admin.subscriptions.create("lossy", "s", type="queue", start=EARLIEST)
        for number in range(10):
            await publish(client, "lossy", [b"%d" % number * 1000])
        await client.admin.topics.policy("lossy", quota_bytes=3500, quota_action="drop-oldest", allow_drop=True)
        shard = await followed(broker, "lossy")
        await shard.expire()
        left = shard.log.end_offset - shard.log.cursors["s"].floor
        assert (shard.quota.is_reached, left) == (False, 3)
        assert shard.expiry.lost == {"s": 7}
        causes = await client.admin.subscriptions.explain("lossy", "s")
        assert [(cause.code, cause.messages) for cause in causes] == [("no-consumer", 3), ("expired", 7)]
        notices = (await client.admin.cluster.health()).notices
        assert any("subscription s of topic public/default/lossy lost 7 messages" in line for line in notices)
        assert await consume(client, "lossy", 3) == [b"%d" % number * 1000 for number in (7, 8, 9)]


async def test_subscriptions_that_no_consumer_uses_are_deleted_after_the_time_of_the_policy(
    cluster: Cluster, broker: Broker
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x")
        for name in ("s", "unused"):
            await client.admin.subscriptions.create("x", name, start=EARLIEST)
        await publish(client, "x")
        with pytest.raises(InvalidArgument, match="at least a day"):
            await client.admin.topics.policy("x", expire_subscriptions=60)
        await client.admin.topics.policy("x", expire_subscriptions=timedelta(days=2), allow_drop=True)
        shard = await followed(broker, "x")
        shard.grace_ends_at = 0.0

        async def look(days: float) -> dict[str, int]:
            """As the hourly look does so many days later; returns when each subscription was used, in days."""
            shard._unused._check_at = 0.0
            began_us, began = shard.log._delay_time
            shard.log._delay_time = began_us + round(days * DAY_US), began
            shard.log._shard.now_us = lambda: 1 << 62
            await shard.apply_policy()
            records = await broker.topics.subscriptions.all("public/default/x")
            return {record.name: round((record.used_us - noted_us) / DAY_US) for record in records}

        noted_us = 0
        await look(0)
        noted_us = (await broker.topics.subscriptions.all("public/default/x"))[0].used_us
        assert await look(1.5) == {"s": 0, "unused": 0}
        await consume(client, "x")  # It leaves no consumer behind.
        assert await look(0) == {"s": 2, "unused": 0}
        assert await look(2) == {"s": 2}
        await eventually(lambda: list(shard.log.cursors) == ["s"])
        assert await look(9) == {}


async def test_no_subscription_is_deleted_that_is_used_or_kept_again_while_the_records_are_listed(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x")
        for name in ("s", "unused"):
            await client.admin.subscriptions.create("x", name, type="queue", start=EARLIEST)
        await publish(client, "x")
        await client.admin.topics.policy("x", expire_subscriptions=timedelta(days=2), allow_drop=True)
        shard = await followed(broker, "x")
        unused, records, now_us = shard._unused, broker.topics.subscriptions, shard.log.age_time_us()
        await unused.check((), 2 * DAY_US, now_us)
        every = records.all

        async def look(meanwhile: Any) -> list[str]:
            async def slowly(topic: str) -> Any:
                found = await every(topic)
                await meanwhile()
                return found

            unused._check_at = 0.0
            with monkeypatch.context() as slow:
                slow.setattr(records, "all", slowly)
                await unused.check((), 2 * DAY_US, now_us + 9 * DAY_US)
            return [record.name for record in await every("public/default/x")]

        async def take_back() -> None:
            await client.admin.topics.policy("x", unset=["expire_subscriptions"])
            await followed(broker, "x")

        assert await look(take_back) == ["s", "unused"]
        await client.admin.topics.policy("x", expire_subscriptions=timedelta(days=2), allow_drop=True)
        await followed(broker, "x")
        assert await look(lambda: consume(client, "x")) == ["s"]


async def test_a_new_owner_lets_consumers_come_back_before_subscriptions_count_as_unused(
    cluster: Cluster, broker: Broker
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x")
        await client.admin.subscriptions.create("x", "s", start=EARLIEST)
        await client.admin.topics.policy("x", expire_subscriptions=timedelta(days=2), allow_drop=True)
        former = await followed(broker, "x")
        former.grace_ends_at = 0.0
        await former.apply_policy()
    await cluster.kill(broker)
    await cluster.end_session(broker)
    cluster.ahead_us = 9 * DAY_US
    successor = await cluster.start_broker("broker1")
    shard = await successor.shard("public/default/x", former.shard_id)
    shard.grace_ends_at = asyncio.get_running_loop().time()
    await successor.served.trim()
    assert len(await successor.topics.subscriptions.all("public/default/x")) == 1
    shard.grace_ends_at -= UNUSED_AFTER_S
    await successor.served.trim()
    assert not await successor.topics.subscriptions.all("public/default/x")


async def test_nothing_is_remembered_of_subscriptions_that_are_gone(broker: Broker) -> None:
    """Programs may use a new name with each start."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await publish(client, "x")
        await consume(client, "x")
        shard = await followed(broker, "x")
        assert shard._unused.used == {"s"}
        await client.admin.subscriptions.delete("x", "s")
        await eventually(lambda: not shard.log.cursors)
        assert not shard._unused.used


async def test_a_quota_that_comes_and_goes_loses_repeats_and_reorders_nothing(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backlog_quota, "RETRY_AFTER_MS", 1)
    payloads = [b"%d" % number for number in range(120)]
    refusals = broker.metrics.keeping.quota_refusals._value
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x")
        async with client.producer("x", batching=Batching(max_messages=3)) as producer:
            await producer.send(payloads[0])
            [shard] = broker.served.of_topic("public/default/x")
            receipts = []
            for number, payload in enumerate(payloads[1:]):
                receipts.append(producer.send_nowait(payload))
                if number % 40 == 20:
                    shard.quota.is_reached = True
                    refused = refusals.get() + 2  # A batch, and then an opening.
                    await eventually(lambda refused=refused: refusals.get() >= refused)
                    shard.quota.is_reached = False
            for receipt in receipts:
                await receipt
        async with client.reader("x", start=EARLIEST, stop=LATEST) as reader:
            assert [message.payload async for message in reader] == payloads


async def test_a_policy_that_changes_while_an_idle_shard_is_closed_applies(
    cluster: Cluster, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("kept")
        await client.admin.topics.policy("kept", retention=timedelta(days=1))
        await publish(client, "kept")
        await consume(client, "kept")
        shard = await followed(broker, "kept")
        close_idle = shard.close_idle

        async def close_and_change() -> None:
            await close_idle()
            await client.admin.topics.policy("kept", retention=0)

        monkeypatch.setattr(shard, "close_idle", close_and_change)
        await eventually(lambda: not shard.in_use)
        await broker.idle_shards.close_unused(0, lambda _: False)
        await eventually(
            lambda: {shard.shard_id}.isdisjoint({*broker.served.idle} - {*broker.served.due(cluster.now_us())})
        )


async def test_less_retention_frees_the_space_of_an_idle_topic_that_its_broker_does_not_remember(
    cluster: Cluster, broker: Broker
) -> None:
    """It forgets them all when it may have missed changes."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("kept")
        await client.admin.topics.policy("kept", retention=timedelta(days=1))
        await publish(client, "kept")
        await consume(client, "kept")
    shard = await followed(broker, "kept")
    await eventually(lambda: not shard.in_use)
    await broker.idle_shards.close_unused(0, lambda _: False)
    assert shard.shard_id in broker.served.idle
    assert shard.shard_id not in broker.served.due(cluster.now_us())
    broker.topics._missed_changes(())
    other = await cluster.start_broker("other")
    async with connect(other.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.policy("kept", retention=0)
    # The next trimming opens it, or has done so.
    await eventually(
        lambda: {shard.shard_id}.isdisjoint({*broker.served.idle} - {*broker.served.due(cluster.now_us())})
    )


async def test_idle_shards_stay_closed_when_their_broker_changes_more_than_the_policy(
    cluster: Cluster, broker: Broker
) -> None:
    """As at each split, merge and retirement: a topic may have hundreds of idle shards."""
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("x")
        await publish(client, "x")
    shard = await followed(broker, "x")
    await eventually(lambda: not shard.in_use)
    await broker.idle_shards.close_unused(0, lambda _: False)
    seen = asyncio.Event()
    stored = await broker.topics.change(shard.topic, lambda record: replace(record, by_use=not record.by_use))
    broker.topics.on_stored.append(lambda *_: seen.set())
    broker.topics.written(stored)
    await seen.wait()
    assert shard.shard_id in broker.served.idle
    assert shard.shard_id not in broker.served.due(cluster.now_us())
