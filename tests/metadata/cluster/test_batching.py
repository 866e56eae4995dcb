"""Requests that are combined have the results that they would have on their own."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator

import pytest

from magnetar.metadata.cluster.batching import UNBATCHED_MAX, BatchingStore
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import LeaseExpired, MetadataUnavailable, Put, absent
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")


@pytest.fixture
async def inner() -> AsyncIterator[FaultyStore]:
    async with MemoryStore() as store:
        yield FaultyStore(store)


async def test_many_shards_are_written_and_read_with_few_requests(inner: FaultyStore) -> None:
    store, shards = BatchingStore(inner, KEYSPACE), range(16, 176)
    results = await asyncio.gather(*(store.txn([absent(key)], [Put(key, b"")]) for key in map(KEYSPACE.shard, shards)))
    found = await asyncio.gather(*(store.range(KEYSPACE.shard_prefix(shard)) for shard in shards))
    assert (inner.sent, len(inner.ranges)) == (UNBATCHED_MAX + 2, UNBATCHED_MAX + 10)
    for shard, result, read in zip(shards, results, found, strict=True):
        assert [(item.key, item.mod_revision) for item in read.items] == [(KEYSPACE.shard(shard), result.revision)]


@pytest.mark.parametrize("seed", range(10))
async def test_of_two_transactions_that_exclude_each_other_exactly_one_succeeds(inner: FaultyStore, seed: int) -> None:
    store = BatchingStore(inner, KEYSPACE)
    keys = random.Random(seed).sample(range(60), 60)
    results = await asyncio.gather(*(store.txn([absent(f"k{key ^ 1}")], [Put(f"k{key}", b"")]) for key in keys))
    winners = [key for key, result in zip(keys, results, strict=True) if result.succeeded]
    assert sorted(key // 2 for key in winners) == list(range(30))
    assert {item.key for item in (await inner.range("k")).items} == {f"k{key}" for key in winners}


async def test_a_rejected_or_cancelled_part_does_not_affect_the_others(inner: FaultyStore) -> None:
    store = BatchingStore(inner, KEYSPACE)
    calls = [asyncio.create_task(store.txn([], [Put(f"k{n}", b"", lease_id=int(n == 9))])) for n in range(10)]
    await asyncio.sleep(0)
    calls.pop(UNBATCHED_MAX).cancel()
    *others, rejected = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(rejected, LeaseExpired)
    assert all(result.succeeded for result in others)


async def test_a_transaction_with_an_unknown_outcome_is_not_sent_again(inner: FaultyStore) -> None:
    store, inner.silent = BatchingStore(inner, KEYSPACE), True
    results = await asyncio.gather(*(store.txn([], [Put(f"k{n}", b"")]) for n in range(10)), return_exceptions=True)
    assert all(isinstance(result, MetadataUnavailable) for result in results)
    assert inner.sent == UNBATCHED_MAX + 1
