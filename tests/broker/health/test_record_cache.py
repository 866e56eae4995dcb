"""Cached records give the same health as the store, and never hide a lost server."""

import random
from dataclasses import replace

import pytest

from magnetar.broker.broker import Broker
from magnetar.broker.health import record_cache
from magnetar.broker.health.checks import Findings
from magnetar.broker.health.summaries import SimilarLedgers, ledger_summary
from magnetar.catalog.placement import ReplicationsInUse
from magnetar.metadata.model.codec import encode_ledger, encode_shard
from magnetar.metadata.model.records import (
    VACANT,
    BookieRegistration,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    ShardRecord,
    ShardState,
)
from magnetar.metadata.store import Delete, Put
from magnetar.v1 import admin_pb2 as pb
from testing.broker_world import KEYSPACE, TOPIC, Calls, Cluster, eventually

ID = 1_000_000


def ledger(*bookies: str) -> LedgerRecord:
    return LedgerRecord(ID, ID, LedgerPurpose.DATA, LedgerState.CLOSED, 1, bytes(16), 3, 2, (Fragment(0, bookies),))


async def store_ledger(cluster: Cluster, third_bookie: str) -> None:
    record = ledger("bookie0", "bookie1", third_bookie)
    index = [Put(KEYSPACE.index(bookie, ID), b"") for bookie in record.bookies()]
    await cluster.store.txn([], [Put(KEYSPACE.ledger(ID), encode_ledger(record)), *index])


async def health(calls: Calls, *, fresh: bool = False) -> pb.ClusterHealthResponse:
    return await calls.admin("ClusterHealth", pb.ClusterHealthRequest(fresh=fresh), pb.ClusterHealthResponse)


async def fill(broker: Broker, *, stalled: bool = False) -> None:
    cache = broker.record_cache
    cache.start_if_large(record_cache.SHARDS_MIN)
    await eventually(lambda: cache.cached() is not None)
    for table in cache._tables if stalled else ():
        await table.follower.close()


async def stop_bookie(cluster: Cluster, name: str) -> None:
    await cluster.bookies.pop(name).stop()
    await eventually(lambda: all(one.bookie_id != name for one in cluster._directories[0].registered()))


@pytest.mark.parametrize("seed", range(8))
def test_groups_of_ledgers_give_the_same_findings_as_single_ledgers(seed: int) -> None:
    rng = random.Random(seed)
    bookies = {
        name: BookieRegistration(name, name, rng.choice("xyz"), ledger_floor=rng.choice([0, 100, 200]))
        for name in "abcde"[: 2 + seed % 4]
    }
    in_use = ReplicationsInUse(strict_shards={1: "strict", 2: "strict"})
    single, grouped = (Findings(bookies, (), replications=in_use) for _ in range(2))
    kinds = [
        replace(ledger(*rng.sample([*"abcde", VACANT], 3)), state=rng.choice(list(LedgerState))) for _ in range(20)
    ]
    similar = SimilarLedgers(bookies.values())
    for number in range(1, 300):
        record = replace(rng.choice(kinds), ledger_id=number, shard_id=rng.randrange(15))
        single.ledger(record)
        similar.add([ledger_summary(record)])
    assert len(list(similar)) <= 3 * len(kinds)
    for group in similar:
        grouped.ledger(*group)
    assert grouped.under_replicated == single.under_replicated
    assert (grouped.problems(3), grouped.notices()) == (single.problems(3), single.notices())


async def test_only_a_large_cluster_is_cached_and_before_any_request(
    broker: Broker, calls: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    await broker.shard(TOPIC, (await calls.create_topic()).shards[0].shard_id)
    await eventually(lambda: bool(broker.view.owned()))
    await broker.lag_task.stored.refresh()
    assert not (await health(calls)).HasField("cache_age_s")
    monkeypatch.setattr(record_cache, "SHARDS_MIN", 1)
    await broker.lag_task.stored.refresh()
    await eventually(lambda: broker.record_cache.cached() is not None)
    assert (await health(calls)).HasField("cache_age_s")
    monkeypatch.setattr(record_cache, "AGE_S_MAX", -1)
    assert not (await health(calls)).HasField("cache_age_s")


async def test_a_cache_that_grows_too_large_is_dropped(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_cache, "CHECK_S", 0.01)
    await fill(broker)
    monkeypatch.setattr(record_cache, "RECORDS_MAX", -1)
    await eventually(lambda: broker.record_cache.cached() is None)


async def test_the_cache_follows_changes_and_shows_a_lost_bookie(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await fill(broker)
    await store_ledger(cluster, "bookie2")
    await eventually(lambda: bool(broker.record_cache.cached().ledgers))
    await stop_bookie(cluster, "bookie2")
    cached, fresh = await health(calls), await health(calls, fresh=True)
    assert (cached.HasField("cache_age_s"), fresh.HasField("cache_age_s")) == (True, False)
    assert cached.incidents[0].cause == fresh.incidents[0].cause == "Bookie bookie2 is down."
    await cluster.store.txn([], [Delete(KEYSPACE.ledger(ID))])
    await eventually(lambda: not broker.record_cache.cached().ledgers)


async def test_a_stalled_watch_hides_no_lost_bookie(cluster: Cluster, broker: Broker, calls: Calls) -> None:
    await fill(broker, stalled=True)
    await store_ledger(cluster, "bookie2")
    await stop_bookie(cluster, "bookie2")
    assert (await health(calls)).under_replicated_ledgers == 1


async def test_a_stalled_watch_hides_no_missing_copy_after_a_bookie_has_started(
    cluster: Cluster, broker: Broker, calls: Calls
) -> None:
    await store_ledger(cluster, "bookie2")
    await fill(broker, stalled=True)
    await store_ledger(cluster, VACANT)
    await cluster.start_bookie("bookie3")
    assert (await health(calls)).under_replicated_ledgers == 1


async def test_a_stalled_watch_hides_no_lost_broker(cluster: Cluster, broker: Broker, calls: Calls) -> None:
    await broker.shard(TOPIC, (await calls.create_topic()).shards[0].shard_id)
    await fill(broker, stalled=True)
    await broker.view.close()  # The broker would otherwise take the shard over.
    lost = Owner("lost", 1)
    shard = encode_shard(ShardRecord(ID, TOPIC, ShardState.SEALED, 1, lost, 0, 1))
    await cluster.store.txn([], [Put(KEYSPACE.shard(ID), shard), Put(KEYSPACE.owned(lost, ID), b"")])
    assert [one.cause for one in (await health(calls)).incidents] == ["Broker lost is down."]
