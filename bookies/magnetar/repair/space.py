"""The account of disk space, which drains, rebalances and rollbacks check before they copy data.

A bookie's *room* is what these operations may still copy to it: its measured free space, minus its reserve, minus the
copies that are pending. The measurement includes open segments, deleted data that still occupies space, and the files
of other programs. Ledgers that are kept only for undo count as free space.
Copies that are leaving add no room, because their space is freed only by a later garbage collection.

Operations check the registered measurements when they are accepted. Those can be out of date, so the target checks its
own measurement before and during each copy (see `replicator.py`). Repair leaves more than the reserve,
except that a copy which cannot wait (see `urgency.py`) may use a part of the reserve.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from magnetar.metadata.model.records import NEW_COPY, BookieRegistration, LedgerRecord

NO_SPACE = "the target has no disk space for the copy"
UNLIMITED = 1 << 62
RESERVE_SHARE_DEFAULT = 0.06
"""The reserve of a bookie whose version does not report one."""
HEADROOM_SHARE = 0.04
"""Repair leaves this fraction of a disk for new messages, besides the reserve. By default it then stops at 90 %."""
OTHER_SHARE_MIN = 0.01
"""Other files are ignored unless they fill this much more of a disk than on the disk that has the least of them.

Otherwise a growing log file would move all the data of a nearly empty cluster.
"""


@dataclass(frozen=True, slots=True)
class Disk:
    """A bookie's disk, or its equal part of a file system that several bookies share.

    Attributes:
        other_bytes: The size of other programs' files, beyond the fraction that they fill on every disk.
    """

    size_bytes: int
    other_bytes: int = 0


def room_bytes(bookie: BookieRegistration, pending_bytes: int = 0, free_share_min: float = 0.0) -> int:
    """Returns the bookie's room, optionally with a larger reserve. A disk of unknown size has unlimited room."""
    total = bookie.disk_total_bytes
    if total <= 0:
        return UNLIMITED
    reserve = max(bookie.disk_reserve_bytes or RESERVE_SHARE_DEFAULT * total, free_share_min * total)
    return max(0, bookie.available_bytes - int(reserve) - pending_bytes)


def headroom_bytes(bookie: BookieRegistration) -> int:
    return int(HEADROOM_SHARE * bookie.disk_total_bytes)


def copy_bytes(record: LedgerRecord, replica_slot: str) -> int:
    """Returns the size of the copy in a replica slot. For a vacant slot, that of the largest copy stands in."""
    if replica_slot == NEW_COPY:
        return record.length
    held = record.bytes_held()
    return held.get(replica_slot, max(held.values(), default=0))


def _needed_bytes(bookie: BookieRegistration) -> int:
    return (bookie.disk_stored_bytes or 0) - (bookie.disk_garbage_bytes or 0) - bookie.disk_kept_bytes


def shortage_without_one(bookies: Mapping[str, BookieRegistration]) -> tuple[int, str]:
    """Returns the most bytes for which repair would find no room after the loss of one bookie, and that bookie.

    The result is (0, "") if everything fits, or if all bookies share one disk.
    """
    groups = file_systems(bookies)
    rooms = [room_bytes(first := bookies[names[0]], headroom_bytes(first)) for names in groups]
    shortages = [
        (_needed_bytes(bookies[name]) - (sum(rooms) - room), name)
        for names, room in zip(groups, rooms, strict=True)
        for name in names
    ]
    return max(shortages) if len(groups) > 1 and max(shortages)[0] > 0 else (0, "")


def used_share(bookie: BookieRegistration, added_bytes: int = 0) -> float | None:
    """Returns the used fraction of the bookie's disk after `added_bytes` are added, or None if it is not known."""
    total = bookie.disk_total_bytes
    return max(0.0, 1 - (bookie.available_bytes - added_bytes) / total) if total > 0 else None


def file_systems(bookies: Mapping[str, BookieRegistration]) -> list[list[str]]:
    """Groups the bookies that share a file system. For older bookies, this is guessed from the host and the size."""
    groups: dict[object, list[str]] = {}
    for name, bookie in bookies.items():
        guess = bookie.address.rpartition(":")[0], bookie.disk_total_bytes
        groups.setdefault(guess if bookie.disk_stored_bytes is None else bookie.disk_id or name, []).append(name)
    return list(groups.values())


def disks(bookies: Mapping[str, BookieRegistration], held: Mapping[str, int]) -> dict[str, Disk]:
    """Returns the disk of each bookie. If the size of any disk is unknown, all disks count as equal.

    A bookie's own files never count as other files, even if their data is deleted. If they did, a bookie would look
    just as full after segments have moved away, and would give up more of them.

    Args:
        held: The size of each bookie's ledgers, which stands in for the size of an older bookie's files.
    """
    if any(bookie.disk_total_bytes <= 0 for bookie in bookies.values()):
        return dict.fromkeys(bookies, Disk(1))
    sizes, other_shares = {}, {}
    for names in file_systems(bookies):
        first = bookies[names[0]]
        own = sum(held.get(n, 0) if (stored := bookies[n].disk_stored_bytes) is None else stored for n in names)
        for name in names:
            sizes[name] = max(1, first.disk_total_bytes // len(names))
            other_shares[name] = used_share(first, first.disk_kept_bytes - own) or 0.0
    least = min(other_shares.values(), default=0.0)
    return {
        name: Disk(sizes[name], int((share - least) * sizes[name]) if share - least > OTHER_SHARE_MIN else 0)
        for name, share in other_shares.items()
    }
