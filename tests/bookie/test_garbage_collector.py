"""Which ledgers the collector deletes, and above all which it keeps."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie import garbage_collector
from magnetar.bookie.deleted.expiry import Limits
from magnetar.bookie.garbage_collector import TOMBSTONE_US, Collector
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import GroupWrites, LedgerMark
from magnetar.ledger.transport.bookie_rpc import AddStatus, EntryOutcome
from magnetar.metadata.cluster.instance import join_cluster
from magnetar.metadata.listing import PAGE_KEYS
from magnetar.metadata.model.codec import decode_bookie, decode_ledger, encode_counter, encode_ledger, encode_restored
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace
from magnetar.metadata.model.records import (
    IDS_SKIPPED,
    CopyClaim,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Restored,
)
from magnetar.metadata.store import (
    Delete,
    DeletePrefix,
    MetadataStore,
    MetadataUnavailable,
    Operation,
    Put,
)
from testing.faulty_store import FaultyStore, before, deliver

ME = "bookie0"
SHARD = 1


def record(ledger_id: int, *bookies: str, state: LedgerState = LedgerState.OPEN) -> LedgerRecord:
    places = (*bookies, "", "", "")[:3]
    return LedgerRecord(
        ledger_id=ledger_id,
        shard_id=SHARD,
        purpose=LedgerPurpose.DATA,
        state=state,
        epoch=1,
        token=b"token-%010d" % ledger_id,
        write_quorum=3,
        ack_quorum=2,
        fragments=(Fragment(0, places),),
    )


class Records:
    """Writes ledger records as brokers do: with their index keys, in one transaction."""

    def __init__(self, metadata: MetadataStore, keyspace: Keyspace) -> None:
        self.metadata = metadata
        self.keyspace = keyspace

    async def put(
        self, ledger_id: int, *bookies: str, closed: bool = False, index: bool = True, target: str = ""
    ) -> None:
        """`target`: of a copy that is claimed, without its index key."""
        keys = self.keyspace
        ledger = record(ledger_id, *bookies, state=LedgerState.CLOSED if closed else LedgerState.OPEN)
        value = encode_ledger(replace(ledger, copy=CopyClaim(target, bookies[0], b"mark") if target else None))
        places = [keys.ledger(ledger_id), keys.shard_ledger(SHARD, ledger_id)]
        here, there = places if closed else places[::-1]
        operations: list[Operation] = [Put(here, value), Delete(there)]
        operations += [Put(keys.index(bookie, ledger_id), b"") for bookie in bookies if index]
        await self.metadata.txn([], operations)

    async def unlink(self, ledger_id: int, *bookies: str) -> None:
        keys = self.keyspace
        operations: list[Operation] = [Delete(keys.ledger(ledger_id)), Delete(keys.shard_ledger(SHARD, ledger_id))]
        operations += [Delete(keys.index(bookie, ledger_id)) for bookie in bookies]
        await self.metadata.txn([], operations)


@pytest.fixture
def records(metadata: MetadataStore, keyspace: Keyspace) -> Records:
    return Records(metadata, keyspace)


async def stored_ids(bookie: Any) -> list[int]:
    return [facts.ledger_id for facts in await bookie.handlers.ledgers()]


async def test_only_ledgers_that_no_record_assigns_to_this_bookie_are_deleted(
    bookies: Any, records: Records, writer: Any
) -> None:
    bookie = await bookies.start()
    local = bookie.local()
    for ledger_id in range(1, 10):
        await local.add(writer(ledger_id).add(0, 1))
    await records.put(1, ME, "b", "c")
    await records.put(2, "a", ME, "c", closed=True)
    await records.put(3, "a", "b", "c")
    await records.put(4, "a", "b", "c", closed=True)
    await records.put(5, ME, closed=True, index=False)
    await records.put(6, ME, index=False)
    await records.put(9, "a", "b", "c", closed=True, target=ME)
    done = await bookie.collector.collect()
    assert done.deleted == (4, 7, 8)
    kept = [1, 2, 3, 5, 6, 9]
    assert await stored_ids(bookie) == kept, "a recovery writes to a spare of an open ledger, a copy to its target"
    for ledger_id in (4, 7):
        read = await local.read(writer(ledger_id).read(0, 0))
        assert read.responses[0].outcome is EntryOutcome.UNKNOWN
        assert (await local.add(writer(ledger_id).add(0))).status is AddStatus.REFUSED
    assert (await local.read(writer(1).read(0, 1))).responses[1].outcome is EntryOutcome.HAVE
    assert (await bookie.collector.collect()).deleted == ()


async def test_a_record_is_decoded_again_only_if_it_has_changed_or_may_name_a_ledger_here(
    bookies: Any, records: Records, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    bookie = await bookies.start()
    bookie.collector.kept.limits = Limits(protected_us=1_000_000)
    await bookie.local().add(writer(4).add(0))
    for ledger_id in range(1, 10):
        await records.put(ledger_id, "a", "b", "c", closed=True)
    decoded: list[int] = []

    def counted(data: bytes) -> LedgerRecord:
        found = decode_ledger(data)
        decoded.append(found.ledger_id)
        return found

    monkeypatch.setattr(garbage_collector, "decode_ledger", counted)
    for expected in ([*range(1, 10)], [4], [4, 7]):
        if 7 in expected:
            await records.put(7, "a", "b", "d", closed=True)
        decoded.clear()
        assert (await bookie.collector.collect()).deleted == ()
        assert decoded == expected


async def test_what_restored_metadata_does_not_know_is_kept_until_an_operator_says_otherwise(
    bookies: Any, records: Records, writer: Any
) -> None:
    bookie = await bookies.start()
    local = bookie.local()
    for ledger_id in (1, 2, 3, 9):
        await local.add(writer(ledger_id).add(0, 1))
    await records.put(1, ME, "b", "c", closed=True)
    await records.put(2, "a", "b", "c", closed=True)
    key = records.keyspace.restored()
    await records.metadata.txn([], [Put(key, encode_restored(Restored(1, 2, ledgers_below=5)))])
    await bookie.collect()
    assert await stored_ids(bookie) == [1, 2, 3], "ledger 9 is newer than the restore, and was deleted since"
    stored = decode_bookie((await records.metadata.get(records.keyspace.bookie(ME))).value)
    assert (stored.unknown_copies, stored.unknown_bytes) == (2, 4 * len(b"payload"))
    await records.metadata.txn([], [Delete(key)])
    await bookie.collect()
    assert await stored_ids(bookie) == [1]
    stored = decode_bookie((await records.metadata.get(records.keyspace.bookie(ME))).value)
    assert (stored.unknown_copies, stored.unknown_bytes) == (0, 0)


async def test_unknown_ledgers_are_measured_with_one_entry_in_memory(
    bookies: Any, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last entry of each may have 8 MiB."""
    bookie = await bookies.start()
    for ledger_id in (1, 2, 3):
        await bookie.local().add(writer(ledger_id).add(0))
    entries = bookie._store
    read, sizes = entries.read, []

    async def counting(queries: Sequence[Any]) -> Any:
        sizes.append(len(queries))
        return await read(queries)

    monkeypatch.setattr(entries, "read", counting)
    await bookie.collector.unknown.set({1, 2, 3})
    assert bookie.collector.unknown.size_bytes == 3 * len(b"payload")
    assert sizes == [1, 1, 1]


