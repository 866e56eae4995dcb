"""A client subscribes to all partitions at once, and each of them changes the same record."""

import asyncio

from magnetar.catalog.partitions import partition_shards
from magnetar.metadata.model.records import Anchor, SubscriptionType
from testing.pulsar_consumers import TOPIC


async def subscription_without_shards(broker, native, partitions):
    await native.admin.topics.create("t", partitions=partitions)
    shards = partition_shards(await broker.topics.get(TOPIC))
    records = broker.topics.subscriptions
    return shards, await records.create(TOPIC, "s", SubscriptionType.QUEUE, Anchor.LATEST, excluded_shards=shards)


async def test_concurrent_partitions_share_the_writes_of_the_record(broker, native):
    (first, *others), record = await subscription_without_shards(broker, native, 20)
    records, versions = broker.topics.subscriptions, set()
    calls = [asyncio.create_task(records.set_excluded(record, one, is_excluded=False)) for one in (*others, first)]
    await asyncio.sleep(0)
    calls.pop().cancel()
    for shard_id, call in zip(others, calls, strict=True):
        versions.add(excluded := (await call).excluded_shards)
        assert shard_id not in excluded
    assert len(versions) <= 2
    assert (await records.get(TOPIC, "s")).excluded_shards == (first,)


async def test_a_record_that_keeps_changing_can_be_read(broker, native, monkeypatch):
    (shard_id, _), record = await subscription_without_shards(broker, native, 2)
    records, task = broker.topics.subscriptions, asyncio.current_task()
    get = records._store.get

    async def outdated(key):
        nonlocal record
        found = await get(key)
        if asyncio.current_task() is task:
            is_excluded = shard_id not in record.excluded_shards
            record = await asyncio.create_task(records.set_excluded(record, shard_id, is_excluded=is_excluded))
        return found

    monkeypatch.setattr(records._store, "get", outdated)
    assert await records.current(TOPIC, "s") == record
