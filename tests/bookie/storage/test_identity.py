"""Which directory may start as which bookie, and how a bookie with an incomplete store answers."""

import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from magnetar.bookie.storage.cookies import (
    BookieStartError,
    Identity,
    check_metadata_age,
    establish_identity,
    repair_identity,
    replace_directory,
)
from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.bookie.storage.entry_store import GroupWrites, LedgerMark, StoreFailed
from magnetar.ledger.transport.bookie_rpc import AddStatus, EntryOutcome
from magnetar.metadata.model.codec import decode_bookie, decode_cookie, encode_cookie, encode_counter, encode_restored
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace
from magnetar.metadata.model.records import EPOCHS_SKIPPED, IDS_SKIPPED, JOINED_LATER, Restored
from magnetar.metadata.store import Delete, MetadataStore, MetadataUnavailable, Put
from testing.faulty_store import Fault, FaultyStore, deliver, lose_reply, lose_request
from testing.memory_entry_store import MemoryEntryStore
from testing.memory_store import MemoryStore


async def establish(store: MemoryEntryStore, metadata: MetadataStore, bookie_id: str = "b0") -> Identity:
    return await establish_identity(store, metadata, Keyspace("test"), bookie_id)


async def set_ledger_counter(metadata: MetadataStore, keyspace: Keyspace, value: int) -> None:
    await metadata.txn([], [Put(keyspace.counter(COUNTER_LEDGER), encode_counter(value))])


async def test_a_new_bookie_writes_both_cookies_and_can_restart(metadata: MetadataStore, keyspace: Keyspace) -> None:
    store = MemoryEntryStore()
    identity = await establish(store, metadata)
    known = await metadata.get(keyspace.cookie("b0"))
    assert known is not None
    assert decode_cookie(known.value) == identity.cookie
    assert identity.incomplete_below == 0
    assert await establish(store.crash(), metadata) == identity


async def test_a_cookie_that_cannot_be_synced_ends_the_process(bookies: Any) -> None:
    async def sync() -> None:
        raise OSError(5, "Input/output error")

    with pytest.raises(StoreFailed):
        await bookies.start(store=MemoryEntryStore(sync))
    assert bookies.deaths.messages.pop() == "an fsync failed: error=`[Errno 5] Input/output error`"


async def test_bookies_of_a_cluster_share_its_instance_id_and_not_their_directories(metadata: MetadataStore) -> None:
    first = (await establish(MemoryEntryStore(), metadata, "b0")).cookie
    second = (await establish(MemoryEntryStore(), metadata, "b1")).cookie
    assert first.instance_id == second.instance_id
    assert first.directory_id != second.directory_id


async def test_an_empty_directory_under_a_known_name_is_refused_with_the_remedy(metadata: MetadataStore) -> None:
    await establish(MemoryEntryStore(), metadata)
    with pytest.raises(BookieStartError, match=r"disk was lost or swapped.*--repair-bookie b0") as refusal:
        await establish(MemoryEntryStore(), metadata)
    assert "\n" not in str(refusal.value)


async def test_a_directory_with_a_cookie_that_is_not_registered_is_refused(
    metadata: MetadataStore, keyspace: Keyspace
) -> None:
    store = MemoryEntryStore()
    await establish(store, metadata)
    await metadata.txn([], [Delete(keyspace.cookie("b0"))])
    with pytest.raises(BookieStartError, match="knows no bookie"):
        await establish(store.crash(), metadata)


@pytest.mark.parametrize("had_another", [False, True])
async def test_a_bookie_that_got_its_directory_after_the_backup_of_the_metadata_keeps_it(
    metadata: MetadataStore, keyspace: Keyspace, had_another: bool
) -> None:
    """If the backup names another directory, the bookie denies nothing, because that one could be newer."""
    store, key = MemoryEntryStore(), keyspace.cookie("b0")
    joined = await establish(store, metadata)
    await set_ledger_counter(metadata, keyspace, 301)
    before = Put(key, encode_cookie(replace(joined.cookie, directory_id="lost"))) if had_another else Delete(key)
    await metadata.txn([], [before, Put(keyspace.restored(), b"")])
    store = store.crash()
    found = await establish(store, metadata)
    assert found == (Identity(joined.cookie, 301, gaps_known=False) if had_another else joined)
    await set_ledger_counter(metadata, keyspace, 401)
    assert await establish(store.crash(), metadata) == found


