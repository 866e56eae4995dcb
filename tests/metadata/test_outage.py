"""The last known records, and when they are used."""

import asyncio

import pytest

from magnetar.metadata import listing, outage
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.keyspace import COUNTER_KAFKA_PRODUCER, Keyspace
from magnetar.metadata.outage import LastKnownRecords, read_or_recall
from magnetar.metadata.store import Delete, MetadataUnavailable, Put
from testing.broker_world import eventually
from testing.faulty_store import FaultyStore
from testing.memory_store import MemoryStore


async def test_the_copy_follows_the_store_until_it_is_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outage, "PREFIX_BYTES_MAX", 2000)
    async with MemoryStore() as store, LastKnownRecords(store, ["a/", "b/"]) as copy:
        await store.txn([], [Put("a/1", b""), Put("a/3", b""), Put("b/1", bytes(2000))])
        await copy.start()
        await store.txn([], [Delete("a/1"), Put("a/2", b"")])
        await eventually(lambda: copy.recall("a/2") is not None)
        assert [item.key async for item in listing.items(copy, "a/", page_keys=1)] == ["a/2", "a/3"]
        await store.txn([], [Put("a/4", bytes(2000))])
        await eventually(lambda: copy.recall("a/2") is None)
        for call in (copy.get("a/2"), copy.range("b/"), copy.get("c/1"), copy.txn([], [Delete("a/2")])):
            with pytest.raises(MetadataUnavailable):
                await call


async def test_a_silent_store_is_bypassed_before_the_session_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await read_or_recall(lambda: asyncio.sleep(0, "new"), lambda: "old", has_session=True) == "new"
    monkeypatch.setattr(outage, "READ_S", 0)
    assert await read_or_recall(asyncio.Event().wait, lambda: "old", has_session=True) == "old"
    assert await read_or_recall(lambda: asyncio.sleep(0.01, "new"), lambda: None, has_session=True) == "new"


async def test_reserved_ids_are_unique_and_need_no_store() -> None:
    async with FaultyStore(MemoryStore()) as store:
        brokers, taken = [IdBlocks(store, Keyspace("test")) for _ in range(2)], set()
        for ids in brokers * 4:
            await ids.reserve(COUNTER_KAFKA_PRODUCER, 150)
            requests = store.requests
            taken |= {await ids.next_id(COUNTER_KAFKA_PRODUCER) for _ in range(140)}
            assert store.requests == requests
        assert len(taken) == 8 * 140
