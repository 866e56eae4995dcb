"""Removes deleted entries from the files of both layouts, and from the write-ahead log.

The work is divided into steps, which run one after the other in one thread. Each step leaves the store consistent, so a
call can be cancelled at any time, and the steps of concurrent calls may alternate.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from magnetar.bookie.storage.commits import GroupWriter
from magnetar.bookie.storage.database import Database
from magnetar.bookie.storage.entry_store import RewriteGoal, StillOnDisk
from magnetar.bookie.storage.families import file_bytes, flush
from magnetar.bookie.storage.generations.entries import MOVED_AT_ONCE
from magnetar.bookie.storage.generations.extents import Step
from magnetar.bookie.storage.generations.rewriting import Rewriter
from magnetar.bookie.storage.io_priority import Flushes
from magnetar.bookie.storage.ledger_order import KeyRange
from magnetar.bookie.storage.wal_directory import empty_unused_logs, log_inodes

PLAN_LIFETIME_S = 2.0
"""No further step of a plan starts after this time, because the free space and the garbage have changed."""
OLDEST_SHARE = 0.25
"""The fraction of the blob files in `entries` that one pass over that family rewrites."""
OLDEST_ROOM_BYTES_MIN = 8 << 20
PURGE_PASSES_MAX = 64
LOGS_STARTED_MAX = 64
LOG_ROUNDS_MAX = 8
"""A log that was in use in one round is unused in the next, unless RocksDB has just reused it."""

T = TypeVar("T")


class Reclaimer:
    """Frees the space of one store. The database stays locked for as long as this object exists."""

    def __init__(self, database: Database, writer: GroupWriter, wal_dir: Path) -> None:
        self._database = database
        self._writer = writer
        self._ledger_order = writer.ledger_order
        self._wal_dir = wal_dir
        self._flushes = Flushes()
        self._logs_started = 0
        self._oldest_lock = asyncio.Lock()
        self._oldest_tables: deque[KeyRange] = deque()
        """The tables in `entries` that the current pass over that family has yet to compact."""
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="bookie-compact")

    def close(self) -> None:
        """Waits for the running step."""
        self._thread.shutdown(wait=True, cancel_futures=True)

    @property
    def _rewriter(self) -> Rewriter | None:
        generations = self._writer.generations
        return None if generations is None else Rewriter(generations, self._writer, self._database.stuck)

    def stuck_bytes(self) -> int:
        former_bytes = self._ledger_order.garbage_bytes() if self._database.is_ledger_order_stuck else 0
        return former_bytes + (rewriter.stuck_bytes() if self._database.stuck and (rewriter := self._rewriter) else 0)

    def move_tables_soon(self) -> None:
        """Starts to move flushed generations to level 1, if enough of them are waiting."""
        generations = self._writer.generations
        if generations is not None and generations.should_move():
            self._thread.submit(self._move_tables)

    def _move_tables(self) -> None:
        generations = self._writer.generations
        assert generations is not None
        with self._writer.lock:
            unmoved = generations.take_unmoved(generations.active)
        if unmoved:
            generations.move(*unmoved)
        self._count_logs(MOVED_AT_ONCE)

    def _rewrite_step(self, rewriter: Rewriter, step: Step) -> None:
        self._with_urgent_flushes(rewriter.rewrite, step)
        self._count_logs(1)

    def _count_logs(self, started: int) -> None:
        """Each flush starts a log file. The families that are rarely flushed must not keep thousands of them alive."""
        self._logs_started += started
        if self._logs_started >= LOGS_STARTED_MAX:
            self._logs_started = 0
            self._with_urgent_flushes(self._writer.flush_small_families)

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        rewriter, has_more = self._rewriter, True
        while rewriter is not None and has_more:
            has_more = await self._run(rewriter.release_some)
        if self._ledger_order.last_ledger:
            await self._run(self._ledger_order.size_files)
            for keys in self._ledger_order.deleted_ranges(ledger_ids):
                await self._run(self._compact_ledger_order, keys)

    def _compact_ledger_order(self, keys: KeyRange) -> None:
        if not self._database.is_ledger_order_stuck:
            self._ledger_order.compact(keys)
            self._writer.check()

    async def would_rewrite(self, goal: RewriteGoal) -> bool:
        rewriter = self._rewriter
        return self._is_oldest_due(goal) or (rewriter is not None and bool(await self._run(rewriter.plan, goal)))

    def _is_oldest_due(self, goal: RewriteGoal) -> bool:
        garbage_bytes = self._ledger_order.garbage_bytes()
        allowed_bytes = goal.garbage_share * (file_bytes(self._ledger_order.family) - garbage_bytes)
        return (garbage_bytes > allowed_bytes or bool(self._oldest_tables)) and not self._database.is_ledger_order_stuck

    async def rewrite(self, goal: RewriteGoal) -> bool:
        if await self._rewrite_extents(goal):
            return True
        garbage_bytes = self._ledger_order.garbage_bytes()
        if not self._is_oldest_due(goal):
            return False
        return await self._rewrite_oldest(goal) or self._ledger_order.garbage_bytes() < garbage_bytes

    async def _rewrite_extents(self, goal: RewriteGoal) -> bool:
        """Runs the first steps of a plan. Returns whether there were any."""
        if (rewriter := self._rewriter) is None:
            return False
        steps = await self._run(rewriter.plan, goal)
        deadline = time.monotonic() + PLAN_LIFETIME_S
        for step in steps:
            await self._paced(goal, self._rewrite_step, rewriter, step)
            if time.monotonic() > deadline:
                break
        return bool(steps)

    async def _rewrite_oldest(self, goal: RewriteGoal) -> bool:
        """Begins or continues a pass over `entries`. Returns whether the pass is unfinished.

        A pass rewrites as many of the oldest blob files as fit, by compacting one table at a time. It can take hours,
        so each call does only a part of it. Otherwise the garbage in generations could fill the disk meanwhile.
        """
        former, tables = self._ledger_order, self._oldest_tables
        if goal.room_bytes < OLDEST_ROOM_BYTES_MIN:
            return False
        async with self._oldest_lock:
            if not tables:
                tables += await self._run(former.table_ranges)
            await self._run(former.rewrite_oldest, min(OLDEST_SHARE, goal.room_bytes / file_bytes(former.family)))
            deadline = time.monotonic() + PLAN_LIFETIME_S
            try:
                while tables:
                    await self._paced(goal, self._compact_ledger_order, tables.popleft())
                    if time.monotonic() > deadline:
                        break
            finally:
                await self._run(former.rewrite_oldest, 0.0)
            return bool(tables)

    async def purge(self, goal: Callable[[], RewriteGoal], *, everything: bool) -> None:
        await self.reclaim(())
        await self._purge_logs()
        if everything:
            await self._purge_extents(goal)
        if not self._database.is_ledger_order_stuck:
            await self._purge_ledger_order(goal)
        if everything and self._database.has_postponed_rewrite:
            raise _no_room()
        if everything and (self.stuck_bytes() or self._database.is_ledger_order_stuck):
            raise StillOnDisk("a file with deleted entries cannot be rewritten: drain the bookie and erase its disk")

    async def _purge_extents(self, goal: Callable[[], RewriteGoal]) -> None:
        generations, rewriter = self._writer.generations, self._rewriter
        if generations is None or rewriter is None:
            return
        until_us = generations.index.newest_garbage_us
        while await self._run(rewriter.garbage_bytes, until_us):
            if not await self._rewrite_extents(goal()._replace(garbage_share=math.inf, deleted_until_us=until_us)):
                raise _no_room()

    async def _purge_ledger_order(self, goal: Callable[[], RewriteGoal]) -> None:
        """Pushes all tombstones to the last level, and rewrites the blob files until none has garbage.

        Concurrent deletions add garbage, so it also suffices that all blob files from before the call are gone.
        """
        former = self._ledger_order
        await self._run(self._with_urgent_flushes, flush, former.family)
        for keys in await self._run(lambda: former.table_ranges(above_last_level=True)):
            await self._paced(goal(), self._compact_ledger_order, keys)
            await self._rewrite_extents(goal())
        before = await self._run(former.blob_files)
        for _ in range(PURGE_PASSES_MAX):
            if not former.garbage_bytes() or before.isdisjoint(await self._run(former.blob_files)):
                return
            while await self._rewrite_oldest(goal()):
                await self._rewrite_extents(goal())
        raise _no_room()

    async def _purge_logs(self) -> None:
        """Empties every log file that exists now. RocksDB keeps old logs for reuse, and overwrites them only partly."""
        inodes = await self._run(self._locked, log_inodes, self._wal_dir)
        for _ in range(LOG_ROUNDS_MAX):
            await self._run(self._writer.commit_change)  # RocksDB starts a new log only if the current one has a group.
            await self._run(self._with_urgent_flushes, self._writer.flush_all)
            inodes = await self._run(self._locked, self._empty_unused_logs, inodes)
            if not inodes:
                return
        raise StillOnDisk("a write-ahead log with deleted entries is still in use: try again")

    def _empty_unused_logs(self, inodes: set[int]) -> set[int]:
        first_used = self._database.db.property_int_value("rocksdb.min-log-number-to-keep")
        return empty_unused_logs(self._wal_dir, first_used, inodes)

    def _locked(self, function: Callable[..., T], *arguments: object) -> T:
        """Runs a function while no group is written, and so no log is started."""
        with self._writer.lock:
            return function(*arguments)

    def _with_urgent_flushes(self, function: Callable[..., object], *arguments: object) -> None:
        """Runs a function that waits for flushes, which might never finish with idle priority."""
        self._flushes.set_urgent(True)
        try:
            function(*arguments)
        finally:
            self._flushes.set_urgent(False)

    async def _paced(self, goal: RewriteGoal, function: Callable[..., Any], *arguments: object) -> None:
        started = time.monotonic()
        await self._run(function, *arguments)
        await asyncio.sleep((time.monotonic() - started) * goal.pause_factor)

    async def _run(self, function: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)


def _no_room() -> StillOnDisk:
    return StillOnDisk("the disk has too little free space to rewrite the files with deleted entries: free some space")
