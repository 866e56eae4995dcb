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
MOVE_MARGIN_SHARE = 0.01
MOVE_MARGIN_UNITS = 2
"""Drains and rebalances stop this far short of read-only, because their last entries are still in memory."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """A disk measurement. `total_bytes` is the space that this process could use if the disk were empty.

    `disk_id` is the same for all directories of one file system on one host, or "" if it is not known.
    """

    free_bytes: int
    total_bytes: int
    disk_id: str = ""

    @property
    def used_share(self) -> float:
        return 1.0 - self.free_bytes / self.total_bytes if self.total_bytes else 1.0


DiskGauge = Callable[[], DiskUsage]


def gauge_of(path: Path) -> DiskGauge:
    disk_id = _disk_id(path)

    def measure() -> DiskUsage:
        status = os.statvfs(path)
        used_blocks = status.f_blocks - status.f_bfree
        return DiskUsage(status.f_bavail * status.f_frsize, (used_blocks + status.f_bavail) * status.f_frsize, disk_id)

    return measure


def _disk_id(path: Path) -> str:
    """Identifies the file system. Hosts made from one image have the same file system ids, but not the same boot id."""
    try:
        status, device = os.statvfs(path), path.stat().st_dev
        host = _BOOT_ID.read_text().strip() if _BOOT_ID.exists() else os.uname().nodename
    except OSError:
        return ""
    # Project quotas make the directories of one file system behave like disks of their own, and change `f_blocks`.
    mount = next(folder for folder in (path.resolve(), *path.resolve().parents) if folder.is_mount())
    if status.f_fsid is None or os.statvfs(mount).f_blocks != status.f_blocks:
        return ""
    return f"{host}/{device:x}/{status.f_blocks:x}"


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
        self.usage = self.log_usage = DiskUsage(0, 0)
        self._read_only_at = read_only_at
        self._writable_at = writable_at
        self._full_at = max(FULL_AT, read_only_at)
        self._low_at = (read_only_at + self._full_at) / 2
        self._unit_bytes = unit_bytes

    @property
    def left_bytes(self) -> int:
        """The number of bytes that can still be used before the bookie stops accepting messages."""
        return max(0, self.usage.free_bytes - self._reserve_bytes)

    @property
    def is_log_disk_full(self) -> bool:
        """Whether the bookie is read-only although the data disk has space."""
        enough = WRITABLE_UNITS * self._unit_bytes
        has_space = self.usage.used_share < self._read_only_at and self.usage.free_bytes >= enough
        return self.state is BookieState.READ_ONLY and has_space and self.log_usage.free_bytes < enough

    @property
    def _reserve_bytes(self) -> int:
        return int(max((1.0 - self._read_only_at) * self.usage.total_bytes, READ_ONLY_UNITS * self._unit_bytes))

    @property
    def move_reserve_bytes(self) -> int:
        """The free space that drains and rebalances must leave, so that they never make the bookie read-only."""
        margin = max(MOVE_MARGIN_SHARE * self.usage.total_bytes, MOVE_MARGIN_UNITS * self._unit_bytes)
        return self._reserve_bytes + int(margin)

    @property
    def room_bytes(self) -> int:
        """The number of bytes that drains and rebalances may still use."""
        return 0 if self.state is BookieState.READ_ONLY else max(0, self.usage.free_bytes - self.move_reserve_bytes)

    def update(self, usage: DiskUsage, log_usage: DiskUsage | None = None, *, is_suspended: bool = False) -> None:
        """Applies a measurement of the data disk, and one of the write-ahead log's disk if the log has its own.

        While the store is suspended (see `full_disk/resuming.py`), the disk counts as full.
        """
        share, unit = usage.used_share, self._unit_bytes
        free = -1 if is_suspended else min(usage.free_bytes, (log_usage or usage).free_bytes)
        self.full = share >= self._full_at or free < unit
        self.low = share >= self._low_at or free < LOW_UNITS * unit
        if share >= self._read_only_at or free < READ_ONLY_UNITS * unit:
            self.state = BookieState.READ_ONLY
        elif share < self._writable_at and free >= WRITABLE_UNITS * unit:
            self.state = BookieState.WRITABLE
        self.usage, self.log_usage = usage, log_usage or usage
