"""Tracks how full the disk is, which determines what the bookie accepts. Pure except for the disk gauge.

    free space       messages   copies by repair   cursors, recovery   fences, deletions
    writable         yes        yes                yes                 yes
    read-only        no         yes                yes                 yes
    low              no         no                 yes                 yes
    full             no         no                 no                  yes

The space that remains when the bookie stops accepting messages is the reserve. Brokers need the reserve because even
deleting messages requires writes. Before a broker deletes a segment, it stores acknowledgements, subscription deletions
and its deduplication state. A shard's new owner also has to recover the open ledgers first. The store needs the reserve
too, because it still has to write out the data in its memory, and it frees files by writing new ones.

Nothing that grows with the message volume may use up the reserve. Cursors are safe for two reasons. Each shard replaces
its cursor ledger when it reaches a few MiB. And while no messages are accepted, acknowledgements stop once the backlog
is consumed. A recovery only writes back what was in flight. Copies made by repair do grow with the message volume, so
they must leave half of the reserve free. Without that rule, this could happen: the bookie becomes read-only, repair
fills the remaining space with a 64 MiB copy, the operator deletes a subscription, the deletion cannot be stored, and so
no segment is ever deleted.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from magnetar.metadata.model.records import BookieState

FULL_AT = 0.99
"""Above this used fraction, the remaining space is kept for flushes and deletions."""
READ_ONLY_UNITS = 4
LOW_UNITS = 2
WRITABLE_UNITS = 5
"""The free space thresholds for a small disk, in units of what the store may write between two measurements.

The store can hold up to four such units in memory that it has yet to write.
"""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """A disk measurement. `total_bytes` is the space that this process could use if the disk were empty."""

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
    """The state of the disk, with hysteresis.

    The disk becomes read-only when its used fraction reaches `read_only_at`, and writable again below `writable_at`.
    Between the two thresholds, the state does not change.

    Args:
        unit_bytes: The amount that the store may write between two measurements. With less free space than this, the
            disk is full.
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
        """The number of bytes that can still be used before the bookie stops accepting messages."""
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
