"""The RocksDB implementation of the entry store.

Column families:

| family | key (big-endian) | value |
|---|---|---|
| `entries` | ledger_id u64, entry_id u64 | the envelope, as a blob that compaction never rewrites |
| `ledgers` | ledger_id u64 | the ledger's mark |
| `meta` | text | the bookie's identity, and the ledger id below which the store is incomplete |

Each commit group is one write batch followed by one fsync of the write-ahead log. Writing the batch never blocks: if
RocksDB stalls writes, it raises an exception.

Groups are numbered to detect lost writes. No ledger has the id 0, so that key holds the number of the last group, in
both `entries` and `ledgers`. After the fsync, the number is also written to a 16-byte side file, which is synced once a
second. Both column families store the number because one family can reach the disk ahead of the other. If the smaller
of the two numbers is below the number in the side file, durable groups are missing and the store is `incomplete`. This
check does not detect a disk that loses writes that it synced in the last second before a power failure. Groups that are
missing between the tables and the end of the log are found by reading the log before RocksDB replays it.

RocksDB calls run in four threads: one thread runs writes and fsyncs, two run reads, and a fourth runs compactions.
Small groups are committed on the event loop while the disk is fast.
"""

from __future__ import annotations

import asyncio
import os
import random
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import rocksdict
from fastcrc import crc32

from magnetar.bookie.storage.commit_times import CommitTimes
from magnetar.bookie.storage.entry_store import (
    ENTRIES_PER_READ_MAX,
    WATERMARK,
    Damaged,
    EntryQuery,
    EntryRead,
    GroupWrites,
    LedgerMark,
    LedgerStatus,
    StoreDamaged,
    StoreFailed,
    StoreStalled,
    StoreUnopenable,
    StoreUsage,
    decode_mark,
    encode_mark,
)
from magnetar.bookie.storage.io_priority import Flushes
from magnetar.bookie.storage.unchecked_blobs import ENTRY_BYTES_MIN, UncheckedBlobs
from magnetar.bookie.storage.wal_directory import WalDirectory, last_group_after_gap, log_bytes
from magnetar.runtime.files import sync_directory
from magnetar.wire.envelope import verify

WAL_BYTES_MAX = 256 << 20
"""The maximum size of the write-ahead log, which is also limited to the size of four memtables.

The small column families are rarely flushed, so they keep old log files alive. Those files are then deleted all at once
while adds wait, and the limit keeps that wait short.
"""
LOGS_RECYCLED_MAX = 4
"""The number of write-ahead log files kept for reuse, each as large as a memtable.

An fsync is faster in a reused file, because overwriting existing blocks does not involve the file system's journal.
"""
LOG_MEASURED_BELOW_BYTES = 4 << 30
"""A larger store has too many files to list them regularly, and the size of its log hardly matters."""
SIDE_SYNC_S = 1.0
FLUSH_BYTES_PER_S_MIN = 125 << 20
"""The lowest rate limit for flushes and compactions. There is no limit if the write-ahead log is on another disk.

Without a limit, a memtable is written as fast as the disk allows, and fsyncs of the write-ahead log have to wait.
RocksDB adjusts the limit to the load. Every 100 steps, it raises the limit by 5 % if more than 90 of them were used up,
and lowers it if fewer than 50 were.
"""
FLUSH_BYTES_PER_S_MAX = 20 * FLUSH_BYTES_PER_S_MIN
"""RocksDB takes only the highest limit as an option, and never goes below a twentieth of it."""
FLUSH_STEP_US = 1000
"""The interval at which the rate limit lets a flush write its next step. At the lowest limit, a step is 128 KiB.

The write-ahead log's next fsync thus waits behind one small step instead of 1 MiB. A step must be a whole number of
pages, or the disk would read pages back and write them a second time.
"""
FLUSH_FAIRNESS = 10
"""RocksDB's own default."""
BACKGROUND_JOBS = 8
"""The number of background jobs, of which RocksDB uses a quarter for flushes.

With a single flush job, memtables pile up at full load and adds have to wait.
"""
COMPACTION_THREADS = 1
"""More threads would compact in parallel whenever adds arrive quickly, which would delay log writes."""
BLOB_BYTES_MIN = 4096
"""Envelopes below this size are stored in RocksDB's sorted tables (SST files) rather than in separate blob files.

In a blob file, a long-lived envelope (such as a cursor's) would keep the whole file alive after the other ledgers in
the file were deleted.
"""
FILE_BYTES_MIN = 8 << 20
"""The minimum size of blob files, which are kept small.

A flush writes one ledger after another, so a small file contains few ledgers and can be deleted along with them. A
large file would usually also contain ledgers that are still needed, and would have to be rewritten to free space.
"""
FILE_BYTES_MAX = 256 << 20
FILES_WANTED = 1 << 14
"""A store that would exceed this number of files uses larger files, because each flush scans the list of all files."""
TABLE_BYTES = 1 << 20
"""The size of a table of keys and blob references.

`rewrite_oldest` rewrites one table at a time, so small tables keep its steps short.
"""
SMALL_FAMILY_BYTES = 1 << 20
OPEN_FILES_MAX = 128
MEMTABLES_MAX = 4
MEMTABLE_SHARE = 8
"""A memtable of entries gets at most the store's memory divided by this number."""
MEMTABLE_FULL_MIN = 0.7
"""Each store picks a random memtable size between this fraction of the maximum and the maximum.

Bookies store the same entries, so memtables of equal size would be flushed at the same moment. If the bookies share a
disk, that would stall all of their write-ahead logs at once.
"""
READ_THREADS = 2
CHUNK_ENTRIES_MAX = 256
CHUNK_GROWTH = 4

