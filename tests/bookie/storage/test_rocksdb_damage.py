"""The store detects a damaged disk: it refuses to open, is incomplete, or answers "unknown", and never "not there"."""

import asyncio
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from fastcrc import crc32

from magnetar.bookie.admission import verified
from magnetar.bookie.storage.entry_store import (
    Damaged,
    EntryQuery,
    GroupWrites,
    LedgerMark,
    RewriteGoal,
    StoreDamaged,
    StoreFailed,
    StoreStalled,
    StoreUnopenable,
)
from magnetar.bookie.storage.ledger_order import file_bytes_for
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from testing.crash_copy import crash_copy
from testing.rocks_store import flush_family, is_flushing, numbered_families, rewrite

MEMORY_BYTES = 32 << 20
GROUPS = 60
INODES = 100
PAYLOAD = b"x" * 5000
"""Large enough for a blob file."""
MARK = LedgerMark(b"t" * 16, 1, stored=True)


LAYOUT = {"allows_downgrade": False}


@pytest.fixture(autouse=True, params=["generations", pytest.param("ledger order", marks=pytest.mark.slow)])
def layout(request, monkeypatch):
    monkeypatch.setitem(LAYOUT, "allows_downgrade", request.param == "ledger order")


async def open_store(directory: Path, memory_bytes: int = MEMORY_BYTES) -> RocksEntryStore:
    return await RocksEntryStore.open(directory, memory_bytes, **LAYOUT)


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 0x04]))


def only(directory: Path, pattern: str) -> Path:
    """The largest file of the kind."""
    return max((directory / "rocksdb").glob(pattern), key=lambda path: path.stat().st_size)


@pytest.fixture
async def crashed(tmp_path: Path, writer: Any) -> Path:
    """The directory of a store that was killed with GROUPS groups synced, all of them only in the log."""
    directory = tmp_path / "store"
    store = await open_store(directory)
    for entry_id in range(GROUPS):
        entries = [(7, entry_id, writer(7).entry(entry_id, PAYLOAD))]
        await store.commit(GroupWrites(entries=entries, marks={7: MARK}))
    copy = tmp_path / "crashed"
    crash_copy(directory, copy)
    await store.close()
    return copy


async def entries_found(store: RocksEntryStore) -> int:
    [read] = await store.read([EntryQuery(7, 0, GROUPS - 1, 1 << 20)])
    return sum(value is not None for value in read.values)


async def opens_as(directory: Path) -> str:
    """How the store opens. Fails if it counts as complete and lacks anything."""
    try:
        store = await open_store(directory)
    except StoreDamaged:
        return "refused"
    try:
        if store.incomplete:
            return "incomplete"
        assert await entries_found(store) == GROUPS
        return "whole"
    finally:
        await store.close()


async def test_a_store_is_complete_after_an_unclean_stop(crashed: Path) -> None:
    assert await opens_as(crashed) == "whole"
    assert await opens_as(crashed) == "whole"


