"""A bookie refuses a metadata store that has returned to a snapshot, until that snapshot is properly restored."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.storage.cookies import BookieStartError
from magnetar.bookie.storage.entry_store import WATERMARK
from magnetar.bookie.storage.watermark import Seen, decode_seen, encode_seen
from magnetar.metadata.cluster.backup_task import back_up, restore
from magnetar.metadata.store import DeletePrefix, MetadataStore, Put, RangeResult
from testing.broker_world import eventually
from testing.faulty_store import FaultyStore, deliver, lose_reply
from testing.memory_store import MemoryStore

REFUSAL = "metadata is older.*`magnetar cluster restore --accept-loss`"


@pytest.fixture(autouse=True)
async def ids_are_reserved(bookies: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Brokers reserve ids in blocks, so the counter in a snapshot is often above the ids of newer ledgers."""
    monkeypatch.setattr("magnetar.bookie.storage.watermark.PAUSE_S", 0)
    monkeypatch.setattr("magnetar.bookie.storage.watermark.LAST_INCREASE_S", 60)
    await bookies.metadata.txn([], [Put(bookies.keyspace.counter("ledger"), b"101")])


async def start(bookies: Any, metadata: MetadataStore) -> Bookie:
    """Starts a bookie on what the previous one has made durable, and waits until it has stored a watermark."""
    bookies.metadata, bookies.store = metadata, bookies.store.crash()
    before = bookies.store.meta.get(WATERMARK)
    bookie = await bookies.start(refuses_old_metadata=True)
    await eventually(lambda: bookies.store.meta.get(WATERMARK) != before)
    return bookie


async def add_ledger(bookies: Any, bookie: Bookie, writer: Any) -> None:
    before = bookies.store.meta[WATERMARK]
    await bookie.local().add(writer(7).add(0))
    await eventually(lambda: bookies.store.meta[WATERMARK] != before)


async def copy_of(store: MetadataStore, *, other_writes: int = 0) -> MemoryStore:
    """Returns a store with the same records under other revisions."""
    copy = MemoryStore()
    await copy.txn([], [Put(one.key, one.value) for one in (await store.range("/")).items if not one.lease_id])
    for _ in range(other_writes):
        await copy.txn([], [Put("other", b"")])
    return copy


async def restored(bookies: Any, past: MemoryStore) -> MemoryStore:
    class Snapshot:
        get = past.get

        async def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]:
            yield await past.range(prefix)

    await back_up(Snapshot(), "test", bookies.directory / "backup", version="1", now_us=1)
    await restore(store := MemoryStore(), bookies.directory / "backup", now_us=1)
    return store


@pytest.mark.parametrize("other_writes", [0, 100])
async def test_a_snapshot_from_before_a_ledger_is_refused_after_a_crash(bookies, metadata, writer, other_writes):
    bookie = await start(bookies, metadata)
    past = await copy_of(metadata, other_writes=other_writes)
    await add_ledger(bookies, bookie, writer)
    bookies.store = bookies.store.crash()
    await bookie.stop()
    for _ in range(2):
        with pytest.raises(BookieStartError, match=REFUSAL):
            await start(bookies, past)
    bookie = await start(bookies, await restored(bookies, past))
    assert ((await bookie.collector.collect()).deleted, bookie.collector.unknown.copies) == ((), 1)


async def test_a_running_bookie_deletes_nothing_and_exits(bookies, metadata, writer):
    bookie = await start(bookies, store := FaultyStore(metadata))
    past = await copy_of(metadata, other_writes=100)
    await add_ledger(bookies, bookie, writer)
    store.inner = past
    assert "metadata is older" in (await bookie.collector.collect()).aborted
    await bookies.crashes.died.wait()
    assert "magnetar cluster restore" in bookies.crashes.messages.pop()


async def test_each_restore_of_a_backup_is_accepted_and_makes_the_earlier_stores_unusable(bookies, metadata):
    await (await start(bookies, metadata)).stop()
    stores = [metadata]
    for _ in range(2):
        stores.append(await restored(bookies, metadata))
        unused = await copy_of(stores[-1])
        await (await start(bookies, stores[-1])).stop()
        for old in (*stores[:-1], unused):
            with pytest.raises(BookieStartError, match=REFUSAL):
                await start(bookies, old)


async def test_records_can_move_to_another_store_only_after_the_bookie_has_stopped(bookies, metadata):
    bookie = await start(bookies, metadata)
    early = await copy_of(metadata)
    await bookie.stop()
    with pytest.raises(BookieStartError, match=REFUSAL):
        await start(bookies, early)
    await start(bookies, await copy_of(metadata))


async def test_neither_a_stale_read_nor_deleted_keys_end_the_bookie(bookies, metadata, keyspace, writer):
    bookie = await start(bookies, store := FaultyStore(metadata))
    store.fall_behind(keyspace.watermark(bookie.id))
    await add_ledger(bookies, bookie, writer)
    assert "old data" in (await bookie.collector.collect()).aborted
    store.heal()
    await metadata.txn([], [DeletePrefix(keyspace.root)])
    await bookie.stop()
    assert not bookies.crashes.messages
    assert not (await metadata.range("/")).items


def test_the_stored_bytes_do_not_change() -> None:
    seen = Seen(12, (b"ab", b"cd"))
    assert (encode_seen(seen), decode_seen(b"12 ab cd")) == (b"12 ab cd", seen)


@pytest.mark.parametrize(("lag", "incomplete_below"), [(0, 0), (1, 0), (2, 101)])
async def test_a_disk_that_has_returned_to_a_snapshot_is_incomplete(bookies, metadata, lag, incomplete_below):
    await (await start(bookies, metadata)).stop()
    number = decode_seen(bookies.store.meta[WATERMARK]).number
    await metadata.txn([], [Put(bookies.keyspace.watermark("bookie0"), b"%d" % (number + lag))])
    assert (await start(bookies, metadata)).identity.incomplete_below == incomplete_below


async def test_increases_whose_responses_were_lost_do_not_look_like_a_snapshot(bookies, metadata, monkeypatch):
    monkeypatch.setattr("magnetar.bookie.storage.watermark.RETRY_S", 0)
    bookie = await start(bookies, store := FaultyStore(metadata))
    store.fault_of = lambda operations: lose_reply if "watermarks" in str(operations) else deliver
    applied = store.applied
    await bookie.collector.check_watermark()
    await eventually(lambda: store.applied > applied + 3)
    await bookie.stop()
    assert (await start(bookies, metadata)).identity.incomplete_below == 0
