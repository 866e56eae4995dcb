"""A change that succeeds is stored, even if the metadata store first returns an older record."""

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from magnetar.catalog.errors import operation_refused
from magnetar.catalog.updates import RecordUpdater
from magnetar.client import connect
from magnetar.metadata.cluster.instance import cluster_instance
from magnetar.metadata.deletion import deleting
from magnetar.metadata.model.codec import encode_subscription
from magnetar.metadata.model.records import Anchor, SubscriptionType
from magnetar.metadata.store import Delete, MetadataUnavailable, Put, exists
from magnetar.node.rpc import RpcError
from testing.broker_world import KEYSPACE, PATIENCE_S, Cluster, eventually
from testing.faulty_store import deliver, lose_request
from testing.stale_reads import unseen

KEY = KEYSPACE.root + "counter"
QUEUE = SubscriptionType.QUEUE
TOPIC = "public/default/orders"


@pytest.fixture
async def cluster(tmp_path):
    async with Cluster(tmp_path) as started:
        await cluster_instance(started.store, KEYSPACE)
        yield started


@pytest.fixture
def counters(cluster):
    return RecordUpdater(cluster.store, KEYSPACE, "counter", int, lambda number: b"%d" % number, 0)


@pytest.fixture
async def admin(cluster):
    async with connect((await cluster.start_broker()).address, timeout=PATIENCE_S) as client:
        yield client.admin


async def test_concurrent_updates_are_all_applied(counters):
    async def increment(number):
        await asyncio.sleep(0)
        return number + 1

    results = await asyncio.gather(*(counters.update(KEY, "c", increment) for _ in range(8)))
    assert sorted(number for number, _ in results) == list(range(1, 9))


async def test_an_unchanged_record_and_a_dry_run_are_not_written(counters):
    stored = await counters.update(KEY, "c", lambda _: 1)
    assert (await counters.update(KEY, "c", lambda _: 2, dry_run=True))[0] == 2
    assert await counters.update(KEY, "c", lambda number: number) == stored


async def test_a_stale_read_causes_no_refusal(cluster, counters):
    def decrement(number):
        if not number:
            raise operation_refused("nothing is left")
        return number - 1

    async with unseen(cluster, KEY, counters.update(KEY, "c", lambda _: 1)):
        await counters.update(KEY, "c", decrement)
    assert await cluster.store.get(KEY) is None
    with pytest.raises(RpcError, match="nothing is left"):
        await counters.update(KEY, "c", decrement)


@pytest.mark.parametrize("value", [0, 1])
async def test_an_update_gives_up_if_a_condition_never_holds(counters, value):
    with pytest.raises(RpcError, match="too many concurrent changes to this counter"):
        await counters.update(KEY, "c", lambda _: value, also=[exists(KEY + "2")])


async def test_a_ttl_is_removed_after_a_stale_read(cluster, admin):
    await admin.topics.create(TOPIC)
    for policy, name, prefix in (
        (admin.namespaces.policy, "public/default", KEYSPACE.policies_prefix()),
        (admin.topics.policy, TOPIC, KEYSPACE.topic(TOPIC)),
    ):
        async with unseen(cluster, prefix, policy(name, ttl=timedelta(seconds=1))):
            await policy(name, unset=["ttl"])
        assert not (await policy(name)).ttl


async def test_repair_is_enabled_after_a_stale_read(cluster, admin):
    async with unseen(cluster, KEYSPACE.repair(), admin.cluster.repair(enabled=False)):
        await admin.cluster.repair(enabled=True)
    assert (await admin.cluster.repair()).enabled


async def test_all_grants_are_revoked_after_a_stale_listing(cluster, admin):
    async with unseen(cluster, KEYSPACE.grants_prefix(), admin.access.grant("token:app", TOPIC, "consume")):
        await admin.access.revoke("token:app")
    assert not (await admin.access.check("token:app", "consume", TOPIC)).allowed


async def test_a_topic_does_not_seem_shared_after_a_stale_read(cluster):
    topics = (await cluster.start_broker()).topics
    await topics.get_or_create(TOPIC)
    async with unseen(cluster, KEYSPACE.topic(TOPIC), topics.exclusivity.claim(TOPIC, 0, lambda: None)):
        topics._cache.forget(TOPIC)
        assert (await topics.exclusivity.share(TOPIC, 0)).is_outdated