@pytest.mark.parametrize("percent", range(3, 100, 8))
async def test_a_flipped_bit_of_the_log_is_detected(crashed: Path, percent: int) -> None:
    log = only(crashed, "*.log")
    flip(log, log.stat().st_size * percent // 100)
    assert await opens_as(crashed) in ("refused", "incomplete")


@pytest.mark.parametrize("percent", [0, 5, 35, 70, 99])
async def test_a_truncated_log_is_detected(crashed: Path, percent: int) -> None:
    log = only(crashed, "*.log")
    with log.open("r+b") as file:
        file.truncate(log.stat().st_size * percent // 100)
    assert await opens_as(crashed) in ("refused", "incomplete")


@pytest.fixture
async def recycled(tmp_path: Path, writer: Any) -> Path:
    """As `crashed`, but its log overwrote an older one, and ends in the middle of it."""
    directory = tmp_path / "store"
    store = await open_store(directory)
    inodes: dict[Path, int] = {}
    first_sizes: dict[Path, int] = {}
    while not (inodes and is_recycled(max(inodes), inodes) and first_sizes[max(inodes)] > 2_000_000):
        await committed(store, [(8, len(inodes), writer(8).entry(0, bytes(500_000)))])
        for log in (directory / "rocksdb").glob("*.log"):
            with suppress(FileNotFoundError):  # Flushed, and gone.
                first_sizes.setdefault(log, log.stat().st_size)
                inodes[log] = log.stat().st_ino
    for entry_id in range(GROUPS):
        await committed(store, [(7, entry_id, writer(7).entry(entry_id, PAYLOAD))])
    while is_flushing(store):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    copy = tmp_path / "crashed"
    crash_copy(directory, copy)
    await store.close()
    return copy


def is_recycled(log: Path, inodes: Mapping[Path, int]) -> bool:
    return list(inodes.values()).count(inodes[log]) > 1


async def committed(store: RocksEntryStore, entries: list[tuple[int, int, bytes]]) -> None:
    while True:
        try:
            return await store.commit(GroupWrites(entries=entries, marks={entries[0][0]: MARK}))
        except StoreStalled:
            await asyncio.sleep(0.01)


def place_of(directory: Path, entry: bytes) -> tuple[Path, int]:
    """The log that has an entry, and its position. The end of a block may split one half of the entry's header."""
    for log in (directory / "rocksdb").glob("*.log"):
        data = log.read_bytes()
        for part in (entry[:20], entry[20:40]):
            if (position := data.rfind(part)) >= 0:
                return log, position
    raise AssertionError("no log has it")


@pytest.mark.slow
async def test_old_contents_of_a_recycled_log_are_not_recovered(recycled: Path, writer: Any) -> None:
    log, position = place_of(recycled, writer(7).entry(GROUPS - 1, PAYLOAD))
    assert log.stat().st_size > position + 500_000, "older records follow"
    assert await opens_as(recycled) == "whole"
    assert await opens_as(recycled) == "whole"


@pytest.mark.slow
@pytest.mark.parametrize("harm", ["flipped", "zeroed", "truncated"])
@pytest.mark.parametrize("entry_id", [0, 1, 17, GROUPS // 2, GROUPS - 1])
async def test_damage_of_a_recycled_log_is_detected(recycled: Path, writer: Any, entry_id: int, harm: str) -> None:
    log, position = place_of(recycled, writer(7).entry(entry_id, PAYLOAD))
    if harm == "flipped":
        flip(log, position + 1000)
    elif harm == "zeroed":
        with log.open("r+b") as file:
            file.seek(position + 1000)
            file.write(bytes(100_000))
    else:
        with log.open("r+b") as file:
            file.truncate(position + 1000)
    assert await opens_as(recycled) in ("refused", "incomplete")


@pytest.mark.slow
async def test_a_torn_group_in_a_recycled_log_is_dropped_and_the_store_is_complete(recycled: Path, writer: Any) -> None:
    """The power fails while a group is written that was never synced: the side file does not have its number yet."""
    log, position = place_of(recycled, writer(7).entry(GROUPS - 1, PAYLOAD))
    side_file = recycled / "last-group"
    number = int.from_bytes(side_file.read_bytes()[:8], "big") - 1
    data = struct.pack(">QI", number, 0x4D474E31)
    side_file.write_bytes(data + struct.pack(">I", crc32.iscsi(data)))
    flip(log, position + 1000)
    store = await open_store(recycled)
    assert store.incomplete == ""
    assert await entries_found(store) == GROUPS - 1
    await store.close()


async def test_the_side_file_is_synced_once_a_second(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    monkeypatch.setattr("magnetar.bookie.storage.side_file.os.fdatasync", synced.append)
    store = await open_store(tmp_path)
    for _ in range(20):
        await store.commit(GroupWrites())
    assert len(synced) == 1
    monkeypatch.setattr("magnetar.bookie.storage.side_file.SIDE_SYNC_S", 0.0)
    await store.commit(GroupWrites())
    assert len(synced) == 2
    await store.close()


async def test_a_zeroed_tail_of_the_log_is_detected(crashed: Path) -> None:
    log = only(crashed, "*.log")
    size = log.stat().st_size
    with log.open("r+b") as file:
        file.seek(size * 3 // 4)
        file.write(bytes(size - size * 3 // 4))
    assert await opens_as(crashed) in ("refused", "incomplete")


async def test_a_lost_log_is_detected(crashed: Path) -> None:
    for log in (crashed / "rocksdb").glob("*.log"):
        log.unlink()
    assert await opens_as(crashed) in ("refused", "incomplete")


@pytest.mark.parametrize("behind", range(4))
async def test_a_lost_log_is_detected_when_all_families_but_one_reached_the_disk(
    tmp_path: Path, writer: Any, behind: int
) -> None:
    directory = tmp_path / "store"
    store = await open_store(directory)
    for entry_id in range(GROUPS):
        await store.commit(GroupWrites(entries=[(7, entry_id, writer(7).entry(entry_id))], marks={7: MARK}))
    names = numbered_families(store)
    for name in set(names) - {names[behind % len(names)]}:
        flush_family(store, name)
    crash_copy(directory, tmp_path / "crashed")
    await store.close()
    for log in (tmp_path / "crashed" / "rocksdb").glob("*.log"):
        with log.open("r+b") as file:
            file.truncate(0)
    assert await opens_as(tmp_path / "crashed") in ("refused", "incomplete")


@pytest.mark.parametrize("harm", ["gone", "short", "garbage"])
async def test_a_store_without_a_valid_side_file_is_incomplete(crashed: Path, harm: str) -> None:
    side_file = crashed / "last-group"
    if harm == "gone":
        side_file.unlink()
    elif harm == "short":
        side_file.write_bytes(side_file.read_bytes()[:15])
    else:
        flip(side_file, 7)
    assert await opens_as(crashed) == "incomplete"


async def test_a_store_with_an_older_side_file_is_complete(crashed: Path, tmp_path: Path) -> None:
    """The side file is not always synced: a power failure may restore an older one."""
    store = await open_store(tmp_path / "other")
    await store.commit(GroupWrites())
    shutil.copy(tmp_path / "other" / "last-group", crashed / "last-group")
    await store.close()
    assert await opens_as(crashed) == "whole"


async def test_a_store_stays_incomplete_until_a_group_records_the_consequences(crashed: Path) -> None:
    only(crashed, "*.log").unlink()
    for _ in range(2):
        store = await open_store(crashed)
        assert store.incomplete
        await store.close()
    store = await open_store(crashed)
    await store.commit(GroupWrites(meta={"limbo_floor": b"100"}))
    assert store.incomplete == ""
    await store.close()
    store = await open_store(crashed)
    assert store.incomplete == ""
    assert store.meta["limbo_floor"] == b"100"
    await store.close()


async def test_a_lost_table_is_detected(crashed: Path) -> None:
    assert await opens_as(crashed) == "whole"
    only(crashed, "*.sst").unlink()
    assert await opens_as(crashed) in ("refused", "incomplete")


async def test_a_store_without_its_manifest_pointer_does_not_count_as_new(crashed: Path) -> None:
    (crashed / "rocksdb" / "CURRENT").unlink()
    assert await opens_as(crashed) in ("refused", "incomplete")


async def flushed(directory: Path) -> None:
    """Moves everything from the log to tables and blob files."""
    store = await open_store(directory)
    await store.close()


async def damaged_responses(directory: Path, writer: Any) -> tuple[int, list[bytes | Damaged | None]]:
    """The number of entries that read as damaged. Fails if one is missing or has different bytes."""
    store = await open_store(directory)
    try:
        [read] = await store.read([EntryQuery(7, 0, GROUPS - 1, 1 << 20)])
        state = (await store.load([7]))[7]
        found = await store.lookup([(7, entry_id) for entry_id in range(GROUPS)])
    finally:
        await store.close()
    values = [verified(value, 7, entry_id) for entry_id, value in enumerate(read.values)]
    assert len(values) == GROUPS
    for entry_id, value in enumerate(values):
        assert isinstance(value, Damaged) or value == writer(7).entry(entry_id, PAYLOAD), entry_id
        assert isinstance(value, Damaged) == isinstance(verified(found[7, entry_id], 7, entry_id), Damaged)
    assert state.tail_damage or state.last_entry == GROUPS - 1
    return sum(isinstance(value, Damaged) for value in values), values


@pytest.mark.slow
@pytest.mark.parametrize("percent", range(1, 100, 9))
async def test_a_flipped_bit_of_a_blob_file_reads_as_damaged_never_as_absent(
    crashed: Path, writer: Any, percent: int
) -> None:
    await flushed(crashed)
    blobs = only(crashed, "*.blob")
    flip(blobs, blobs.stat().st_size * percent // 100)
    count, _ = await damaged_responses(crashed, writer)
    assert count <= 1


async def test_a_truncated_blob_file_reads_as_damaged_never_as_absent(crashed: Path, writer: Any) -> None:
    await flushed(crashed)
    blobs = only(crashed, "*.blob")
    with blobs.open("r+b") as file:
        file.truncate(blobs.stat().st_size // 2)
    try:
        count, _ = await damaged_responses(crashed, writer)
    except StoreDamaged:
        return
    assert count >= GROUPS // 2 - 1


async def test_a_damaged_table_reads_as_damaged_or_is_refused(crashed: Path, writer: Any) -> None:
    await flushed(crashed)
    for table in (crashed / "rocksdb").glob("*.sst"):
        flip(table, 20)
    try:
        store = await open_store(crashed)
    except StoreDamaged:
        return
    try:
        [read] = await store.read([EntryQuery(7, 0, GROUPS - 1, 1 << 20)])
        assert None not in read.values
        with pytest.raises(StoreDamaged):
            await store.marks()
    finally:
        await store.close()


async def test_a_list_of_ledgers_with_a_damaged_block_is_refused_not_cut(tmp_path: Path) -> None:
    """An iterator over a damaged table ends early, and reports that only in its status."""
    marks = {ledger_id: LedgerMark(b"token-%010d" % ledger_id, 1, stored=True) for ledger_id in range(1, 2001)}
    store = await open_store(tmp_path)
    await store.commit(GroupWrites(marks=marks))
    await store.close()
    [table] = [path for path in (tmp_path / "rocksdb").glob("*.sst") if marks[1500].token in path.read_bytes()]
    flip(table, table.read_bytes().index(marks[1500].token))
    store = await open_store(tmp_path)
    with pytest.raises(StoreDamaged):
        await store.marks()
    states = await store.load([5, 1500])
    assert states[5].mark == marks[5]
    assert isinstance(states[1500].mark, Damaged)
    await store.close()


async def test_the_last_entry_being_damaged_leaves_its_ledger_without_a_known_end(crashed: Path, writer: Any) -> None:
    await flushed(crashed)
    blobs = only(crashed, "*.blob")
    data = blobs.read_bytes()
    position = data.rindex(writer(7).entry(GROUPS - 1, PAYLOAD))
    flip(blobs, position + 50)
    store = await open_store(crashed)
    state = (await store.load([7]))[7]
    await store.close()
    assert state.tail_damage


async def test_a_directory_without_permission_is_not_called_damaged(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StoreUnopenable):
        await open_store(tmp_path / "file")


async def test_a_store_that_cannot_write_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = await open_store(tmp_path / "store")

    class Broken:
        def write(self, *_: object) -> None:
            raise Exception("IO error: No space left on device")

    sound = store._writer._db
    monkeypatch.setattr(store._writer, "_db", Broken())
    with pytest.raises(StoreFailed):
        await store.commit(GroupWrites())
    monkeypatch.setattr(store._writer, "_db", sound)
    await store.close()


@pytest.fixture
def few_inodes(tmp_path: Path) -> Iterator[Path]:
    """A file system of its own that has room for few files."""
    if os.geteuid():
        pytest.skip("mounting needs root")
    mounted = tmp_path / "few"
    mounted.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size=256m,nr_inodes={INODES}", "tmpfs", str(mounted)], check=True)
    try:
        yield mounted
    finally:
        subprocess.run(["umount", "--lazy", str(mounted)], check=True)


async def test_a_file_system_without_inodes_fails_the_store_and_what_was_stored_is_there_when_it_has_some(
    few_inodes: Path, tmp_path: Path, writer: Any
) -> None:
    store = await open_store(few_inodes / "store")
    fillers = few_inodes / "fillers"
    fillers.mkdir()
    with suppress(OSError):
        for number in range(INODES):
            (fillers / str(number)).touch()
    payload = b"x" * (1 << 20)
    stored = await committed_until_it_fails(store, [writer(7).entry(number, payload) for number in range(200)])
    crashed = crash_copy(few_inodes / "store", tmp_path / "crashed")
    await store.close()

    store = await open_store(crashed)
    assert not store.incomplete
    for entry_id in range(stored):
        [read] = await store.read([EntryQuery(7, entry_id, entry_id, 2 << 20)])
        assert read.values[0] == writer(7).entry(entry_id, payload)
    await store.close()


async def committed_until_it_fails(store: RocksEntryStore, entries: Sequence[bytes]) -> int:
    for entry_id, entry in enumerate(entries):
        try:
            await store.commit(GroupWrites(entries=[(7, entry_id, entry)], marks={7: MARK}))
        except StoreFailed:
            return entry_id
    raise AssertionError("it never failed")


@pytest.mark.slow
async def test_the_space_of_deleted_ledgers_is_freed_and_others_lose_nothing(tmp_path: Path, writer: Any) -> None:
    directory = tmp_path / "store"
    store = await open_store(directory)
    ledgers = range(1, 21)
    payload = b"x" * 8192
    for entry_id in range(60):
        entries = [(i, entry_id, writer(i).entry(entry_id, payload)) for i in ledgers]
        await store.commit(GroupWrites(entries=entries, marks=dict.fromkeys(ledgers, MARK)))
    deleted = [i for i in ledgers if i != 10]
    await store.commit(GroupWrites(deleted=deleted))
    await store.reclaim(deleted)
    assert store.usage().garbage_bytes > store.usage().stored_bytes // 2
    await rewrite(store)
    assert store.usage().stored_bytes < 2 * 60 * 8192
    [read] = await store.read([EntryQuery(10, 0, 59, 1 << 20)])
    assert read.values == [writer(10).entry(e, payload) for e in range(60)]
    await store.close()
    assert sum(path.stat().st_size for path in (directory / "rocksdb").glob("*.blob")) < 2 * 60 * 8192


@pytest.mark.slow
async def test_the_space_of_ledgers_deleted_together_is_freed(tmp_path: Path, writer: Any) -> None:
    directory = tmp_path / "store"
    store = await open_store(directory, 1 << 30)
    ledgers, payload = range(1, 41), b"x" * 1_000_000
    for i in ledgers:
        await store.commit(GroupWrites(entries=[(i, 0, writer(i).entry(0, payload))], marks={i: MARK}))
    await store.close()
    store = await open_store(directory, 1 << 30)
    deleted = range(11, 41)
    await store.commit(GroupWrites(deleted=deleted))
    await store.reclaim(deleted)
    if store.has_generations:
        await rewrite(store)
    assert store.usage().stored_bytes < 20_000_000
    await store.close()


@pytest.mark.parametrize(
    ("stored_bytes", "expected"),
    [(0, 8 << 20), (100 << 30, 8 << 20), (1 << 40, 128 << 20), (100 << 40, 256 << 20)],
)
def test_a_large_store_has_larger_files(stored_bytes: int, expected: int) -> None:
    assert file_bytes_for(stored_bytes) == expected


async def test_small_live_entries_keep_no_file_of_deleted_ledgers(tmp_path: Path, writer: Any) -> None:
    """A cursor's ledger has a small entry now and then, among the large ones of a log."""
    directory = tmp_path / "store"
    store = await open_store(directory)
    for entry_id in range(60):
        large = [(i, entry_id, writer(i).entry(entry_id, b"x" * 8192)) for i in range(1, 20)]
        small = [(20, entry_id, writer(20).entry(entry_id, b"x" * 600))]
        await store.commit(GroupWrites(entries=large + small, marks=dict.fromkeys(range(1, 21), MARK)))
    deleted = list(range(1, 20))
    await store.commit(GroupWrites(deleted=deleted))
    await store.reclaim(deleted)
    await rewrite(store, RewriteGoal(garbage_share=1000, room_bytes=1 << 20))
    [read] = await store.read([EntryQuery(20, 0, 59, 1 << 20)])
    assert len(read.values) == 60
    await store.close()
    assert sum(path.stat().st_size for path in (directory / "rocksdb").glob("*.blob")) == 0


@pytest.mark.parametrize("harm", ["none", "first log", "middle log", "manifest"])
async def test_a_gap_before_the_last_log_is_detected(tmp_path: Path, writer: Any, harm: str) -> None:
    """The last log has the newest group number, so the side file alone does not show the loss."""
    store = await open_store(tmp_path / "store")
    manifest_bytes = only(tmp_path / "store", "MANIFEST-*").stat().st_size
    for part in range(3):
        if part:
            flush_family(store, "ledgers")  # This starts a new log.
        await committed(store, [(7, n, writer(7).entry(n, PAYLOAD)) for n in range(part, GROUPS, 3)])
    if harm == "manifest":
        for name in numbered_families(store):
            flush_family(store, name)
        await store.commit(GroupWrites())
    crashed = crash_copy(tmp_path / "store", tmp_path / "crashed")
    await store.close()
    logs = sorted((crashed / "rocksdb").glob("*.log"))
    for log in {"none": [], "first log": logs[:1], "middle log": logs[1:2], "manifest": logs[:-1]}[harm]:
        log.unlink()
    if harm == "manifest":
        os.truncate(only(crashed, "MANIFEST-*"), manifest_bytes)
    for _ in range(2):
        assert await opens_as(crashed) == ("whole" if harm == "none" else "incomplete")
    store = await open_store(crashed)
    await store.commit(GroupWrites())
    again = crash_copy(crashed, tmp_path / "again")
    await store.close()
    store = await open_store(again)
    await store.close()
    assert not store.incomplete
