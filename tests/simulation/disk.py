"""Simulates a bookie's disk with an in-memory entry store that outlives the bookie's process.

A commit takes time to become durable, and a crash during that time leaves an arbitrary part of its entries. The disk
can also be slow, fail an fsync, be full, or lose data that it had synced.
"""

import asyncio
import errno
import random
from dataclasses import replace
from pathlib import Path

from simulation.loop import SimulatedLoop

from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import EntryStore, GroupWrites
from testing.memory_entry_store import MemoryEntryStore

SYNC_S = 0.000_5
SYNC_JITTER_S = 0.003
STALL_CHANCE = 0.01
STALL_S = 0.3
LOOK_S = 0.5
"""How soon a running sync ends when a slow disk is repaired."""
SIZE_BYTES = 1 << 30


class SimulatedDisk:
    """One bookie's disk, through all its processes."""

    def __init__(self, loop: SimulatedLoop, seed: str) -> None:
        self.full = False
        self.used_share = 0.5
        self.ballast_bytes = 0
        """The part of the used space that the bookie reports as its own, besides its entries."""
        self.fails_sync = False
        self.slow = 1.0
        self.added_sync_s = 0.0
        self.bytes_per_s = 0
        """The bandwidth, or 0 for no limit. Like `added_sync_s`, it is not a fault that `mend` ends."""
        self.unreadable = 0.0
        """The share of reads that fail."""
        self.lost = False
        """The next process finds that durable groups are missing."""
        self._healed = False
        self._loop = loop
        self._rng = random.Random(seed)
        self._store: MemoryEntryStore | None = None

    async def open(self, directory: Path, memory_bytes: int) -> EntryStore:
        """What the process before has left, or an empty store."""
        if self._store is None:
            self._store = MemoryEntryStore(self._sync, is_damaged=self._is_damaged)
        else:
            self._store = self._store.crash(self._sync, lose_groups=self.lost, survives=self._torn)
            self.lost = False
        usage = self._store.usage
        self._store.usage = lambda: replace(usage(), log_bytes=self.ballast_bytes)
        return self._store

    @property
    def store(self) -> MemoryEntryStore | None:
        """As the present process, or the last one, sees it."""
        return self._store

    def mend(self) -> None:
        """Ends its faults, also for the operation that is running."""
        self._healed = True
        self.full = self.fails_sync = False
        self.slow, self.unreadable = 1.0, 0.0

    def replace(self) -> None:
        """Replaces it by an empty one."""
        self._store = None

    def usage(self) -> DiskUsage:
        return DiskUsage(0 if self.full else int(SIZE_BYTES * (1 - self.used_share)), SIZE_BYTES)

    async def _sync(self) -> None:
        roll = self._rng.random()
        delay_s = SYNC_S + roll * SYNC_JITTER_S
        if roll < STALL_CHANCE:
            delay_s += self._rng.random() * STALL_S
        await asyncio.sleep(delay_s + self.added_sync_s + self._transfer_s())
        left_s = delay_s * (self.slow - 1.0)
        while left_s > 0.0 and not self._healed:
            await asyncio.sleep(min(left_s, LOOK_S))
            left_s -= LOOK_S
        if self.fails_sync:
            self.fails_sync = False
            raise OSError(errno.EIO, "input/output error")

    def _transfer_s(self) -> float:
        writes = self._store._committing if self._store is not None and self.bytes_per_s else None
        return 0.0 if writes is None else sum(len(envelope) for _, _, envelope in writes.entries) / self.bytes_per_s

    def _is_damaged(self) -> bool:
        return self.unreadable > 0.0 and self._rng.random() < self.unreadable

    def _torn(self, writes: GroupWrites) -> GroupWrites | None:
        """What is on the disk of a group that was being written: all, nothing, or any part."""
        roll = self._rng.random()
        if roll < 0.4:
            return None
        if roll < 0.6:
            return writes
        keep = self._rng.random
        return GroupWrites(
            entries=[entry for entry in writes.entries if keep() < 0.5],
            marks={ledger_id: mark for ledger_id, mark in writes.marks.items() if keep() < 0.5},
            forgotten=[ledger_id for ledger_id in writes.forgotten if keep() < 0.5],
            deleted=[ledger_id for ledger_id in writes.deleted if keep() < 0.5],
            meta={key: value for key, value in writes.meta.items() if keep() < 0.5},
        )


class NoLock:
    """The lock of a directory that no other process can hold."""

    def __init__(self, directory: Path) -> None:
        """Nothing is locked: one process at a time runs on a simulated host."""

    def close(self) -> None:
        """Nothing is held."""
