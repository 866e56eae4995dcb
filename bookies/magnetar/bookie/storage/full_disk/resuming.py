"""Keeps a bookie's store usable when its disk runs out of space.

Another program can fill the disk at any moment, so measuring it cannot prevent every failed write. RocksDB accepts no
writes after such a failure. Unlike a failed fsync, it leaves no doubt about the disk: every confirmed group is in the
log or in the tables, and the record of the failed group is incomplete. The store therefore continues in these steps:

1. It is *suspended*. Changes raise StoreFull, and the failed database still serves reads.
2. Once the free space and the ballast (`ballast.py`) suffice, the database is closed and opened again, which recovers
   it as after a crash. Reads wait for that. If the space has vanished meanwhile, they raise StoreFull until a later
   attempt succeeds.
3. The database must end with the last confirmed group. Otherwise the store has failed for good.
"""

import asyncio
import gc
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import structlog

from magnetar.bookie.storage.entry_store import (
    EntryQuery,
    EntryRead,
    GroupWrites,
    LedgerMark,
    LedgerStatus,
    RewriteGoal,
    Shortage,
    StoreFailed,
    StoreFull,
    StoreUnopenable,
    StoreUsage,
    Table,
    Value,
    is_lack_of_space,
)
from magnetar.bookie.storage.full_disk.ballast import Ballast, free_bytes
from magnetar.bookie.storage.rocksdb import RocksEntryStore

CHECK_S = 0.5
"""The interval of the checks for failed flushes and for free space."""
POLL_S = 0.01
RETRY_S = 2.0
RETRY_S_MAX = 600.0
WORK_BYTES_MIN = 8 << 20
"""What a deletion, a rewrite or opening the database needs besides the entries that it writes."""
REWRITE_SHARE = 4
"""A step may write the available space divided by this number, because RocksDB also allocates its logs in advance."""

_FULL = "the disk is full"

log = structlog.get_logger("magnetar.bookie")
T = TypeVar("T")


