"""A backlog quota counts only the messages that a subscription has not acknowledged."""

import asyncio
import random

import pytest

from magnetar.client import EARLIEST, Batching, connect
from magnetar.shard.subscriptions.retention import backlog_quota, backlog_size
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import until
from testing.open_transaction import OpenTransaction, publish_aborted


@pytest.mark.parametrize("action", ["wait", "drop-oldest"])
async def test_acknowledged_messages_behind_an_old_one_do_not_count(broker, action) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create("jobs")
        for name in ("retrying", "slow"):
            await client.admin.subscriptions.create("jobs", name, type="queue", start=EARLIEST)
        async with client.producer("jobs") as producer:
            for _ in range(10):
                sent = await producer.send(b"x" * 1000)
        shard = await broker.shard("public/default/jobs", sent.shard)
        await shard.log.ack("retrying", ranges=[(1, 10)])
        await shard.log.ack("slow", ranges=[(1, 3), (9, 10)])
        await client.admin.topics.policy("jobs", quota_bytes=3500, quota_action=action, allow_drop=True)
        await shard.follow_policy()
        await eventually(lambda: shard.log.keeping.quota_bytes)
        await shard.expire()
        backlogs = {name: cursor.backlog(10) for name, cursor in shard.log.cursors.items()}
        assert backlogs == {"retrying": 1, "slow": 7 if action == "wait" else 3}
        assert (shard.quota.admit() is not None, shard.quota.slowest) == (action == "wait", "slow")
        await shard.log.ack("slow", ranges=[(0, 10)])
        await shard.expire()
        assert shard.quota.admit() is None


TOPIC = "public/default/jobs"
QUOTA = 100_000
FRAMING_MAX = 150
"""An upper bound for the bytes that storing a message adds to its payload."""


async def create(client, **policy) -> None:
    await client.admin.topics.create("jobs")
    await client.admin.subscriptions.create("jobs", "s", type="queue", start=EARLIEST)
    await client.admin.topics.policy("jobs", **policy, allow_drop=True)


async def restart(cluster, broker):
    cluster.brokers.remove(broker)
    await broker.stop()
    return await cluster.start_broker()


async def check_drops(shard, sizes: list[int], *, is_complete: bool) -> int:
    """Runs a check, compares what it drops with the payload sizes, and returns the number of dropped messages."""
    cursor = shard.log.cursors["s"]
    before = [offset for offset in range(len(sizes)) if not cursor.is_acked(offset)]
    await shard.expire()
    kept = [offset for offset in before if not cursor.is_acked(offset)]
    if dropped := len(before) - len(kept):
        assert kept == before[dropped:]
        assert sum(sizes[offset] + FRAMING_MAX for offset in before[dropped - 1 :]) > QUOTA, "a dropped message fitted"
    assert not is_complete or sum(sizes[offset] for offset in kept) <= QUOTA * 1.02
    return dropped


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
async def test_only_messages_that_do_not_fit_are_dropped_whatever_their_sizes(
    cluster, broker, monkeypatch, seed
) -> None:
    rng, sizes, dropped, has_few_reads = random.Random(seed), [], 0, seed % 3 == 2
    if has_few_reads:
        monkeypatch.setattr(backlog_quota, "READS_PER_CHECK", 1)
        monkeypatch.setattr(backlog_size, "SPANS_MAX", 4)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA, quota_action="drop-oldest", retention=3600)
    for _ in range(3):
        broker = await restart(cluster, broker)
        async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer("jobs") as producer:
            for _ in range(15):
                added = rng.choices([1, 300, 5_000, 45_000], [5, 5, 3, 2], k=rng.choice([1, 2, 12]))
                await producer.send_many([rng.randbytes(size) for size in added])
                sizes += added
                [shard] = broker.served.of_topic(TOPIC)
                if rng.random() < 0.1:
                    await shard.log.seek("s", rng.randrange(len(sizes)))
                size = rng.choice([1, 300, 45_000, None])
                acked = [offset for offset, one in enumerate(sizes) if one == size and rng.random() < 0.7]
                await shard.log.ack("s", ranges=[(offset, offset + 1) for offset in acked])
                dropped += await check_drops(shard, sizes, is_complete=not has_few_reads)
    assert dropped


async def test_a_large_acknowledged_message_does_not_count_against_small_ones_of_its_batch(broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, retention=3600)
        async with client.producer("jobs") as producer:
            await producer.send_many([*[b"small"] * 100, random.Random(0).randbytes(50_000)])
        [shard] = broker.served.of_topic(TOPIC)
        await shard.log.ack("s", ranges=[(100, 101)])
        await client.admin.topics.policy("jobs", quota_bytes=2_000, quota_action="drop-oldest", allow_drop=True)
        await eventually(lambda: broker.topics.known_retention(TOPIC).quota_bytes)
        await shard.follow_policy()
        await shard.expire()
        assert shard.expiry.lost == {}


async def test_a_fast_producer_exceeds_the_quota_by_one_batch_at_most(broker, monkeypatch) -> None:
    monkeypatch.setattr(backlog_quota, "RETRY_AFTER_MS", 1)
    rng = random.Random(0)
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=20_000)
        await eventually(lambda: broker.topics.known_retention(TOPIC).quota_bytes)
        async with client.producer("jobs", batching=Batching(max_messages=2)) as producer:
            receipts = [producer.send_nowait(rng.randbytes(1_000)) for _ in range(70)]
            await receipts[0]
            [shard] = broker.served.of_topic(TOPIC)
            cursor, backlogs = shard.log.cursors["s"], []
            for _ in range(3):
                await eventually(lambda: shard.quota.admit() and shard.log.is_idle)
                backlogs.append(cursor.backlog(shard.log.end_offset))
                await shard.log.ack("s", floor=shard.log.end_offset)
            assert [sent.offset for sent in await asyncio.gather(*receipts)] == list(range(70))
    assert all(18 <= backlog <= 21 for backlog in backlogs), backlogs