async def test_a_bookie_that_the_restore_names_may_come_last(metadata: MetadataStore, keyspace: Keyspace) -> None:
    """Topics wait for it. It joined after the backup, and the operator has said that unknown ledgers are not needed."""
    store, key = MemoryEntryStore(), keyspace.cookie("b0")
    joined = await establish(store, metadata)
    await set_ledger_counter(metadata, keyspace, 301)
    await metadata.txn([], [Put(key, encode_cookie(replace(joined.cookie, directory_id=JOINED_LATER)))])
    assert await establish(store.crash(), metadata) == joined


async def test_a_later_bookie_that_has_replaced_its_disk_stays_incomplete(metadata, keyspace):
    await establish(MemoryEntryStore(), metadata)
    await set_ledger_counter(metadata, keyspace, 301)
    await repair_identity(metadata, keyspace, "b0")
    replaced = await establish(store := MemoryEntryStore(), metadata)
    await metadata.txn([], [Delete(keyspace.cookie("b0")), Put(keyspace.restored(), b"")])
    assert await establish(store.crash(), metadata) == replaced
    assert replaced.incomplete_below == 301


async def test_the_directory_of_another_bookie_is_refused(metadata: MetadataStore) -> None:
    store = MemoryEntryStore()
    await establish(store, metadata, "b0")
    await establish(MemoryEntryStore(), metadata, "b1")
    with pytest.raises(BookieStartError, match="belongs to bookie `b0`"):
        await establish(store.crash(), metadata, "b1")


async def test_swapped_directories_are_refused(metadata: MetadataStore, keyspace: Keyspace) -> None:
    store = MemoryEntryStore()
    identity = await establish(store, metadata)
    other = replace(identity.cookie, directory_id="elsewhere")
    await metadata.txn([], [Put(keyspace.cookie("b0"), encode_cookie(other))])
    with pytest.raises(BookieStartError, match="another data directory"):
        await establish(store.crash(), metadata)


async def test_a_directory_of_another_cluster_is_refused(metadata: MetadataStore) -> None:
    store = MemoryEntryStore()
    await establish(store, metadata)
    async with MemoryStore() as elsewhere:
        with pytest.raises(BookieStartError, match="another cluster"):
            await establish(store.crash(), elsewhere)


async def test_a_store_without_a_cookie_is_refused(metadata: MetadataStore) -> None:
    store = MemoryEntryStore()
    await store.commit(GroupWrites())
    with pytest.raises(BookieStartError, match="without a cookie"):
        await establish(store, metadata)


@pytest.mark.parametrize("fault", [lose_request, lose_reply])
@pytest.mark.parametrize("before", [0, 1])
async def test_a_start_continues_where_a_killed_one_stopped_writing_cookies(
    metadata: MetadataStore, before: int, fault: Fault
) -> None:
    store, faulty = MemoryEntryStore(), FaultyStore(metadata)
    faulty.faults += [deliver] * before + [fault]
    with pytest.raises(MetadataUnavailable):
        await establish(store, faulty)
    store = store.crash()
    identity = await establish(store, metadata)
    assert identity.incomplete_below == 0
    assert await establish(store.crash(), metadata) == identity


@pytest.mark.parametrize("dies", [False, True])
async def test_a_repaired_identity_starts_with_an_empty_directory_as_an_incomplete_store(
    metadata: MetadataStore, keyspace: Keyspace, dies: bool
) -> None:
    old = await establish(MemoryEntryStore(), metadata)
    await set_ledger_counter(metadata, keyspace, 301)
    assert await repair_identity(metadata, keyspace, "b0")
    store = MemoryEntryStore()
    if dies:
        faulty = FaultyStore(metadata)
        faulty.faults += [deliver, lose_request]
        with pytest.raises(MetadataUnavailable):
            await establish(store, faulty)
        await set_ledger_counter(metadata, keyspace, 501)
        store = store.crash()
    reborn = await establish(store, metadata)
    assert reborn.incomplete_below == 301
    assert reborn.cookie.directory_id != old.cookie.directory_id
    assert await establish(store.crash(), metadata) == reborn


async def test_a_directory_that_was_declared_lost_returns_as_incomplete_unless_it_was_replaced(
    metadata: MetadataStore, keyspace: Keyspace
) -> None:
    store = MemoryEntryStore()
    before = await establish(store, metadata)
    await set_ledger_counter(metadata, keyspace, 301)
    await repair_identity(metadata, keyspace, "b0")
    after = await establish(store := store.crash(), metadata)
    assert (after.cookie, after.incomplete_below, after.gaps_known) == (before.cookie, 301, False)
    await repair_identity(metadata, keyspace, "b0")
    await establish(MemoryEntryStore(), metadata)
    with pytest.raises(BookieStartError, match="has another data directory"):
        await establish(store.crash(), metadata)