async def test_drains_begin_and_end_after_a_stale_read(cluster, admin, monkeypatch):
    async def enough_bookies(*_arguments):
        return [], []

    monkeypatch.setattr("magnetar.broker.admin.bookies.BookieAdmin.check_drain", enough_bookies)
    bookie = (await cluster.start_bookie("bookie0")).id
    key = KEYSPACE.bookie_drain(bookie)
    async with unseen(cluster, key, admin.bookies.drain(bookie)):
        await admin.bookies.undrain(bookie)
    assert await cluster.store.get(key) is None
    await admin.bookies.drain(bookie)
    async with unseen(cluster, key, admin.bookies.undrain(bookie)):
        await admin.bookies.drain(bookie)
    assert await cluster.store.get(key) is not None


async def test_a_broker_is_undrained_after_a_stale_read(cluster, admin):
    broker = (await admin.brokers.list())[0].id
    key = KEYSPACE.broker_drain(broker)
    async with unseen(cluster, KEYSPACE.broker_drains_prefix(), cluster.store.txn([], [Put(key, b"")])):
        await admin.brokers.undrain(broker)
    assert await cluster.store.get(key) is None


async def test_a_stale_read_does_not_confirm_a_lost_deletion(cluster):
    cluster.store.fall_behind(KEY)
    written = await cluster.store.txn([], [Put(KEY, b"1")])
    with pytest.raises(MetadataUnavailable):
        async with deleting(cluster.store, KEY, written.revision):
            raise MetadataUnavailable("the request was lost")


async def test_a_subscription_is_deleted_after_a_lost_request_and_a_stale_read(cluster, admin):
    for number in range(3):
        await cluster.start_bookie(f"bookie{number}")
    await admin.topics.create(TOPIC)
    await admin.subscriptions.create(TOPIC, "billing")
    store, key = cluster.store, KEYSPACE.subscription(TOPIC, "billing")

    async def fault(*arguments):
        store.heal()
        store.stale[key] = [None]
        return await lose_request(*arguments)

    store.fault_of = lambda operations: fault if Delete(key) in operations else deliver
    await admin.subscriptions.delete(TOPIC, "billing")
    assert await store.inner.get(key) is None


@pytest.fixture
async def shard(cluster):
    for number in range(3):
        await cluster.start_bookie(f"bookie{number}")
    broker = await cluster.start_broker()
    return await broker.shard(TOPIC, (await broker.topics.get_or_create(TOPIC)).shards[0].shard_id)


async def test_a_consumer_does_not_revive_a_deleted_subscription_after_a_stale_read(cluster, shard, monkeypatch):
    records = cluster.brokers[0].topics.subscriptions
    record = await records.create(TOPIC, "billing", QUEUE, Anchor.EARLIEST)
    await eventually(lambda: "billing" in shard.log.cursors)
    await records.delete(TOPIC, "billing")
    await eventually(lambda: "billing" not in shard.log.cursors)
    monkeypatch.setattr(records, "open", lambda *_, **__: asyncio.sleep(0, replace(record, created_us=1)))
    with pytest.raises(RpcError, match="stale data"):
        await shard.subscription("billing", QUEUE, Anchor.EARLIEST, create=False)
    assert "billing" not in shard.log.cursors


async def test_a_subscription_does_not_seem_missing_after_a_stale_read(cluster):
    topics, key = (await cluster.start_broker()).topics, KEYSPACE.subscription(TOPIC, "billing")
    await topics.get_or_create(TOPIC)
    records = topics.subscriptions
    await records.create(TOPIC, "billing", QUEUE, Anchor.EARLIEST)
    for call, *arguments in ((records.open, QUEUE, None), (records.seek, Anchor.LATEST, b"mark"), (records.delete,)):
        cluster.store.stale[key] = [None]
        await call(TOPIC, "billing", *arguments)
    assert await cluster.store.get(key) is None


async def test_a_queue_keeps_its_key_order_after_a_stale_read(cluster, shard, monkeypatch):
    records = cluster.brokers[0].topics.subscriptions
    unordered = await records.create(TOPIC, "billing", QUEUE, Anchor.EARLIEST)
    key = KEYSPACE.subscription(TOPIC, "billing")
    await cluster.store.txn([], [Put(key, encode_subscription(unordered.with_key_order(True)))])
    await eventually(lambda: shard._applied_records.get("billing", unordered).is_key_ordered)
    monkeypatch.setattr(records, "open", lambda *_, **__: asyncio.sleep(0, unordered))
    assert (await shard.subscription("billing", QUEUE, Anchor.EARLIEST, create=False)).stored_order