async def test_a_ledger_that_moved_after_the_backup_is_kept_until_its_named_bookies_have_it(
    bookies: Any, records: Records, writer: Any
) -> None:
    """Also if an operator has ended the state after the restore before its record was corrected."""
    bookie = await bookies.start()
    await bookie.local().add(writer(2).add(0, 1))
    await records.put(2, "a", "b", "c", closed=True)
    counter = records.keyspace.counter(COUNTER_LEDGER)
    await records.metadata.txn([], [Put(counter, encode_counter(IDS_SKIPPED + 5))])
    assert (await bookie.collector.collect()).deleted == ()
    assert bookie.collector.displaced == {2}
    bookie.collector.found_elsewhere(2)
    assert (await bookie.collector.collect()).deleted == (2,)


async def test_a_copy_that_was_not_needed_after_a_restore_is_examined_again_until_it_is_deleted(
    bookies: Any, records: Records, writer: Any
) -> None:
    """Its listed bookie may have been lost since then, or its policy raised."""
    bookie, key = await bookies.start(), records.keyspace.restored()
    await bookie.local().add(writer(2).add(0, 1))
    await records.put(2, "a", "b", "c", closed=True)
    counter = Put(records.keyspace.counter(COUNTER_LEDGER), encode_counter(IDS_SKIPPED + 5))
    for changes in ([counter, Put(key, encode_restored(Restored(1, 2, ledgers_below=5)))], [counter], [Delete(key)]):
        await records.metadata.txn([], changes)
        assert (await bookie.collector.collect()).deleted == ()
        assert bookie.collector.displaced == {2}
        bookie.collector.found_elsewhere(2)
    assert (await bookie.collector.collect()).deleted == (2,)