SMALL_GROUP_ITEMS = 16
"""The maximum number of entries or marks in a *small* group, which may be committed on the event loop.

Marks count too, because a broker failure fences thousands of ledgers at once.
"""
SMALL_GROUP_BYTES = 64 << 10
"""The maximum size of the entries in a small group. Writing this much takes a tenth of a millisecond."""

FLUSH_CHECK_GROUPS = 8
"""Full memtables are counted once per this many groups, and whenever a group has to wait for them."""

_KEY = struct.Struct(">QQ")
_LEDGER_KEY = struct.Struct(">Q")
_NUMBER = struct.Struct(">Q")
_SIDE = struct.Struct(">QII")
_SIDE_MAGIC = 0x4D474E31
_ENTRIES_NUMBER_KEY = _KEY.pack(0, 0)
_LEDGERS_NUMBER_KEY = _LEDGER_KEY.pack(0)
_ENTRY_ID_MAX = (1 << 64) - 1
_INCOMPLETE = "Result incomplete"

T = TypeVar("T")


def entry_key(ledger_id: int, entry_id: int) -> bytes:
    return _KEY.pack(ledger_id, entry_id)


def file_bytes_for(stored_bytes: int) -> int:
    """Returns the size of new blob files for a store of the given size. The result is a power of two."""
    return min(FILE_BYTES_MAX, max(FILE_BYTES_MIN, 1 << (stored_bytes // FILES_WANTED).bit_length()))


def _is_small(writes: GroupWrites) -> bool:
    entries = writes.entries
    return (
        max(len(entries), len(writes.marks), len(writes.forgotten)) <= SMALL_GROUP_ITEMS
        and not writes.deleted
        and sum([len(data) for _, _, data in entries]) <= SMALL_GROUP_BYTES
    )


@dataclass(frozen=True, slots=True)
class _Opened:
    """The open database, its column families, and their contents at the time of opening."""

    db: Any
    entries: Any
    ledgers: Any
    meta: Any
    group: int
    """The highest group number found in any location. The next group gets the following number."""
    incomplete: str
    records: dict[str, bytes]


class RocksEntryStore:
    """An `EntryStore` that keeps a bookie's entries, marks and identity in RocksDB. Create it with `open`."""

    def __init__(self, opened: _Opened, side_file: _SideFile, wal: WalDirectory) -> None:
        self.incomplete = "the write-ahead log was declared lost" if wal.is_lost else opened.incomplete
        self._wal = wal
        self._log_bytes = 0
        self._path = Path(opened.db.path())
        self._db = opened.db
        self._entries = opened.entries
        self._unchecked = UncheckedBlobs(opened.db, "entries")
        self._ledgers = opened.ledgers
        self._records = opened.meta
        self._entries_handle = opened.db.get_column_family_handle("entries")
        self._ledgers_handle = opened.db.get_column_family_handle("ledgers")
        self._meta_handle = opened.db.get_column_family_handle("meta")
        self._meta = opened.records
        self._group = opened.group
        self._file_bytes = FILE_BYTES_MIN
        self._side_file = side_file
        self._flushes = Flushes()
        self._commit_times = CommitTimes()
        self._write_options = rocksdict.WriteOptions()
        self._write_options.sync = False
        self._write_options.no_slowdown = True
        self._committer = ThreadPoolExecutor(1, thread_name_prefix="bookie-commit")
        self._readers = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="bookie-read")
        self._compactor = ThreadPoolExecutor(1, thread_name_prefix="bookie-compact")

    @classmethod
    async def open(cls, directory: Path, memory_bytes: int, wal_dir: Path | None = None) -> RocksEntryStore:
        """Opens or creates the store in `directory`. It uses at most three quarters of `memory_bytes`.

        The write-ahead log is kept in `wal_dir` if that is given, and is moved if it was somewhere else before.

        Raises:
            StoreDamaged: The stored data is damaged.
            WalUnusable: The write-ahead log is missing or has a gap, or `wal_dir` belongs to another store.
            StoreUnopenable: The store cannot be opened for another reason.
        """
        return await asyncio.to_thread(cls._open, directory, memory_bytes, wal_dir)

    @classmethod
    def _open(cls, directory: Path, memory_bytes: int, wal_dir: Path | None) -> RocksEntryStore:
        path = directory / "rocksdb"
        with ExitStack() as on_failure:
            try:
                directory.mkdir(parents=True, exist_ok=True)
                wal = on_failure.enter_context(closing(WalDirectory(path, wal_dir)))
                side_file = on_failure.enter_context(closing(_SideFile.open(wal.side_file)))
                _record_gap(path, side_file)
                wal.prepare(
                    lambda old: _open_database(path, old, memory_bytes, None).db.close(),
                    lambda: _flushed_group(path),
                    side_file.number or 0,
                )
            except OSError as error:
                raise StoreUnopenable(f"{error.strerror} path=`{error.filename}`") from error
            store = cls(_open_database(path, wal.path, memory_bytes, side_file.number), side_file, wal)
            for changed in (directory, directory.parent):
                sync_directory(changed)
            on_failure.pop_all()
            return store

    @property
    def empty(self) -> bool:
        return self._group == 0

    @property
    def meta(self) -> Mapping[str, bytes]:
        return self._meta

    async def commit(self, writes: GroupWrites) -> None:
        """Commits a group.

        While commits are fast, a small group is committed on the event loop, because handing it to a thread would take
        longer than the disk write.
        """
        number = self._group + 1
        if self._commit_times.are_short and _is_small(writes):
            self._commit(writes, number)
        else:
            await self._run(self._committer, self._commit, writes, number)
        if self.incomplete or (self._wal.is_separate and writes.meta and writes.meta.keys() != {WATERMARK}):
            # The check for gaps in the log does not cover `meta`, and the group numbers jump after a loss.
            numbered = (self._entries, self._ledgers) if self.incomplete else ()
            await self._run(self._committer, _flush, self._records, *numbered)
        self._group = number
        self._meta.update(writes.meta)
        if self.incomplete:
            self.incomplete = ""
            self._wal.loss_recorded()

    def _commit(self, writes: GroupWrites, number: int) -> None:
        """Writes the batch, fsyncs it and then updates the side file.

        This order ensures that the side file always holds the number of a durable group.
        """
        started = time.perf_counter()
        try:
            if number % FLUSH_CHECK_GROUPS == 0:
                self._adjust_flushes()
            self._db.write(self._batch(writes, number), self._write_options)
        except Exception as error:
            if _INCOMPLETE in str(error):
                # The flush priority is normally checked only at certain group numbers, and a retried group keeps its
                # number, so the check might never run. Check now, because the stall ends only when a flush finishes,
                # and a flush with idle priority may never finish.
                self._adjust_flushes()
                raise StoreStalled(str(error)) from error
            raise StoreFailed(f"a write failed: error=`{error}`") from error
        try:
            self._db.flush_wal(True)
            self._side_file.write(number)
        except Exception as error:
            raise StoreFailed(f"an fsync failed: error=`{error}`") from error
        finally:
            self._commit_times.add(time.perf_counter() - started)

    def _adjust_flushes(self) -> None:
        self._flushes.adjust(self._entries.property_int_value("rocksdb.num-immutable-mem-table") or 0)

    def _batch(self, writes: GroupWrites, number: int) -> Any:
        batch = rocksdict.WriteBatch(raw_mode=True)
        entries, ledgers = self._entries_handle, self._ledgers_handle
        for ledger_id in writes.deleted:
            batch.delete_range(entry_key(ledger_id, 0), entry_key(ledger_id + 1, 0), entries)
        for ledger_id in writes.forgotten:
            batch.delete(_LEDGER_KEY.pack(ledger_id), ledgers)
        for ledger_id, entry_id, data in writes.entries:
            batch.put(_KEY.pack(ledger_id, entry_id), data, entries)
        for ledger_id, mark in writes.marks.items():
            batch.put(_LEDGER_KEY.pack(ledger_id), encode_mark(mark), ledgers)
        for name, value in writes.meta.items():
            batch.put(name.encode(), value, self._meta_handle)
        batch.put(_ENTRIES_NUMBER_KEY, _NUMBER.pack(number), entries)
        batch.put(_LEDGERS_NUMBER_KEY, _NUMBER.pack(number), ledgers)
        return batch

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return await self._run(self._readers, self._load, ledger_ids)

    def _load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return {ledger_id: self._load_one(ledger_id) for ledger_id in ledger_ids}

    def _load_one(self, ledger_id: int) -> LedgerStatus:
        mark = self._mark(ledger_id)
        if mark is None or (isinstance(mark, LedgerMark) and not mark.stored):
            return LedgerStatus(mark)
        try:
            iterator = self._entries.iter()
            iterator.seek_for_prev(entry_key(ledger_id, _ENTRY_ID_MAX))
            found = (iterator.key(), iterator.value()) if iterator.valid() else None
            iterator.status()
            if found is None or found[0][:8] != _LEDGER_KEY.pack(ledger_id):
                return LedgerStatus(mark)
            entry_id = _KEY.unpack(found[0])[1]
            return LedgerStatus(mark, entry_id, verify(found[1], ledger_id, entry_id).lac)
        except Exception as error:  # rocksdict raises a bare Exception for damage.
            return LedgerStatus(mark, tail_damage=f"the last entry cannot be read: error=`{error}`")

    def _mark(self, ledger_id: int) -> LedgerMark | Damaged | None:
        value = _get(self._ledgers, [_LEDGER_KEY.pack(ledger_id)])[0]
        return decode_mark(value) if isinstance(value, bytes) else value

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], bytes | Damaged | None]:
        return await self._run(self._readers, self._lookup, keys)

    def _lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], bytes | Damaged | None]:
        found: dict[tuple[int, int], bytes | Damaged | None] = {}
        for start in range(0, len(keys), CHUNK_ENTRIES_MAX):
            chunk = keys[start : start + CHUNK_ENTRIES_MAX]
            found.update(zip(chunk, _get(self._entries, [_KEY.pack(*key) for key in chunk]), strict=True))
        return found

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return await self._run(self._readers, self._read, queries)

    def _read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return [EntryRead(self._read_values(query), self._mark(query.ledger_id)) for query in queries]

    def _read_values(self, query: EntryQuery) -> list[bytes | Damaged | None]:
        """Reads in chunks of increasing size, because only the entries read so far show how many more will fit.

        A single entry may be as large as `max_bytes`, so a first chunk of 16 entries could read 16 MiB to return 1 MiB.
        """
        values: list[bytes | Damaged | None] = []
        size_bytes = 0
        end = min(query.last, query.first + ENTRIES_PER_READ_MAX - 1) + 1
        chunk = 1
        while (start := query.first + len(values)) < end:
            keys = [_KEY.pack(query.ledger_id, entry_id) for entry_id in range(start, min(end, start + chunk))]
            # The size of the first entry is not known yet, so it is treated as large.
            skips_checksum = query.caller_verifies and size_bytes >= len(values) * ENTRY_BYTES_MIN
            unchecked = self._unchecked.get(keys) if skips_checksum else None
            for value in unchecked or _get(self._entries, keys):
                size_bytes += len(value) if isinstance(value, bytes) else 0
                if values and size_bytes > query.max_bytes:
                    return values
                values.append(value)
            fitting = (query.max_bytes - size_bytes) * len(values) // size_bytes if size_bytes else CHUNK_ENTRIES_MAX
            chunk = max(1, min(fitting, chunk * CHUNK_GROWTH, CHUNK_ENTRIES_MAX))
        return values

    async def marks(self, wanted: Callable[[LedgerMark], bool] = lambda _: True) -> list[tuple[int, LedgerMark]]:
        return await self._run(self._readers, self._marks, wanted)

    def _marks(self, wanted: Callable[[LedgerMark], bool]) -> list[tuple[int, LedgerMark]]:
        marks: list[tuple[int, LedgerMark]] = []
        try:
            iterator = self._ledgers.iter()
            iterator.seek(_LEDGER_KEY.pack(1))
            while iterator.valid():
                mark = decode_mark(iterator.value())
                if isinstance(mark, Damaged):
                    raise StoreDamaged(mark.message)
                if wanted(mark):
                    marks.append((_LEDGER_KEY.unpack(iterator.key())[0], mark))
                iterator.next()
            iterator.status()
        except StoreDamaged:
            raise
        except Exception as error:
            raise StoreDamaged(f"the list of ledgers cannot be read: error=`{error}`") from error
        return marks

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        await self._run(self._compactor, self._size_files)
        for first, last in _runs(sorted(ledger_ids)):
            await self._run(self._compactor, self._compact, entry_key(first, 0), entry_key(last + 1, 0))

    def _size_files(self) -> None:
        wanted = file_bytes_for(self.usage().stored_bytes)
        if wanted != self._file_bytes:
            self._entries.set_options({"blob_file_size": str(wanted)})
            self._file_bytes = wanted

    async def rewrite_oldest(self, share: float, bytes_per_s: int) -> None:
        """Compacts one table at a time, with pauses that keep the average write rate below `bytes_per_s`."""
        files = self._entries.property_int_value("rocksdb.num-blob-files") or 1
        # RocksDB rounds the fraction down to whole files, so make sure that it covers at least one file.
        await self._run(self._compactor, self._set_age_cutoff, min(1.0, max(share, 1.01 / files)))
        try:
            for first, last in await self._run(self._compactor, self._table_ranges):
                started = time.monotonic()
                before = _blob_sizes(self._path)
                await self._run(self._compactor, self._compact, first, last)
                rewritten_bytes = sum(size for name, size in _blob_sizes(self._path).items() if name not in before)
                await asyncio.sleep(max(0.0, rewritten_bytes / bytes_per_s - (time.monotonic() - started)))
        finally:
            await self._run(self._compactor, self._set_age_cutoff, 0.0)

    def _set_age_cutoff(self, cutoff: float) -> None:
        self._entries.set_options({"blob_garbage_collection_age_cutoff": f"{cutoff:.6f}"})

    def _table_ranges(self) -> list[tuple[bytes, bytes]]:
        """Returns the first and last key of each table of entries, sorted by key."""
        tables = [table for table in self._entries.live_files() if len(table["start_key"]) == _KEY.size]
        return sorted((bytes(table["start_key"]), bytes(table["end_key"])) for table in tables)

    def _compact(self, first: bytes, last: bytes) -> None:
        options = rocksdict.CompactOptions()
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())
        options.set_exclusive_manual_compaction(False)
        self._entries.compact_range(first, last, options)

    def usage(self) -> StoreUsage:
        blobs = self._entries.property_int_value("rocksdb.live-blob-file-size") or 0
        tables = self._entries.property_int_value("rocksdb.total-sst-files-size") or 0
        garbage = self._entries.property_int_value("rocksdb.live-blob-file-garbage-size") or 0
        if blobs + tables < LOG_MEASURED_BELOW_BYTES:
            self._log_bytes = log_bytes(self._path)
        return StoreUsage(blobs + tables, garbage, self._log_bytes)

    async def close(self) -> None:
        """Waits for running calls, then closes. All committed groups are durable already."""
        await asyncio.to_thread(self._close)

    def _close(self) -> None:
        for executor in (self._committer, self._readers, self._compactor):
            executor.shutdown(wait=True, cancel_futures=True)
        self._flushes.set_urgent(True)
        if self._wal.is_separate:
            with suppress(StoreFailed, OSError):  # The log still has every group.
                _flush(self._records, self._entries, self._ledgers)
                self._wal.allow_downgrade()
        # RocksDB's lock is released when the last reference to a column family is dropped, not by close().
        del self._entries, self._unchecked, self._ledgers, self._entries_handle, self._ledgers_handle, self._meta_handle
        del self._records
        self._db.close()
        del self._db
        self._flushes.set_urgent(False)
        self._side_file.close()
        self._wal.close()

    async def _run(self, executor: ThreadPoolExecutor, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)