async def test_an_unknown_identity_cannot_be_repaired(metadata: MetadataStore, keyspace: Keyspace) -> None:
    assert not await repair_identity(metadata, keyspace, "b0")


async def test_an_incomplete_store_stays_incomplete_for_ledgers_below_the_counter(
    metadata: MetadataStore, keyspace: Keyspace
) -> None:
    store = MemoryEntryStore()
    await establish(store, metadata)
    await set_ledger_counter(metadata, keyspace, 101)
    store = store.crash(lose_groups=True)
    assert (await establish(store, metadata)).incomplete_below == 101
    await set_ledger_counter(metadata, keyspace, 201)
    store = store.crash()
    assert (await establish(store, metadata)).incomplete_below == 101
    store = store.crash(lose_groups=True)
    assert (await establish(store, metadata)).incomplete_below == 201


async def test_the_floor_of_an_incomplete_store_ignores_a_stale_ledger_counter(
    metadata: MetadataStore, keyspace: Keyspace
) -> None:
    store = MemoryEntryStore()
    await establish(store, metadata)
    key = keyspace.counter(COUNTER_LEDGER)
    await set_ledger_counter(metadata, keyspace, 101)
    behind = FaultyStore(metadata)
    behind.stale[key] = [await metadata.get(key)]
    await set_ledger_counter(metadata, keyspace, 201)
    assert (await establish(store.crash(lose_groups=True), behind)).incomplete_below == 201
    assert not behind.stale[key]


async def test_an_incomplete_store_returns_its_entries_and_denies_none(
    bookies: Any, metadata: MetadataStore, keyspace: Keyspace, writer: Any
) -> None:
    bookie = await bookies.start()
    local = bookie.local()
    await local.add(writer(7).add(0, 1))
    await set_ledger_counter(metadata, keyspace, 101)
    await bookie.stop()
    lost = bookies.store.crash(lose_groups=True)
    await lost.commit(GroupWrites(entries=[(7, 0, writer(7).entry(0))], marks=bookies.store._durable.marks))
    lost.incomplete = "groups are missing"
    bookie = await bookies.start(store=lost)
    local = bookie.local()
    read = await local.read(writer(7).read(0, 1, fence=True))
    assert [response.outcome.name for response in read.responses] == ["HAVE", "UNKNOWN"]
    lac = await local.read_lac(writer(7).lac())
    assert (lac.outcome, lac.fenced) == (EntryOutcome.UNKNOWN, True)
    assert (await local.read(writer(8).read(0, 0))).responses[0].outcome is EntryOutcome.UNKNOWN
    assert (await local.read_lac(writer(9).lac(fence=True))).outcome is EntryOutcome.UNKNOWN
    assert (await local.add(writer(10).add(0))).status is AddStatus.REFUSED
    assert (await local.add(writer(10).add(0, recovery=True))).status is AddStatus.OK
    # Ledgers created after the loss are complete.
    assert (await local.read(writer(101).read(0, 0))).responses[0].outcome is EntryOutcome.PROVABLY_NOT
    assert (await local.add(writer(101).add(0))).status is AddStatus.OK
    registered = await metadata.get(keyspace.bookie("bookie0"))
    assert registered is not None
    assert decode_bookie(registered.value).ledger_floor == 101


async def test_a_bookie_remembers_that_its_gaps_are_known_until_it_loses_more(
    bookies: Any, metadata: MetadataStore, keyspace: Keyspace
) -> None:
    await set_ledger_counter(metadata, keyspace, 101)
    bookie = await bookies.start()
    assert bookie.unknown_below == 0
    await bookie.stop()
    store = bookies.store.crash(lose_groups=True)
    bookie = await bookies.start(store=store)
    assert bookie.unknown_below == 101
    assert await bookie.note_gaps()
    assert bookie.unknown_below == 0
    registered = await metadata.get(keyspace.bookie("bookie0"))
    assert registered is not None
    assert not decode_bookie(registered.value).has_unknown_gaps(1)
    await bookie.stop()
    store = store.crash()
    bookie = await bookies.start(store=store)
    assert (bookie.unknown_below, bookie.identity.incomplete_below) == (0, 101)
    await bookie.stop()
    # No ledger was created since, so the floor is the same.
    bookie = await bookies.start(store=store.crash(lose_groups=True))
    assert (bookie.unknown_below, bookie.identity.incomplete_below) == (101, 101)