async def test_a_deleted_ledger_is_kept_for_a_while_in_case_of_a_restore(bookies: Any, writer: Any) -> None:
    bookie = await bookies.start()
    await bookie.local().add(writer(7).add(0))
    bookie.collector.kept.limits = Limits(protected_us=1_000_000)
    assert (await bookie.collector.collect()).deleted == ()
    bookies.now_us += 999_999
    assert (await bookie.collector.collect()).deleted == ()
    bookies.now_us += 1
    assert (await bookie.collector.collect()).deleted == (7,)


async def test_a_ledger_with_a_fence_and_no_entries_is_collected_too(bookies: Any, writer: Any) -> None:
    bookie = await bookies.start()
    local = bookie.local()
    await local.read_lac(writer(7, 3).lac(fence=True))
    assert (await bookie.collector.collect()).deleted == (7,)
    assert (await local.add(writer(7, 3).add(0))).status is AddStatus.FENCED
    assert (await bookie.collector.collect()).deleted == ()


async def test_tombstones_outlive_a_restart_and_are_forgotten_after_their_time(bookies: Any, writer: Any) -> None:
    bookie = await bookies.start()
    await bookie.local().add(writer(7).add(0))
    await bookie.collector.collect()
    await bookie.stop()
    bookie = await bookies.start(store=bookies.store.crash())
    local = bookie.local()
    bookies.now_us += TOMBSTONE_US - 1
    assert (await bookie.collector.collect()).forgotten == ()
    assert (await local.add(writer(7).add(0))).status is AddStatus.REFUSED
    bookies.now_us += 2
    assert (await bookie.collector.collect()).forgotten == (7,)
    assert (await local.read(writer(7).read(0, 0))).responses[0].outcome is EntryOutcome.PROVABLY_NOT