class _SideFile:
    """A separate file that holds the number of the last durable group.

    The format is `group u64 | magic u32 | crc32c u32`, big-endian.
    """

    def __init__(self, descriptor: int, number: int | None) -> None:
        self.number = number
        """The number at the time the store was opened, or None if the file was missing or damaged."""
        self._descriptor = descriptor
        self._synced_at = 0.0

    @classmethod
    def open(cls, path: Path) -> _SideFile:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        data = os.pread(descriptor, _SIDE.size, 0)
        if not data:
            sync_directory(path.parent)
        return cls(descriptor, cls._parse(data))

    @staticmethod
    def _parse(data: bytes) -> int | None:
        if len(data) != _SIDE.size:
            return None
        number, magic, checksum = _SIDE.unpack(data)
        sound = magic == _SIDE_MAGIC and checksum == crc32.iscsi(data[:12])
        return number if sound else None

    def write(self, number: int) -> None:
        data = struct.pack(">QI", number, _SIDE_MAGIC)
        os.pwrite(self._descriptor, data + struct.pack(">I", crc32.iscsi(data)), 0)
        if time.monotonic() - self._synced_at >= SIDE_SYNC_S:
            getattr(os, "fdatasync", os.fsync)(self._descriptor)  # macOS has no fdatasync.
            self._synced_at = time.monotonic()

    def close(self) -> None:
        os.close(self._descriptor)