async def test_a_consumer_that_keeps_up_never_makes_its_producer_wait(broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=3_000)
        async with client.producer("jobs") as producer:
            for _ in range(20):
                sent = await producer.send(random.Random(0).randbytes(1_000))
                await (await broker.shard(TOPIC, sent.shard)).log.ack("s", floor=sent.offset)
    assert broker.metrics.keeping.quota_refusals._value.get() == 0


async def test_health_reports_a_full_quota_after_a_restart_and_while_the_shard_is_idle(cluster, broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=4_000)
        async with client.producer("jobs") as producer:
            await producer.send(random.Random(0).randbytes(5_000))
    broker = await restart(cluster, broker)
    async with connect(broker.address, timeout=PATIENCE_S) as client:

        async def is_reported() -> bool:
            return any("producers wait" in notice for notice in (await client.admin.cluster.health()).notices)

        await broker.lag_task.stored.refresh()
        await broker.served.trim()
        assert await is_reported()
        await broker.idle_shards.close_unused(0, lambda _: False)
        await broker.lag_task.stored.refresh()
        assert await is_reported()
        assert len(broker.served) == 0
        await client.admin.subscriptions.skip("jobs", "s", count=1)
        await broker.served.trim()
        assert not await is_reported()


# --- transactions ---

LARGE = [random.Random(number).randbytes(QUOTA * 3) for number in range(8)]


async def test_a_transaction_above_the_quota_counts_once_it_has_committed(broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA)
        async with client.producer("jobs") as producer, client.producer("jobs") as other:
            stored = await OpenTransaction.begin(client, lambda tx: tx.send_many(producer, LARGE))
            await other.send(b"behind the transaction")
            [shard] = broker.served.of_topic(TOPIC)
            await shard.expire()
            assert shard.quota.held_bytes == 0
            await stored.commit()
        await eventually(lambda: shard.quota.admit() is not None)
        assert shard.quota.held_bytes == pytest.approx(sum(map(len, LARGE)), rel=0.01)


async def test_a_transaction_does_not_wait_for_the_messages_that_it_acknowledges(broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA)
        async with client.producer("jobs") as producer, client.queue_consumer("jobs", subscription="s") as queue:
            await producer.send(LARGE[0])
            job = await queue.receive(PATIENCE_S)
            async with client.transaction(timeout=PATIENCE_S) as tx:
                tx.send(producer, b"next step")
                tx.ack(job)
            assert (await queue.receive(PATIENCE_S)).payload == b"next step"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("action", ["wait", "drop-oldest"])
async def test_an_aborted_transaction_uses_none_of_the_quota(cluster, broker, action, restarts) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA, quota_action=action)
        async with client.producer("jobs") as producer:
            await producer.send_many([b"a", b"b", b"c"])
            await publish_aborted(client, producer, *LARGE)
            last = await producer.send(b"d")
    shard = await (await restart(cluster, broker) if restarts else broker).shard(TOPIC, last.shard)
    await eventually(lambda: shard.log.stable_offset == shard.log.end_offset)
    await shard.expire()
    assert (shard.expiry.lost, shard.quota.admit()) == ({}, None)
    assert 0 < shard.quota.held_bytes < 4 * FRAMING_MAX


async def test_a_quota_admits_producers_while_a_transaction_in_an_ancestor_holds_the_shard_back(broker) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA)
        async with client.producer("jobs") as producer, client.producer("jobs") as other:
            stored = await OpenTransaction.begin(client, lambda tx: tx.send(producer, b"first", key="k"), timeout=300)
            [parent] = broker.served.of_topic(TOPIC)
            await client.admin.topics.split("jobs")
            child = await broker.shard(TOPIC, (await other.send(LARGE[0], key="k")).shard)

            async def admits() -> bool:
                await child.apply_policy()
                return child.quota.admit() is None

            await until(admits)
            await other.send(b"above the quota", key="k")
            await stored.commit()
        await eventually(lambda: not parent.log.transactions.parts)
        assert not await admits()


@pytest.mark.parametrize("has_consumer", [False, True])
async def test_dead_letters_for_another_subscription_displace_no_message(broker, has_consumer) -> None:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await create(client, quota_bytes=QUOTA, quota_action="drop-oldest")
        await client.admin.subscriptions.create("jobs", "other", start=EARLIEST)
        await eventually(lambda: broker.topics.known_retention(TOPIC).quota_bytes)
        consumer = client.stream_consumer("jobs", subscription="other")
        if has_consumer:
            await consumer.__aenter__()
        async with client.producer("jobs") as producer, client._redriver(TOPIC, "redrive", "s") as redriver:
            await producer.send(b"first")
            await redriver.send(random.Random(0).randbytes(2 * QUOTA))
            await producer.send(b"last")
        [shard] = broker.served.of_topic(TOPIC)
        await shard.follow_policy()
        await shard.expire()
        assert list(shard.expiry.lost) == ["s"]
        if not has_consumer:
            await consumer.__aenter__()
        assert [(await consumer.receive()).payload for _ in range(2)] == [b"first", b"last"]