async def test_a_pass_keeps_no_recent_tombstones_in_memory(bookies: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bookie = await bookies.start()
    recent = dict.fromkeys(range(1, 100), LedgerMark(b"token", 1, deleted_us=bookies.now_us + TOMBSTONE_US))
    await bookies.store.commit(GroupWrites(marks=recent | {100: LedgerMark(b"token", 1, deleted_us=bookies.now_us)}))
    bookies.now_us += TOMBSTONE_US + 1
    marks, listed = bookies.store.marks, []

    async def recorded(*arguments: Any) -> Any:
        listed.extend(found := await marks(*arguments))
        return found

    monkeypatch.setattr(bookies.store, "marks", recorded)
    assert (await bookie.collector.collect()).forgotten == (100,)
    assert [ledger_id for ledger_id, _ in listed] == [100]


async def test_a_copy_that_returns_to_this_bookie_outlives_its_tombstone(
    bookies: Any, records: Records, writer: Any
) -> None:
    bookie = await bookies.start()
    local = bookie.local()
    await local.add(writer(7).add(0, 1))
    await bookie.collector.collect()
    await records.put(7, ME, "b", "c", closed=True)
    assert (await local.add(writer(7).add(0, recovery=True))).status is AddStatus.OK
    bookies.now_us += TOMBSTONE_US + 1
    done = await bookie.collector.collect()
    assert (done.deleted, done.forgotten) == ((), ())
    read = await local.read(writer(7).read(0, 1))
    assert [response.outcome.name for response in read.responses] == ["HAVE", "UNKNOWN"]


class Collection:
    """A bookie with a collector whose metadata store can fail."""

    def __init__(self, bookie: Any, metadata: MetadataStore, keyspace: Keyspace) -> None:
        self.bookie = bookie
        self.local = bookie.local()
        self.metadata = FaultyStore(metadata)
        metrics = BookieMetrics(CollectorRegistry(), ME)
        self.collector = Collector(
            ME,
            bookie.identity.cookie.instance_id,
            bookie._store,
            bookie._commits,
            self.metadata,
            keyspace,
            metrics,
            lambda: 1_000_000,
            check_watermark=bookie.collector.check_watermark,
            check_copy=bookie.collector.check_copy,
        )
        bookie.collector.collecting = self.collector.collecting


@pytest.fixture
async def collection(bookies: Any, metadata: MetadataStore, keyspace: Keyspace) -> Collection:
    return Collection(await bookies.start(), metadata, keyspace)


async def test_passes_over_many_ledgers_are_further_apart_unless_the_disk_is_filling_up(
    collection: Collection, records: Records, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage_collector, "LEDGERS_PER_INTERVAL", 2)
    collector, spacious, filling = collection.bookie.collector, DiskUsage(50, 100), DiskUsage(10, 100)
    assert collector.intervals_apart(spacious) == 1
    for ledger_id in range(1, 8):
        await records.put(ledger_id, ME)
        await collection.local.add(writer(ledger_id).add(0))
    await collector.collect()
    assert (collector.intervals_apart(spacious), collector.intervals_apart(filling)) == (3, 1)
    monkeypatch.setattr(garbage_collector, "INTERVALS_MAX", 2)
    assert collector.intervals_apart(spacious) == 2


async def test_an_incomplete_listing_deletes_nothing(
    collection: Collection, records: Records, writer: Any, keyspace: Keyspace
) -> None:
    """A page without an answer, in any of the listings, aborts the pass."""
    count = PAGE_KEYS + 10
    for ledger_id in range(1, 5):
        await collection.local.add(writer(ledger_id).add(0))
    await records.put(1, ME)
    await records.put(2, ME, closed=True, index=False)
    for ledger_id in range(1000, 1000 + count):
        await records.put(ledger_id, "a", closed=ledger_id % 2 == 0)
        await records.put(ledger_id + 5000, ME, closed=ledger_id % 2 == 1)
    complete = Collection(collection.bookie, records.metadata, keyspace)
    pages = 0

    async def silent_at(page: int) -> None:
        ranges: list[str] = []

        async def silence(prefix: str) -> None:
            ranges.append(prefix)
            if len(ranges) > page:
                raise MetadataUnavailable("silent")

        collection.metadata.before_range = silence

    while True:
        await silent_at(pages)
        done = await collection.collector.collect()
        if not done.aborted:
            break
        assert done.deleted == ()
        assert await stored_ids(collection.bookie) == [1, 2, 3, 4]
        pages += 1
    assert pages == 6
    assert done.deleted == (3, 4)
    assert (await complete.collector.collect()).deleted == ()


async def test_a_listing_that_makes_no_progress_is_aborted(collection: Collection, writer: Any) -> None:
    await collection.local.add(writer(7).add(0))
    collection.metadata.endless = True
    assert "exceeds the page limit" in (await collection.collector.collect()).aborted
    assert await stored_ids(collection.bookie) == [7]


async def test_metadata_that_is_gone_or_of_a_new_cluster_deletes_nothing(
    bookies: Any, records: Records, metadata: MetadataStore, keyspace: Keyspace, writer: Any
) -> None:
    """An operator has deleted the cluster's keys while the bookie runs, and can restore them from a backup."""
    bookie = await bookies.start()
    await bookie.local().add(writer(7).add(0))
    await records.put(7, ME, "b", "c", closed=True)
    await metadata.txn([], [DeletePrefix(keyspace.root)])
    assert "magnetar cluster restore" in (await bookie.collector.collect()).aborted
    await join_cluster(metadata, keyspace)  # As a broker does that starts now.
    assert "magnetar cluster restore" in (await bookie.collector.collect()).aborted
    assert await stored_ids(bookie) == [7]
    assert not await bookie.note_gaps()


async def test_metadata_that_vanishes_during_a_pass_deletes_nothing(
    collection: Collection, records: Records, keyspace: Keyspace, writer: Any
) -> None:
    await collection.local.add(writer(7).add(0))
    await records.put(7, ME, "b", "c", closed=True)

    async def delete_all(prefix: str) -> None:
        collection.metadata.before_range = None
        await records.metadata.txn([], [DeletePrefix(keyspace.root)])

    collection.metadata.before_range = delete_all
    assert (await collection.collector.collect()).deleted == ()
    assert await stored_ids(collection.bookie) == [7]


async def test_an_unreadable_record_or_strange_key_deletes_nothing(
    collection: Collection, metadata: MetadataStore, keyspace: Keyspace, writer: Any
) -> None:
    await collection.local.add(writer(7).add(0))
    for key in (keyspace.ledger(3), keyspace.shards_prefix() + "what/is/this", keyspace.index_prefix(ME) + "x"):
        await metadata.txn([], [Put(key, b"\xff\xff")])
        assert (await collection.collector.collect()).aborted
        await metadata.txn([], [Delete(key)])
    assert await stored_ids(collection.bookie) == [7]
    assert (await collection.collector.collect()).deleted == (7,)


async def test_a_ledger_that_closes_between_the_listings_is_kept(
    collection: Collection, records: Records, keyspace: Keyspace, writer: Any
) -> None:
    """Its record moves from the shard to the closed ledgers; the listings see it in any order of their pages."""
    await collection.local.add(writer(7).add(0))
    await records.put(7, ME, index=False)

    async def close_it(prefix: str) -> None:
        if prefix == keyspace.ledgers_prefix():
            await records.put(7, ME, closed=True, index=False)

    collection.metadata.before_range = close_it
    assert (await collection.collector.collect()).deleted == ()


async def test_a_ledger_created_after_the_local_listing_is_not_judged(
    collection: Collection, records: Records, writer: Any
) -> None:
    async def add_one(prefix: str) -> None:
        collection.metadata.before_range = None
        assert (await collection.local.add(writer(9).add(0))).status is AddStatus.OK

    collection.metadata.before_range = add_one
    assert (await collection.collector.collect()).deleted == ()
    assert await stored_ids(collection.bookie) == [9]


@pytest.mark.parametrize("ensemble", [(ME, "b", "c"), ("a", "b", "c")], ids=["member", "spare of a recovery"])
async def test_a_ledger_that_stale_reads_do_not_show_is_kept(
    collection: Collection, records: Records, writer: Any, ensemble: tuple[str, ...]
) -> None:
    """A bookie must not delete what it just acknowledged because the metadata store answers from a second ago."""
    collection.metadata.fall_behind()
    await records.put(7, *ensemble, index=ME in ensemble)
    assert (await collection.local.add(writer(7).add(0, recovery=ME not in ensemble))).status is AddStatus.OK
    assert (await collection.collector.collect()).deleted == ()
    assert (await collection.local.read(writer(7).read(0, 0))).responses[0].outcome is EntryOutcome.HAVE
    await records.unlink(7, *ensemble)
    assert (await collection.collector.collect()).deleted == ()
    collection.metadata.fall_behind()
    assert (await collection.collector.collect()).deleted == (7,)


async def test_a_copy_claimed_before_the_last_look_keeps_the_ledger(
    collection: Collection, records: Records, keyspace: Keyspace, writer: Any
) -> None:
    """The copy is claimed and begins after the listings said that no record names this bookie."""
    await collection.local.add(writer(7).add(0))
    await records.put(7, "a", "b", closed=True)
    statuses: list[AddStatus] = []

    async def claim() -> None:
        await records.put(7, "a", "b", ME, closed=True)
        statuses.append((await collection.local.add(writer(7).add(1, recovery=True))).status)

    collection.metadata.faults += [deliver, before(claim)]  # The first transaction comes before the listings.
    assert (await collection.collector.collect()).deleted == ()
    assert statuses == [AddStatus.BUSY]
    assert (await collection.local.add(writer(7).add(1, recovery=True))).status is AddStatus.OK
    read = await collection.local.read(writer(7).read(0, 1))
    assert [response.outcome.name for response in read.responses] == ["HAVE", "HAVE"]


async def test_a_copy_claimed_after_the_last_look_begins_after_the_deletion(
    collection: Collection, records: Records, keyspace: Keyspace, writer: Any, held_disk: Any
) -> None:
    """Until the deletion is durable, the copy gets BUSY; then all of it is stored, and nothing is half deleted."""
    local = collection.local
    await local.add(writer(7).add(0))
    store = collection.bookie._store
    store._sync = held_disk.sync
    held_disk.hold()
    pass_ = asyncio.create_task(collection.collector.collect())
    await held_disk.syncing.wait()
    await records.put(7, ME, "b", closed=True)
    early = local.add(writer(7).add(0, recovery=True))
    unknown = local.read(writer(7).read(0, 1))
    held_disk.release()
    assert (await pass_).deleted == (7,)
    assert (await early).status in (AddStatus.BUSY, AddStatus.OK)
    assert (await unknown).responses[0].outcome is EntryOutcome.UNKNOWN
    assert (await local.add(writer(7).add(0, 1, recovery=True))).status is AddStatus.OK
    read = await local.read(writer(7).read(0, 1))
    assert [response.outcome.name for response in read.responses] == ["HAVE", "HAVE"]
    assert (await collection.collector.collect()).deleted == ()


async def test_an_entry_whose_removal_waits_for_its_turn_is_not_shown_to_a_copy(
    collection: Collection, writer: Any, held_disk: Any
) -> None:
    """The copy would count the entry as stored, and end without it."""
    local = collection.local
    await local.add(writer(7).add(0))
    collection.bookie._store._sync = held_disk.sync
    held_disk.hold()
    other = local.add(writer(8).add(0))
    await held_disk.syncing.wait()
    removal = asyncio.create_task(collection.collector._delete(7, 0))
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(collection.bookie._commits._queue) == 1
    read = await local.read(writer(7).read(0, 1))
    held_disk.release()
    assert await removal
    assert read.responses[0].outcome is EntryOutcome.UNKNOWN
    assert (await other).status is AddStatus.OK


async def test_an_entry_that_is_removed_while_it_is_read_is_not_shown(
    collection: Collection, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    local, store = collection.local, collection.bookie._store
    await local.add(writer(7).add(0))
    look, removed = asyncio.Event(), asyncio.Event()
    store_read = store.read

    async def slow(queries: Any) -> Any:
        found = await store_read(queries)
        look.set()
        await removed.wait()
        return found

    monkeypatch.setattr(store, "read", slow)
    collection.collector.collecting.add(7)
    read = asyncio.ensure_future(local.read(writer(7).read(0, 1)))
    await look.wait()
    assert await collection.collector._delete(7, 0)
    removed.set()
    assert (await read).responses[0].outcome is EntryOutcome.UNKNOWN
    assert not collection.collector.collecting


async def test_a_collector_that_is_cancelled_leaves_the_ledger_closed_until_its_removal_is_judged(
    collection: Collection, writer: Any, held_disk: Any
) -> None:
    local = collection.local
    await local.add(writer(7).add(0))
    collection.bookie._store._sync = held_disk.sync
    held_disk.hold()
    other = local.add(writer(8).add(0))
    await held_disk.syncing.wait()
    copy = local.add(writer(7).add(1, recovery=True))
    pass_ = asyncio.create_task(collection.collector._delete(7, 0))
    for _ in range(10):
        await asyncio.sleep(0)
    assert len(collection.bookie._commits._queue) == 2
    pass_.cancel()
    await asyncio.wait([pass_])
    held_disk.release()
    assert (await other).status is AddStatus.OK
    assert (await copy).status is AddStatus.BUSY
    assert await stored_ids(collection.bookie) == [8]


async def test_deletions_share_commits_and_each_has_its_own_check(bookies, records, writer, monkeypatch):
    bookie = await bookies.start()
    await asyncio.gather(*(bookie.local().add(writer(ledger_id).add(0)) for ledger_id in range(1, 101)))
    commits, commit = [], bookies.store.commit
    monkeypatch.setattr(bookies.store, "commit", lambda writes: commits.append(writes) or commit(writes))
    bookie.collector.check_watermark = lambda: records.put(30, ME, closed=True)  # It is called after the listings.
    assert (await bookie.collector.collect()).deleted == (*range(1, 30), *range(31, 101))
    assert (await stored_ids(bookie), bookie.collector.collecting) == ([30], set())
    assert 0 < len(commits) < 10