class ResumingStore:
    """An `EntryStore` that opens its `RocksEntryStore` again after a lack of space. Create it with `open`."""

    def __init__(
        self, store: RocksEntryStore, reopen: Callable[[], Awaitable[RocksEntryStore]], ballast: Ballast
    ) -> None:
        self._store = store
        self._reopen = reopen
        self._ballast = ballast
        self._is_suspended = self._is_closed = False
        self._failure = ""
        self._changes = self._reads = self._borrowers = 0
        """The numbers of running calls."""
        self._readable = asyncio.Event()
        self._readable.set()
        self._table: Table | None = None
        """The prepared table. Opening the database removes its file."""
        self._remember()
        self._retry_at, self._retry_s = 0.0, RETRY_S
        self._closing = asyncio.Event()
        self._task = asyncio.create_task(self._watch(), name="bookie store")

    @classmethod
    async def open(cls, directory: Path, memory_bytes: int, wal_dir: Path | None = None) -> ResumingStore:
        """Like `RocksEntryStore.open`. The store keeps its layout until `start_generations` is called."""
        reopen = partial(RocksEntryStore.open, directory, memory_bytes, wal_dir, allows_downgrade=True)
        return cls(await reopen(), reopen, await asyncio.to_thread(Ballast, directory, memory_bytes))

    @property
    def incomplete(self) -> str:
        return self._store.incomplete

    @property
    def empty(self) -> bool:
        return self._store.empty

    @property
    def meta(self) -> Mapping[str, bytes]:
        return self._store.meta

    @property
    def has_generations(self) -> bool:
        return self._store.has_generations

    @property
    def shortage(self) -> Shortage:
        return Shortage(self._is_suspended, self._ballast.borrowed_bytes)

    def usage(self) -> StoreUsage:
        return self._usage if self._is_closed else self._store.usage()

    async def close(self) -> None:
        self._closing.set()
        await self._task
        self._ballast.close()
        await self._close_database()

    # Changes.

    async def commit(self, writes: GroupWrites) -> None:
        if writes.table is not None and writes.table is not self._table:
            raise StoreFull(_FULL)
        with self._changing(frees_space=bool(writes.deleted)):
            await self._store.commit(writes)

    async def write_table(self, ledger_id: int, first: int, entries: Sequence[bytes]) -> Table | None:
        self._table = None
        with suppress(StoreFull), self._changing():
            self._table = await self._store.write_table(ledger_id, first, entries)
        return self._table

    async def discard_table(self) -> None:
        with suppress(StoreFull), self._changing():
            await self._store.discard_table()

    async def start_generations(self) -> None:
        with self._changing():
            await self._store.start_generations()

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        with self._changing(frees_space=bool(ledger_ids)):
            await self._store.reclaim(ledger_ids)

    async def rewrite(self, goal: RewriteGoal) -> bool:
        goal = self._with_ballast(goal)
        with self._changing():
            if self._ballast.is_needed() and not await self._store.would_rewrite(goal):
                return False
        with self._changing(frees_space=True):
            return await self._store.rewrite(goal)

    async def purge(self, goal: Callable[[], RewriteGoal], *, everything: bool) -> None:
        with self._changing(frees_space=True):
            await self._store.purge(lambda: self._with_ballast(goal()), everything=everything)

    def _with_ballast(self, goal: RewriteGoal) -> RewriteGoal:
        if not self._ballast.is_needed() and not self._ballast.borrowed_bytes:
            return goal
        return goal._replace(room_bytes=self._ballast.available_bytes() // REWRITE_SHARE)

    @contextmanager
    def _changing(self, *, frees_space: bool = False) -> Iterator[None]:
        if self._failure:
            raise StoreFailed(self._failure)
        if self._is_suspended or (frees_space and not self._make_room()):
            raise StoreFull(_FULL)
        self._changes += 1
        self._borrowers += frees_space
        try:
            yield
        except Exception as error:
            if not is_lack_of_space(error):
                raise
            self._suspend(str(error))
            raise StoreFull(_FULL) from None
        finally:
            self._changes -= 1
            self._borrowers -= frees_space

    def _make_room(self) -> bool:
        """Borrows the ballast if the disk is nearly full. Returns False instead if the memtables would not fit."""
        unflushed_bytes = self._unflushed_bytes if self._is_closed else self._store.unflushed_bytes()
        if self._ballast.available_bytes() < unflushed_bytes + WORK_BYTES_MIN:
            return False
        if (log_disk := self._store.other_log_disk) is not None and free_bytes(log_disk) < WORK_BYTES_MIN:
            return False
        if self._ballast.is_needed():
            self._ballast.borrow()
        return True

    # Reads.

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return await self._read(lambda: self._store.load(ledger_ids))

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], Value]:
        return await self._read(lambda: self._store.lookup(keys))

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return await self._read(lambda: self._store.read(queries))

    async def marks(self, wanted: Callable[[LedgerMark], bool] = lambda _: True) -> list[tuple[int, LedgerMark]]:
        return await self._read(lambda: self._store.marks(wanted))

    async def sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        return await self._read(lambda: self._store.sizes(ledger_ids))

    async def _read(self, read: Callable[[], Awaitable[T]]) -> T:
        await self._readable.wait()
        if self._failure:
            raise StoreFailed(self._failure)
        if self._is_closed:
            raise StoreFull(_FULL)
        self._reads += 1
        try:
            return await read()
        finally:
            self._reads -= 1

    # Resuming.

    def _suspend(self, reason: str) -> None:
        if not self._is_suspended:
            log.warning("the store accepts no writes until its disk has space again", reason=reason)
            self._is_suspended = True
            self._store.stop_writing()

    async def _watch(self) -> None:
        try:
            while not self._closing.is_set():
                await self._check()
                with suppress(TimeoutError):
                    async with asyncio.timeout(CHECK_S):
                        await self._closing.wait()
        except Exception as error:  # The next call ends the bookie.
            self._failure = str(error) or type(error).__name__

    async def _check(self) -> None:
        with suppress(StoreFull), self._changing():
            await self._store.check()
        now = asyncio.get_running_loop().time()
        if self._store.has_postponed_rewrite and now >= self._retry_at and not self._ballast.is_needed():
            self._retry_at, self._retry_s = now + self._retry_s, min(2 * self._retry_s, RETRY_S_MAX)
            self._suspend("a rewrite ran out of space, and is now repeated")
        if self._is_suspended and not self._changes and self._make_room():
            await self._resume()
        elif self._is_suspended or not (self._borrowers or (self._ballast.borrowed_bytes and self._store.is_busy())):
            self._ballast.refill()

    async def _resume(self) -> None:
        self._readable.clear()
        try:
            while self._reads:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
            await self._close_database()
            gc.collect()  # The database stays locked while a traceback refers to a column family.
            self._adopt(await self._reopen())
        except StoreUnopenable as error:
            log.warning("the store cannot be opened yet, trying again later", reason=str(error))
        finally:
            self._readable.set()
        if self._is_closed:
            self._ballast.refill()
            await asyncio.sleep(RETRY_S)

    def _adopt(self, store: RocksEntryStore) -> None:
        confirmed = self._store.group
        self._store, self._is_closed, self._table = store, False, None
        if store.incomplete or store.group != confirmed:
            raise StoreFailed(
                f"the store has changed while the disk was full: confirmed=`{confirmed}` found=`{store.group}` "
                f"incomplete=`{store.incomplete}`"
            )
        self._is_suspended = False
        if not store.has_postponed_rewrite:
            self._retry_s = RETRY_S
        log.info("the store accepts writes again")

    def _remember(self) -> None:
        """Notes what cannot be asked of a closed database."""
        self._usage, self._unflushed_bytes = self._store.usage(), self._store.unflushed_bytes()

    async def _close_database(self) -> None:
        if not self._is_closed:
            self._remember()
            self._is_closed = True
            await self._store.close()