def _open_database(path: Path, wal_dir: Path, memory_bytes: int, side_number: int | None) -> _Opened:
    try:
        cache = rocksdict.Cache(memory_bytes // 8)
        families = {
            "entries": _entries_options(memory_bytes, cache),
            "ledgers": _family_options(SMALL_FAMILY_BYTES, cache),
            "meta": _family_options(SMALL_FAMILY_BYTES, cache),
        }
        options = _database_options(path.parent, memory_bytes)
        if wal_dir != path:
            options.set_wal_dir(str(wal_dir))
        if wal_dir == path or wal_dir.stat().st_dev == path.parent.stat().st_dev:
            options.set_auto_tuned_ratelimiter(FLUSH_BYTES_PER_S_MAX, FLUSH_STEP_US, FLUSH_FAIRNESS)
        db = rocksdict.Rdict(str(path), options, column_families=families)
        # Opening the database has created one compaction thread per background job, so reduce their number again. The
        # threads are shared by the whole process.
        rocksdict.Env().set_low_priority_background_threads(COMPACTION_THREADS)
        opened = {name: db.get_column_family(name) for name in families}
        # Makes the entries recovered from the log durable: a killed process may have written and never synced them.
        for family in opened.values():
            family.flush(True)
        entries_number = _stored_number(opened["entries"], _ENTRIES_NUMBER_KEY)
        ledgers_number = _stored_number(opened["ledgers"], _LEDGERS_NUMBER_KEY)
        records = _records(opened["meta"])
        known = (entries_number, ledgers_number, side_number or 0)
        incomplete = _why_incomplete(entries_number, ledgers_number, side_number)
        if entries_number != ledgers_number and not incomplete:
            # Only one family has flushed a group that was never confirmed. That must not look like a gap in the log.
            opened["entries"][_ENTRIES_NUMBER_KEY] = opened["ledgers"][_LEDGERS_NUMBER_KEY] = _NUMBER.pack(max(known))
            _flush(*opened.values())
    except Exception as error:
        raise _opening_error(path, error) from error
    return _Opened(db, opened["entries"], opened["ledgers"], opened["meta"], max(known), incomplete, records)


def _record_gap(path: Path, side_file: _SideFile) -> None:
    """Makes the store incomplete if a log beside the tables does not continue them.

    RocksDB notices neither a missing log file nor a truncated manifest, and the replay deletes the evidence. The side
    file therefore first gets the number of a group that the store does not have.
    """
    if not log_bytes(path) or not (path / "CURRENT").exists():
        return
    with suppress(StoreDamaged):  # Opening the database, or reading the damaged table, reports it.
        if last := last_group_after_gap(path, _flushed_group(path)):
            side_file.number = max(last + 1, side_file.number or 0)
            side_file.write(side_file.number)


def _flushed_group(path: Path) -> int:
    """Returns the last group that is in the tables of both numbered families. It does not replay the log."""
    if not (path / "CURRENT").exists():
        return 0
    options = rocksdict.Options(raw_mode=True)
    options.set_max_open_files(OPEN_FILES_MAX)
    options.set_wal_dir(str(path.parent))  # This directory has no log files.
    keys = {"entries": _ENTRIES_NUMBER_KEY, "ledgers": _LEDGERS_NUMBER_KEY}
    try:
        if not keys.keys() <= set(rocksdict.Rdict.list_cf(str(path))):
            return 0
        db = rocksdict.Rdict(str(path), options, dict.fromkeys(keys, options), rocksdict.AccessType.read_only())
        return min(_stored_number(db.get_column_family(name), key) for name, key in keys.items())
    except Exception as error:
        raise _opening_error(path, error) from error


def _flush(*families: Any) -> None:
    try:
        for family in families:
            family.flush(True)
    except Exception as error:
        raise StoreFailed(f"a flush failed: error=`{error}`") from error


def _why_incomplete(entries_number: int, ledgers_number: int, side_number: int | None) -> str:
    found = min(entries_number, ledgers_number)
    facts = f"entries=`{entries_number}` ledgers=`{ledgers_number}` side_file=`{side_number}`"
    if side_number is None:
        return (
            f"the file that records the last synced commit is missing or damaged: {facts}"
            if max(entries_number, ledgers_number)
            else ""
        )
    return f"commits that were synced to disk are missing: {facts}" if found < side_number else ""


def _stored_number(family: Any, key: bytes) -> int:
    value = family.get([key])[0]
    return 0 if value is None else int(_NUMBER.unpack(value)[0])


def _records(meta: Any) -> dict[str, bytes]:
    iterator = meta.iter()
    iterator.seek_to_first()
    records: dict[str, bytes] = {}
    while iterator.valid():
        records[iterator.key().decode()] = iterator.value()
        iterator.next()
    iterator.status()
    return records


def _opening_error(path: Path, error: Exception) -> StoreDamaged | StoreUnopenable:
    """Classifies an error. A full disk or missing permission is not damage and must not cause data to be abandoned."""
    text = str(error)
    if "Corruption" in text or "No such file or directory" in text:
        return StoreDamaged(f"{text} path=`{path}`")
    return StoreUnopenable(f"{text} path=`{path}`")


def _has_direct_io(directory: Path) -> bool:
    """Whether the directory's file system can write without the page cache."""
    direct = getattr(os, "O_DIRECT", 0)
    probe = directory / "direct-io"
    try:
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | direct, 0o644))
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)
    return direct != 0


