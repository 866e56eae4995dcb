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

from collections.abc import Mapping

from magnetar.ledger.placement.disks import file_systems, needed_bytes
from magnetar.metadata.model.records import NEW_COPY, BookieRegistration, LedgerRecord

NO_SPACE = "the target has no disk space for the copy"
UNLIMITED = 1 << 62
RESERVE_SHARE_DEFAULT = 0.06
"""The reserve of a bookie whose version does not report one."""
HEADROOM_SHARE = 0.04
"""Repair leaves this fraction of a disk for new messages, besides the reserve. By default it then stops at 90 %."""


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


def shortage_without_one(bookies: Mapping[str, BookieRegistration]) -> tuple[int, str]:
    """Returns the most bytes for which repair would find no room after the loss of one bookie, and that bookie.

    The result is (0, "") if everything fits, or if all bookies share one disk.
    """
    groups = file_systems(bookies)
    rooms = [room_bytes(first := bookies[names[0]], headroom_bytes(first)) for names in groups]
    shortages = [
        (needed_bytes(bookies[name]) - (sum(rooms) - room), name)
        for names, room in zip(groups, rooms, strict=True)
        for name in names
    ]
    return max(shortages) if len(groups) > 1 and max(shortages)[0] > 0 else (0, "")
