"""Writes commit groups to RocksDB. Each group is one write batch followed by one fsync of the write-ahead log.

Writing the batch never blocks: if RocksDB stalls writes, it raises an exception. The groups of the bookie's queue and
those that free space take turns through one lock. All functions block.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import rocksdict

from magnetar.bookie.storage.commit_times import CommitTimes
from magnetar.bookie.storage.database import ENTRIES_NUMBER_KEY, LEDGERS_NUMBER_KEY, Database
from magnetar.bookie.storage.entry_store import (
    NO_SPACE,
    GroupWrites,
    StoreFailed,
    StoreStalled,
    encode_mark,
    is_lack_of_space,
)
from magnetar.bookie.storage.families import NUMBER, STALLED, background_error, flush, full_memtables, has_failed
from magnetar.bookie.storage.generations.entries import GenerationEntries, create_families
from magnetar.bookie.storage.generations.index import Change
from magnetar.bookie.storage.io_priority import FULL_MEMTABLES_MAX, Flushes
from magnetar.bookie.storage.ledger_order import LedgerOrderEntries
from magnetar.bookie.storage.options import MEMTABLES_MAX
from magnetar.bookie.storage.side_file import SideFile

SMALL_GROUP_ITEMS = 16
"""The maximum number of entries or marks in a *small* group, which may be committed on the event loop.

