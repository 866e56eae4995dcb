"""How full the disk is, and what the bookie accepts then. Pure except for the gauge.

    free space       messages   copies by repair   cursors, recovery   fences, deletions
    writable         yes        yes                yes                 yes
    read-only        no         yes                yes                 yes
    low              no         no                 yes                 yes
    full             no         no                 no                  yes

Below the limit for messages lies the reserve. Brokers need it to delete messages: they store acknowledgements, the end
of subscriptions and the table of producers before they unlink a segment, and a new owner recovers open ledgers first.
The store needs it, too: what it has in memory is still to be written, and it frees files by writing others.

Nothing that grows with the messages may use up the reserve. Cursors do not: each shard replaces its cursor ledger at a
few MiB, and while no message is accepted the acknowledgements end with the backlog. What a recovery writes back is what
was in flight. Copies by repair do grow, so they leave half of the reserve to the others. Interleaving that would fail
otherwise: the bookie turns read-only, repair fills the rest with a copy of 64 MiB, the operator deletes a subscription,
its end cannot be stored, and so no segment is ever deleted.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from magnetar.metadata.model.records import BookieState

FULL_AT = 0.99
"""Above this share, the remaining space is for flushes and deletions."""
READ_ONLY_UNITS = 4
LOW_UNITS = 2
WRITABLE_UNITS = 5
"""Limits of a small disk, in units of what the store may write between two measurements: four of them can be in its
memory, still to be written."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """`total_bytes`: what this process could use of the disk if it were empty."""

    free_bytes: int
    total_bytes: int

    @property
    def used_share(self) -> float:
        return 1.0 - self.free_bytes / self.total_bytes if self.total_bytes else 1.0


DiskGauge = Callable[[], DiskUsage]


def gauge_of(path: Path) -> DiskGauge:
    def measure() -> DiskUsage:
        status = os.statvfs(path)
        used_blocks = status.f_blocks - status.f_bfree
        return DiskUsage(status.f_bavail * status.f_frsize, (used_blocks + status.f_bavail) * status.f_frsize)

    return measure


class DiskState:
    """Read-only from `read_only_at` on, writable again below `writable_at`; between them the state does not change.

    unit_bytes   what the store may write between two measurements: with less free space, the disk is full
    """

    def __init__(self, read_only_at: float, writable_at: float, unit_bytes: int = 0) -> None:
        self.state = BookieState.WRITABLE
        self.low = False
        self.full = False
        self.usage = DiskUsage(0, 0)
        self._read_only_at = read_only_at
        self._writable_at = writable_at
        self._full_at = max(FULL_AT, read_only_at)
        self._low_at = (read_only_at + self._full_at) / 2
        self._unit_bytes = unit_bytes

    @property
    def left_bytes(self) -> int:
        """That can be used until the bookie accepts no more messages."""
        reserve = max((1.0 - self._read_only_at) * self.usage.total_bytes, READ_ONLY_UNITS * self._unit_bytes)
        return max(0, self.usage.free_bytes - int(reserve))

    def update(self, usage: DiskUsage) -> None:
        """Applies a measurement."""
        share, free, unit = usage.used_share, usage.free_bytes, self._unit_bytes
        self.full = share >= self._full_at or free < unit
        self.low = share >= self._low_at or free < LOW_UNITS * unit
        if share >= self._read_only_at or free < READ_ONLY_UNITS * unit:
            self.state = BookieState.READ_ONLY
        elif share < self._writable_at and free >= WRITABLE_UNITS * unit:
            self.state = BookieState.WRITABLE
        self.usage = usage