def _database_options(path: Path, memory_bytes: int) -> Any:
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    # A recycled log ends with the remains of an older log, so RocksDB cannot tell a torn tail from damage in the
    # middle. This recovery mode silently drops the log from the first invalid record on. The group numbers (see the
    # module docstring) show whether durable groups were lost.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.point_in_time())
    options.set_recycle_log_file_num(LOGS_RECYCLED_MAX)
    options.set_paranoid_checks(True)
    options.set_max_total_wal_size(min(WAL_BYTES_MAX, memory_bytes // MEMTABLE_SHARE * MEMTABLES_MAX))
    options.set_db_write_buffer_size(memory_bytes // 2)
    options.set_max_background_jobs(BACKGROUND_JOBS)
    options.set_max_open_files(OPEN_FILES_MAX)
    # Flushed data is read much later or never, so caching it would cost a copy and memory that others could use.
    options.set_use_direct_io_for_flush_and_compaction(_has_direct_io(path))
    # Ledgers are read in order, so let the kernel read ahead.
    options.set_advise_random_on_open(False)
    # These two options smooth out flushes that go through the page cache. Without them, the log's next fsync waits for
    # the dirty pages of a whole memtable.
    options.set_bytes_per_sync(1 << 20)
    options.set_wal_bytes_per_sync(512 << 10)
    options.set_skip_stats_update_on_db_open(True)
    options.set_stats_dump_period_sec(0)
    options.set_keep_log_file_num(3)
    options.set_max_log_file_size(4 << 20)
    return options


def _family_options(memtable_bytes: int, cache: Any) -> Any:
    options = rocksdict.Options(raw_mode=True)
    options.set_compression_type(rocksdict.DBCompressionType.none())
    options.set_write_buffer_size(memtable_bytes)
    options.set_max_write_buffer_number(MEMTABLES_MAX)
    tables = rocksdict.BlockBasedOptions()
    tables.set_block_cache(cache)
    tables.set_cache_index_and_filter_blocks(True)
    tables.set_bloom_filter(10, False)
    options.set_block_based_table_factory(tables)
    return options


def _entries_options(memory_bytes: int, cache: Any) -> Any:
    memtable_bytes = int(memory_bytes // MEMTABLE_SHARE * random.uniform(MEMTABLE_FULL_MIN, 1.0))
    options = _family_options(memtable_bytes, cache)
    options.set_target_file_size_base(TABLE_BYTES)
    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES_MIN)
    options.set_blob_file_size(FILE_BYTES_MIN)
    options.set_blob_compression_type(rocksdict.DBCompressionType.none())
    options.set_enable_blob_gc(True)
    options.set_blob_gc_age_cutoff(0.0)
    return options


def _get(family: Any, keys: list[bytes]) -> list[bytes | Damaged | None]:
    """Reads several keys with one multi-get, which releases the GIL.

    One damaged value fails the whole multi-get. In that case, each key is read separately.
    """
    try:
        values: list[bytes | Damaged | None] = family.get(keys)
        return values
    except Exception as error:
        if len(keys) == 1:
            return [Damaged(f"the value cannot be read: error=`{error}`")]
    return [_get(family, [key])[0] for key in keys]


def _blob_sizes(path: Path) -> dict[str, int]:
    """Returns the size of each blob file.

    The result includes newly flushed files. `rewrite_oldest` counts them as rewritten, which only makes its pauses
    longer.
    """
    sizes: dict[str, int] = {}
    for file in path.glob("*.blob"):
        with suppress(FileNotFoundError):
            sizes[file.name] = file.stat().st_size
    return sizes


def _runs(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Returns the maximal runs of consecutive numbers, as (first, last)."""
    runs: list[tuple[int, int]] = []
    for value in numbers:
        if runs and runs[-1][1] + 1 == value:
            runs[-1] = (runs[-1][0], value)
        else:
            runs.append((value, value))
    return runs