Marks count too, because a broker failure fences thousands of ledgers at once.
"""
SMALL_GROUP_BYTES = 64 << 10
"""The maximum size of the entries in a small group. Writing this much takes a tenth of a millisecond."""
FLUSH_CHECK_GROUPS = 8
"""Full memtables are counted once per this many groups, and whenever a group has to wait for them."""
FLUSH_POLL_S = 0.005
STALL_PAUSE_S = 0.02
STALL_ATTEMPTS = 250
"""How often the store tries a write of its own, which no queue repeats."""


def ledger_key(ledger_id: int) -> bytes:
    return ledger_id.to_bytes(8)


class GroupWriter:
    """Commits groups. The database stays locked for as long as this object exists.

    Attributes:
        generations: The entries in generations, or None if the store does not use that layout yet.
        is_out_of_space: Whether writes are refused. RocksDB may resume by itself, but a rewrite would stay half done.
    """

    def __init__(self, database: Database, side_file: SideFile, generation_bytes: int) -> None:
        self.lock = threading.Lock()
        self.is_out_of_space = False
        self.flushes = Flushes()
        self.ledger_order = LedgerOrderEntries(database.db, database.families["entries"])
        self.generations: GenerationEntries | None = None
        self._database = database
        self._db = database.db
        self._side_file = side_file
        self._generation_bytes = generation_bytes
        self._logged_bytes = 0
        """The size of the generations that have ended since the last flush of the small families was started."""
        self._ledgers_handle = database.db.get_column_family_handle("ledgers")
        self._meta_handle = database.db.get_column_family_handle("meta")
        self._commit_times = CommitTimes()
        self._write_options = rocksdict.WriteOptions()
        self._write_options.sync = False
        self._write_options.no_slowdown = True
        if database.has_generations:
            self._use_generations()

    @property
    def group(self) -> int:
        """The number of the last durable group."""
        return self._database.group

    def start_generations(self) -> None:
        with self.lock:
            if self.generations is None:
                create_families(self._db, self._database.options, self.group)
                self._use_generations()

    def _use_generations(self) -> None:
        self.generations = GenerationEntries(self._db, self._database.options, self._generation_bytes)
        self.ledger_order.stop_adding()
        self._database.has_generations = True
        self._database.avoid_damage()

    def check(self) -> None:
        """Raises StoreFailed if a flush or a compaction has failed."""
        if self.is_out_of_space or has_failed(self._db):
            with self.lock:
                reason = NO_SPACE if self.is_out_of_space else background_error(self._db)
            self._database.damaged.note(reason)
            raise StoreFailed(f"a flush failed, or a file cannot be rewritten: error=`{reason}`")

    def commit_if_quick(self, writes: GroupWrites) -> bool:
        """Commits the group if that takes less time than handing it to a thread. Returns whether it did."""
        if not (self._commit_times.are_short and _is_small(writes) and self.lock.acquire(blocking=False)):
            return False
        try:
            if self.generations is not None and self.generations.changes_index(writes):
                return False
            self._commit(writes)
            return True
        finally:
            self.lock.release()

    def commit(self, writes: GroupWrites, amend: Callable[[Change], object] | None = None) -> None:
        with self.lock:
            if self.generations is not None and self.generations.is_due_to_end(writes):
                self._end_generation()
            self._commit(writes, amend)

    def commit_change(self, amend: Callable[[Change], object] | None = None) -> None:
        _until_accepted(partial(self.commit, GroupWrites(), amend))

    def end_generation(self, *, changes_family: bool = False) -> None:
        with self.lock:
            self._end_generation(changes_family=changes_family)
        self.commit_change()

    def write_unnumbered(self, build: Callable[[], Any]) -> None:
        def write() -> None:
            with self.lock:
                self._write(build())

        _until_accepted(write)

    def flush_all(self) -> None:
        """Moves all groups so far from the log to tables. It commits no group."""
        if (generations := self.generations) is not None:
            with self.lock:
                self._end_generation()
                ended = generations.ended.copy()
            # Asking RocksDB to flush and wait would also flush the beginning of the next generation.
            while not generations.has_flushed(ended):
                self.check()
                time.sleep(FLUSH_POLL_S)
        self.flush_small_families()

    def flush_small_families(self) -> None:
        """Flushes all families except those with generations."""
        flush(*self._small_families())

    def _small_families(self) -> list[Any]:
        families = [self._database.families[name] for name in ("meta", "entries", "ledgers")]
        return families if self.generations is None else [*families, self.generations.index.family]

    def _end_generation(self, *, changes_family: bool = False) -> None:
        assert self.generations is not None
        self._adjust_flushes()  # This may wait for a flush, and one with idle priority may never finish.
        self._logged_bytes += self.generations.unflushed_bytes
        try:
            self.generations.end_generation(changes_family=changes_family)
            if self._logged_bytes >= MEMTABLES_MAX * self._generation_bytes:
                self._logged_bytes = 0
                for family in self._small_families():
                    family.flush(False)
        except Exception as error:
            raise StoreFailed(f"a flush failed: error=`{error}`") from error

    def _commit(self, writes: GroupWrites, amend: Callable[[Change], object] | None = None) -> None:
        """Writes the batch, fsyncs it and then updates the side file.

        This order ensures that the side file always holds the number of a durable group.
        """
        started = time.perf_counter()
        number, generations = self.group + 1, self.generations
        batch, change = rocksdict.WriteBatch(raw_mode=True), None
        if number % FLUSH_CHECK_GROUPS == 0:
            self._adjust_flushes()
        try:
            self.ledger_order.delete(batch, writes.deleted, writes.healed)
            if generations is None:
                self.ledger_order.add(batch, writes.entries)
            else:
                change = generations.prepare(batch, writes, number, amend)
            self._add_records(batch, writes, number)
        except Exception as error:
            raise StoreFailed(f"a group cannot be prepared: error=`{error}`") from error
        self._write(batch)
        if generations is not None:
            generations.apply(writes, number, change)
        try:
            self._db.flush_wal(True)
            self._side_file.write(number)
        except Exception as error:
            raise StoreFailed(f"an fsync failed: error=`{error}`") from error
        finally:
            self._commit_times.add(time.perf_counter() - started)
        self._database.group = number

    def _add_records(self, batch: Any, writes: GroupWrites, number: int) -> None:
        """Adds the marks, the bookie's records and the group's number. `wal_directory.py` expects the number last."""
        ledgers = self._ledgers_handle
        for ledger_id in writes.forgotten:
            batch.delete(ledger_key(ledger_id), ledgers)
        for ledger_id, mark in writes.marks.items():
            batch.put(ledger_key(ledger_id), encode_mark(mark), ledgers)
        for name, value in writes.meta.items():
            batch.put(name.encode(), value, self._meta_handle)
        batch.put(ENTRIES_NUMBER_KEY, NUMBER.pack(number), self.ledger_order.handle)
        batch.put(LEDGERS_NUMBER_KEY, NUMBER.pack(number), ledgers)

    def _write(self, batch: Any) -> None:
        if self.is_out_of_space:
            raise StoreFailed(f"an earlier write failed: error=`{NO_SPACE}`")
        try:
            self._db.write(batch, self._write_options)
        except Exception as error:
            if STALLED in str(error):
                # The flush priority is normally checked only at certain group numbers, and a retried group keeps its
                # number, so the check might never run. Check now, because the stall ends only when a flush finishes,
                # and a flush with idle priority may never finish.
                self._adjust_flushes(is_stalled=True)
                raise StoreStalled(str(error)) from error
            self.is_out_of_space |= is_lack_of_space(error)
            self._database.damaged.note(str(error))
            raise StoreFailed(f"a write failed: error=`{error}`") from error

    def _adjust_flushes(self, *, is_stalled: bool = False) -> None:
        generations = self.generations
        family = self.ledger_order.family if generations is None else generations.families[generations.active]
        self.flushes.adjust(FULL_MEMTABLES_MAX if is_stalled else full_memtables(family))


def _until_accepted(write: Callable[[], None]) -> None:
    for _ in range(STALL_ATTEMPTS):
        with suppress(StoreStalled):
            write()
            return
        time.sleep(STALL_PAUSE_S)
    write()


def _is_small(writes: GroupWrites) -> bool:
    entries = writes.entries
    return (
        max(len(entries), len(writes.marks), len(writes.forgotten)) <= SMALL_GROUP_ITEMS
        and not writes.deleted
        and sum([len(data) for _, _, data in entries]) <= SMALL_GROUP_BYTES
    )
