"""A changed retention applies to the next deletion, without waiting for the broker's periodic round."""

import random

import pytest

from magnetar.client import connect
from magnetar.managed_log.compaction_round import Rewrite
from testing.broker_world import PATIENCE_S, eventually

pytestmark = pytest.mark.usefixtures("deleting_finished")

TOPIC = "public/default/orders"


@pytest.mark.parametrize(("scope", "start_offset"), [("topics", 0), ("namespaces", 0), (None, 1)])
async def test_a_message_that_is_acknowledged_just_after_retention_was_raised_is_kept(cluster, scope, start_offset):
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        async with client.queue_consumer(TOPIC, subscription="s") as consumer:
            await producer.send(b"kept")
            [shard] = broker.served
            shard.log.leave_bookies([name for ledger in shard.log._shard.ledgers.values() for name in ledger.bookies()])
            await eventually(lambda: shard.log.record.segments[0].messages == 1)
            if scope:
                name = TOPIC if scope == "topics" else "public/default"
                await getattr(client.admin, scope).policy(name, retention=3600)
                await eventually(lambda: getattr(broker.topics.known_retention(TOPIC), "retention_us", 0))
            await consumer.ack(await consumer.receive())
        await eventually(lambda: shard.log.is_idle)
        await shard.log.trimmer.trim()
        assert shard.log.start_offset == start_offset


@pytest.mark.parametrize("is_lifted", [True, False])
@pytest.mark.parametrize("rule", ["ttl", "quota"])
async def test_a_consumer_that_attaches_just_after_a_limit_was_lifted_loses_nothing(cluster, rule, is_lifted):
    limits = {"ttl": 60} if rule == "ttl" else {"ttl": 86_400, "quota_bytes": 1 << 20, "quota_action": "drop-oldest"}
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        async with client.queue_consumer(TOPIC, subscription="behind"):
            pass
        for number in range(3):
            await producer.send(random.Random(number).randbytes(600_000))
        [shard] = broker.served
        await client.admin.topics.policy(TOPIC, **limits, allow_drop=True)
        await eventually(lambda: getattr(broker.topics.known_retention(TOPIC), "ttl_us", 0))
        await shard.follow_policy()
        if is_lifted:
            await client.admin.topics.policy(TOPIC, ttl=86_400, quota_bytes=1 << 30)
            await eventually(lambda: broker.topics.known_retention(TOPIC).quota_bytes == 1 << 30)
        shard.grace_ends_at = 0.0
        shard.log.expiry_time_us = lambda: shard.log.age_time_us() + 3_600_000_000
        async with client.queue_consumer(TOPIC, subscription="other"):
            assert (shard.log.cursors["behind"].floor == 0) is is_lifted


async def test_a_compaction_that_is_turned_off_while_it_runs_removes_nothing(cluster, monkeypatch):
    process, switch, changes = Rewrite._process, Rewrite._switch, []

    async def turn_off(*given):
        await client.admin.topics.policy(TOPIC, cleanup="delete")
        await eventually(lambda: (rules := broker.topics.known_retention(TOPIC)) and not rules.compaction)
        return await process(*given)

    monkeypatch.setattr(Rewrite, "_process", turn_off)
    monkeypatch.setattr(Rewrite, "_switch", lambda *given: changes.append(switch(*given)) or changes[-1])
    broker = await cluster.start_broker("a", trim_interval_s=3600)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC)
        await client.admin.topics.policy(TOPIC, cleanup="compact")
        await eventually(lambda: getattr(broker.topics.known_retention(TOPIC), "compaction", None))
        async with client.producer(TOPIC) as producer:
            await producer.send_many([b"old", b"new"], ["key", "key"])
        await client.admin.topics.compact(TOPIC)
        await eventually(lambda: changes)
        assert changes == [None]
