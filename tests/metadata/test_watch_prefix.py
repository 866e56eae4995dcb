"""A follower notices what the store's watch has missed."""

import asyncio
from collections.abc import Sequence

import pytest

from magnetar.metadata import watch_prefix
from magnetar.metadata.listing import PAGE_KEYS
from magnetar.metadata.store import Change, Delete, KeyValue, Put, RangeResult
from magnetar.metadata.watch_prefix import Follower
from testing.faulty_store import with_silent_watches
from testing.memory_store import MemoryStore


async def test_a_deletion_that_the_watch_has_dropped_is_seen_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_prefix, "LISTED_AGAIN_S", 0.01)
    store, gone = with_silent_watches(), asyncio.Event()
    await store.txn([], [Put("brokers/a", b""), Put("brokers/b", b"")])

    def listed(items: Sequence[KeyValue]) -> None:
        if [item.key for item in items] == ["brokers/b"]:
            gone.set()

    follower = Follower(store, "brokers/", listed, lambda changes: None)
    await follower.start()
    await store.txn([], [Delete("brokers/a")])
    async with asyncio.timeout(10):
        await gone.wait()
    await follower.close()


async def test_a_record_that_could_not_be_read_does_not_stop_later_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_prefix, "RETRY_S", 0.01)
    store, healed = MemoryStore(), asyncio.Event()

    def changed(changes: Sequence[Change]) -> None:
        if any(change.current is not None and change.current.value == b"damaged" for change in changes):
            raise ValueError("cannot decode it")

    def listed(items: Sequence[KeyValue]) -> None:
        if [item.value for item in items] == [b"whole"]:
            healed.set()

    follower = Follower(store, "brokers/", listed, changed)
    await follower.start()
    await store.txn([], [Put("brokers/a", b"damaged")])
    await store.txn([], [Put("brokers/a", b"whole")])
    async with asyncio.timeout(10):
        await healed.wait()
    await follower.close()


@pytest.mark.slow
async def test_a_listing_that_cannot_be_read_is_repeated_ever_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have a hundred thousand records."""
    store, sleep, pauses, enough = MemoryStore(), asyncio.sleep, [], asyncio.Event()

    async def pause(seconds: float) -> None:
        if seconds:
            pauses.append(seconds)
        if len(pauses) == 8:
            enough.set()
        await sleep(0)

    def listed(items: Sequence[KeyValue]) -> None:
        if items:
            raise ValueError("cannot decode it")

    follower = Follower(store, "brokers/", listed, lambda _: listed([KeyValue("brokers/a", b"damaged", 1, 1)]))
    await follower.start()
    monkeypatch.setattr(asyncio, "sleep", pause)
    await store.txn([], [Put("brokers/a", b"damaged")])
    async with asyncio.timeout(10):
        await enough.wait()
    await follower.close()
    assert pauses[:3] == [watch_prefix.RETRY_S, 2 * watch_prefix.RETRY_S, 4 * watch_prefix.RETRY_S]
    assert pauses[7] == watch_prefix.UNREADABLE_MAX_S


async def test_the_keys_of_a_page_are_parsed_before_the_next_one_is_read() -> None:
    """In between, others are served: there may be hundred thousands of keys."""

    class Read(MemoryStore):
        async def range(self, prefix: str, *, after: str = "", limit: int = 0) -> RangeResult:
            steps.append("read")
            return await super().range(prefix, after=after, limit=limit)

    def parse(item: KeyValue) -> int:
        if steps[-1] != "parsed":
            steps.append("parsed")
        return int(item.key.removeprefix("shards/"))

    steps: list[str] = []
    store, found = Read(), list[int]()
    for number in range(PAGE_KEYS + 1):
        await store.txn([], [Put(f"shards/{number:04}", b"")])
    follower = Follower(store, "shards/", found.extend, lambda _: None, parse=parse)
    await follower.start()
    await follower.close()
    assert found == list(range(PAGE_KEYS + 1))
    assert steps == ["read", "parsed", "read", "parsed"]
