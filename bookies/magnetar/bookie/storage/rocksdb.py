"""The RocksDB implementation of the entry store.

This module decides in which thread each call runs: one thread commits groups (`commits.py`), two read (`reading.py`),
one reads for the commit queue so that adds do not wait for consumers, one frees space (`reclaiming.py`), and one writes
tables of copied entries. Small groups are committed on the event loop while the disk is fast. `database.py` lists the
column families.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TypeVar

from magnetar.bookie.storage import options
from magnetar.bookie.storage.commits import GroupWriter
from magnetar.bookie.storage.database import Database, flushed_group, open_database, opening_error, record_gap
from magnetar.bookie.storage.entry_store import (
    WATERMARK,
    Damaged,
    EntryQuery,
    EntryRead,
    GroupWrites,
    LedgerMark,
    LedgerStatus,
    RewriteGoal,
    Shortage,
    StoreFailed,
    StoreStalled,
    StoreUnopenable,
    StoreUsage,
    Table,
    Value,
    is_lack_of_space,
)
from magnetar.bookie.storage.families import file_bytes, flush, has_failed
from magnetar.bookie.storage.reading import StoreReader
from magnetar.bookie.storage.reclaiming import Reclaimer
from magnetar.bookie.storage.side_file import SideFile
from magnetar.bookie.storage.wal_directory import WalDirectory, log_bytes
from magnetar.runtime.files import sync_directory

LOG_MEASURED_BELOW_BYTES = 4 << 30
"""A larger store has too many files to list them regularly, and the size of its log hardly matters."""
READ_THREADS = 2

T = TypeVar("T")


class RocksEntryStore:
    """An `EntryStore` that keeps a bookie's entries, marks and identity in RocksDB. Create it with `open`.

    Attributes:
        other_log_disk: The directory of the write-ahead log, if that is on another file system.
    """

    shortage = Shortage()

    def __init__(self, database: Database, side_file: SideFile, wal: WalDirectory, memory_bytes: int) -> None:
        self.incomplete = "the write-ahead log was declared lost" if wal.is_lost else database.incomplete
        self._database = database
        self._side_file = side_file
        self._wal = wal
        self._path = Path(database.db.path())
        self.other_log_disk = None if wal.path.stat().st_dev == self._path.stat().st_dev else wal.path
        self._log_bytes = 0
        self._writer = GroupWriter(database, side_file, options.generation_bytes(memory_bytes))
        self._reader = StoreReader(self._writer, database.families["ledgers"])
        self._reclaimer = Reclaimer(database, self._writer, wal.path)
        self._committer = ThreadPoolExecutor(1, thread_name_prefix="bookie-commit")
        self._readers = ThreadPoolExecutor(READ_THREADS, thread_name_prefix="bookie-read")
        self._loader = ThreadPoolExecutor(1, thread_name_prefix="bookie-load")
        self._table_writer = ThreadPoolExecutor(1, thread_name_prefix="bookie-table")

    @classmethod
    async def open(
        cls, directory: Path, memory_bytes: int, wal_dir: Path | None = None, *, allows_downgrade: bool = False
    ) -> RocksEntryStore:
        """Opens or creates the store in `directory`. It uses at most three quarters of `memory_bytes`.

        The write-ahead log is kept in `wal_dir` if that is given, and is moved if it was somewhere else before. With
        `allows_downgrade`, a store without generations keeps its layout until `start_generations` is called.

        Raises:
            StoreDamaged: The stored data is damaged.
            WalUnusable: The write-ahead log is missing or has a gap, or `wal_dir` belongs to another store.
            StoreUnopenable: The store cannot be opened for another reason.
        """
        store = await asyncio.to_thread(cls._open, directory, memory_bytes, wal_dir)
        if not allows_downgrade and not store.incomplete:
            await store.start_generations()
        return store

    @classmethod
    def _open(cls, directory: Path, memory_bytes: int, wal_dir: Path | None) -> RocksEntryStore:
        path = directory / "rocksdb"
        with ExitStack() as on_failure:
            try:
                directory.mkdir(parents=True, exist_ok=True)
                wal = on_failure.enter_context(closing(WalDirectory(path, wal_dir)))
                side_file = on_failure.enter_context(closing(SideFile.open(wal.side_file)))
                if side_file.number is None and not (path / "CURRENT").exists():
                    side_file.write(0)  # After a power cut in the first commit, an empty file would mean a loss.
                record_gap(path, side_file)
                wal.prepare(
                    lambda old: open_database(path, old, memory_bytes, None).close(),
                    lambda: flushed_group(path),
                    side_file.number or 0,
                )
            except OSError as error:
                raise StoreUnopenable(f"{error.strerror} path=`{error.filename}`") from error
            database = open_database(path, wal.path, memory_bytes, side_file.number)
            try:
                store = cls(database, side_file, wal, memory_bytes)
            except Exception as error:  # rocksdict raises a bare Exception for damage.
                raise opening_error(path, error) from error
            for changed in (directory, directory.parent):
                sync_directory(changed)
            on_failure.pop_all()
            return store

    @property
    def empty(self) -> bool:
        return self.group == 0

    @property
    def group(self) -> int:
        """The number of the last durable group."""
        return self._database.group

    @property
    def has_postponed_rewrite(self) -> bool:
        return self._database.has_postponed_rewrite

    @property
    def meta(self) -> Mapping[str, bytes]:
        return self._database.records

    @property
    def has_generations(self) -> bool:
        return self._database.has_generations

    async def start_generations(self) -> None:
        try:
            await self._run(self._committer, self._writer.start_generations)
        except Exception as error:
            raise StoreFailed(f"the column families for generations cannot be created: error=`{error}`") from error

    async def commit(self, writes: GroupWrites) -> None:
        writer = self._writer
        if not writer.commit_if_quick(writes):
            await self._run(self._committer, writer.commit, writes)
            self._reclaimer.move_tables_soon()
        # The check for gaps in the log does not cover `meta`, and the group numbers jump after a loss.
        if self.incomplete:
            await self._run(self._committer, writer.flush_all)
            self.incomplete = ""
            self._wal.loss_recorded()
        elif self._wal.is_separate and writes.meta and writes.meta.keys() != {WATERMARK}:
            await self._run(self._committer, self._flush_meta)
        self._database.records.update(writes.meta)

    def _flush_meta(self) -> None:
        """A lack of space is left to the next call, because this group is already durable."""
        try:
            flush(self._database.families["meta"])
        except StoreFailed as failure:
            if not is_lack_of_space(failure):
                raise
            self.stop_writing()

    def stop_writing(self) -> None:
        """Makes all further writes fail for lack of space."""
        self._writer.is_out_of_space = True

    async def check(self) -> None:
        """Raises StoreFailed if a flush or a compaction has failed."""
        if self._writer.is_out_of_space or has_failed(self._database.db):
            await self._run(self._committer, self._writer.check)

    def is_busy(self) -> bool:
        """Returns whether RocksDB is writing tables."""
        count = self._database.db.property_int_value
        return bool(count("rocksdb.num-running-flushes") or count("rocksdb.num-running-compactions"))

    def unflushed_bytes(self) -> int:
        """Returns the size of the memtables of entries."""
        generations = self._writer.generations
        families = self._writer.ledger_order.family, *(generations.families if generations else ())
        return sum(family.property_int_value("rocksdb.cur-size-all-mem-tables") for family in families)

    async def write_table(self, ledger_id: int, first: int, entries: Sequence[bytes]) -> Table | None:
        if (generations := self._writer.generations) is None:
            return None
        return await self._run(self._table_writer, generations.tables.write, ledger_id, first, entries)

    async def discard_table(self) -> None:
        if (generations := self._writer.generations) is not None:
            await self._run(self._table_writer, generations.tables.discard)

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return await self._run(self._loader, self._reader.load, ledger_ids)

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], Value]:
        return await self._run(self._loader, self._reader.lookup, keys)

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return await self._run(self._readers, self._read, queries)

    def _read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        reads = self._reader.read(queries)
        for read in reads:
            for value in read.values if Damaged in map(type, read.values) else ():
                if isinstance(value, Damaged) and self._database.damaged.note(value.message):
                    self._database.avoid_damage()
        return reads

    async def marks(self, wanted: Callable[[LedgerMark], bool] = lambda _: True) -> list[tuple[int, LedgerMark]]:
        return await self._run(self._readers, self._reader.marks, wanted)

    async def sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        return await self._run(self._readers, self._reader.sizes, ledger_ids)

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        await self._complete_reclaimer().reclaim(ledger_ids)

    async def rewrite(self, goal: RewriteGoal) -> bool:
        return await self._complete_reclaimer().rewrite(goal)

    async def would_rewrite(self, goal: RewriteGoal) -> bool:
        return await self._reclaimer.would_rewrite(goal)

    async def purge(self, goal: Callable[[], RewriteGoal], *, everything: bool) -> None:
        await self._complete_reclaimer().purge(goal, everything=everything)

    def _complete_reclaimer(self) -> Reclaimer:
        assert not self.incomplete, "freeing space commits groups, which would erase the evidence of the loss"
        return self._reclaimer

    def usage(self) -> StoreUsage:
        former, generations = self._writer.ledger_order, self._writer.generations
        stored_bytes, garbage_bytes, extents = file_bytes(former.family), former.garbage_bytes(), 0
        if generations is not None:
            stored_bytes += sum(map(file_bytes, (*generations.families, generations.index.family)))
            garbage_bytes += generations.index.extents.garbage_bytes
            extents = len(generations.index.extents.sorted)
        if stored_bytes < LOG_MEASURED_BELOW_BYTES:
            self._log_bytes = log_bytes(self._path)
        garbage_bytes = min(garbage_bytes, stored_bytes)  # Some of it may not be flushed yet.
        stuck_bytes, damaged_tables = self._reclaimer.stuck_bytes(), len(self._database.damaged.existing())
        return StoreUsage(stored_bytes, garbage_bytes, self._log_bytes, extents, stuck_bytes, damaged_tables)

    async def close(self) -> None:
        """Waits for running calls, then closes. All committed groups are durable already."""
        await asyncio.to_thread(self._close)

    def _close(self) -> None:
        flushes = self._writer.flushes
        for executor in (self._table_writer, self._committer, self._readers, self._loader):
            executor.shutdown(wait=True, cancel_futures=True)
        self._reclaimer.close()
        flushes.set_urgent(True)
        with suppress(StoreFailed, StoreStalled, OSError):  # The log still has every group.
            self._writer.check()
            self._prepare_next_start()
        is_out_of_space = self._writer.is_out_of_space
        # RocksDB's lock is released when the last reference to a column family is dropped, not by close().
        del self._reclaimer, self._reader, self._writer
        try:
            self._database.close()
        except Exception as error:  # RocksDB reports an earlier failure again.
            if not (is_out_of_space or is_lack_of_space(error)):
                raise
        finally:
            flushes.set_urgent(False)
            self._side_file.close()
            self._wal.close()

    def _prepare_next_start(self) -> None:
        """Indexes the current generation, so that the next start need not read it, and flushes a separate log."""
        generations = self._writer.generations
        if generations is not None and generations.has_open_runs and not self.incomplete:
            self._writer.end_generation()
            self._writer.flushes.set_urgent(True)
        if self._wal.is_separate:
            self._writer.flush_all()
            self._wal.allow_downgrade()

    async def _run(self, executor: ThreadPoolExecutor, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(executor, function, *arguments)