async def test_a_second_bookie_of_the_same_id_is_refused(bookies: Any, tmp_path: Path) -> None:
    await bookies.start()
    with pytest.raises(BookieStartError, match="in use"):
        await bookies.start(store=bookies.store.crash(), data_dir=tmp_path / "elsewhere")


async def test_a_directory_in_use_is_refused_and_free_again_after_the_holder(bookies: Any, tmp_path: Path) -> None:
    first = await bookies.start(rocksdb=True)
    with pytest.raises(BookieStartError, match=r"another process uses the data directory: .*pid=`\d+`"):
        await bookies.start("bookie1", rocksdb=True, data_dir=first.settings.data_dir)
    await first.stop()
    again = await bookies.start(rocksdb=True)
    assert again.identity == first.identity


@pytest.mark.process
def test_a_lock_is_held_against_other_processes_and_dies_with_its_holder(tmp_path: Path) -> None:
    code = (
        "import sys; from pathlib import Path; from magnetar.bookie.storage.directory import DirectoryLock; "
        "lock = DirectoryLock(Path(sys.argv[1])); print('held', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(DirectoryInUse, match=f"pid=`{holder.pid}`"):
            DirectoryLock(tmp_path)
        holder.kill()
    DirectoryLock(tmp_path).close()


async def test_a_damaged_store_is_refused_with_cause_and_remedy(bookies: Any, writer: Any, tmp_path: Path) -> None:
    bookie = await bookies.start(rocksdb=True)
    await bookie.stop()
    manifest = next((tmp_path / "bookie0" / "store" / "rocksdb").glob("MANIFEST-*"))
    manifest.write_bytes(manifest.read_bytes()[:40])
    with pytest.raises(
        BookieStartError, match=r"store is damaged: .*away, run `magnetar bookies forget-disk bookie0`"
    ) as seen:
        await bookies.start(rocksdb=True)
    assert "\n" not in str(seen.value)


async def test_a_lost_store_under_its_side_file_is_refused(bookies: Any, tmp_path: Path) -> None:
    bookie = await bookies.start(rocksdb=True)
    await bookie.stop()
    shutil.rmtree(tmp_path / "bookie0" / "store" / "rocksdb")
    with pytest.raises(BookieStartError, match="without a cookie"):
        await bookies.start(rocksdb=True)


async def test_the_directory_of_a_running_bookie_is_not_declared_lost(
    metadata: MetadataStore, keyspace: Keyspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("magnetar.bookie.storage.cookies.EXPIRY_S", 0)
    identity = await establish(store := MemoryEntryStore(), metadata)
    await metadata.txn([], [Put(keyspace.bookie("b0"), b"")])
    with pytest.raises(BookieStartError, match="is running"):
        await replace_directory(MemoryEntryStore(), metadata, keyspace, "b0", 0)
    assert await establish(store.crash(), metadata) == identity


async def test_metadata_that_would_reuse_a_stored_ledger_id_is_refused(
    metadata: MetadataStore, keyspace: Keyspace
) -> None:
    store = MemoryEntryStore()
    await store.commit(GroupWrites(marks=dict.fromkeys((201, 9 * IDS_SKIPPED), LedgerMark(b"token", 1, stored=True))))
    for counter in (202, IDS_SKIPPED + 201):
        await set_ledger_counter(metadata, keyspace, counter)
        await check_metadata_age(store, metadata, keyspace)
    await set_ledger_counter(metadata, keyspace, 201)
    with pytest.raises(BookieStartError, match="metadata is older"):
        await check_metadata_age(store, metadata, keyspace)


@pytest.mark.parametrize(("ledger_id", "epoch", "ids_used"), [(9 * IDS_SKIPPED, 1, 100), (7, 9 * EPOCHS_SKIPPED, 0)])
async def test_a_restore_below_the_numbers_of_an_earlier_one_is_refused(
    metadata: MetadataStore, keyspace: Keyspace, ledger_id: int, epoch: int, ids_used: int
) -> None:
    store = MemoryEntryStore()
    await store.commit(GroupWrites(marks={ledger_id: LedgerMark(b"token", epoch, stored=True)}))

    async def check(generation: int) -> None:
        first = generation * IDS_SKIPPED + 101
        await metadata.txn([], [Put(keyspace.restored(), encode_restored(Restored(1, 2, first)))])
        await set_ledger_counter(metadata, keyspace, first + ids_used)
        await check_metadata_age(store, metadata, keyspace)

    with pytest.raises(BookieStartError, match="--generation 10 --accept-loss`"):
        await check(8)
    await check(9)  # The bookie restarts after the first restore.
    await check(10)
