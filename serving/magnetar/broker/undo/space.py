"""Decides how much a restore may still write to each bookie.

A restore stops where repair does, which by default is at 90 % of a disk. The rest is left to new messages, and a bookie
gives up the source of a restore only beyond it. Deleted data does not count as free space, because the source is among
it. Bookies report their disks every few seconds, so the recent writes of restores are subtracted too.

Pure: this module does no I/O.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable

from magnetar.bookie.deleted.expiry import LEFT_SHARE_WANTED, SMALL_BUDGET_BYTES
from magnetar.ledger.placement.disks import file_systems
from magnetar.metadata.model.records import BookieRegistration, BookieState
from magnetar.repair.space import UNLIMITED, headroom_bytes, room_bytes

UNREPORTED_S = 6.0
"""How long a write may be missing from the free space that its bookie has registered."""
STORED_TIMES = 2
"""A new entry can be in a bookie's write-ahead log and in its files at once."""


class Room:
    """The account of the restores that one broker runs."""

    def __init__(self) -> None:
        self._writes = deque[tuple[float, str, int]]()
        self._unreported = Counter[str]()

    def spend(self, bookies: Iterable[str], size_bytes: int, now_s: float) -> None:
        for name in bookies:
            self._writes.append((now_s, name, size_bytes))
            self._unreported[name] += size_bytes

    def too_full(self, bookies: Collection[BookieRegistration], size_bytes: int, now_s: float) -> set[str]:
        """Returns the bookies that have no room for a write of this size."""
        while self._writes and self._writes[0][0] + UNREPORTED_S <= now_s:
            _, name, written_bytes = self._writes.popleft()
            self._unreported[name] -= written_bytes
        full = set[str]()
        for names, left_bytes in _rooms(bookies):
            if STORED_TIMES * sum(size_bytes + self._unreported[name] for name in names) > left_bytes:
                full.update(names)
        return full


def free_bytes(bookies: Collection[BookieRegistration]) -> int | None:
    """Returns the space that restores may use on all disks, or None if the size of a disk is unknown."""
    total = sum(left_bytes for _, left_bytes in _rooms(_writable(bookies)))
    return None if total >= UNLIMITED else total


def fits(bookies: Collection[BookieRegistration], size_bytes: int, replicas: int) -> bool:
    """Returns whether there is room for all replicas. A bookie stores at most one of them."""
    writable = _writable(bookies)
    usable = sum(min(left_bytes, len(names) * size_bytes) for names, left_bytes in _rooms(writable))
    return usable >= size_bytes * max(1, min(replicas, len(writable)))


def kept_bytes_max(bookies: Collection[BookieRegistration], disk_share: float, replicas: int) -> int:
    """Estimates the size above which bookies do not keep all of a deleted topic. 0 means that it is unknown."""
    by_name = {one.bookie_id: one for one in bookies}
    if not bookies or not all(one.disk_total_bytes for one in bookies):
        return 0
    kept_bytes = 0.0
    for names in file_systems(by_name):
        first, spare_bytes = by_name[names[0]], sum(by_name[name].disk_kept_bytes for name in names)
        share_bytes = disk_share * first.disk_total_bytes
        is_filling = (
            first.disk_free_bytes + spare_bytes - first.disk_reserve_bytes < LEFT_SHARE_WANTED * first.disk_total_bytes
        )
        kept_bytes += min(share_bytes, SMALL_BUDGET_BYTES) if is_filling else share_bytes
    return int(kept_bytes / min(replicas, len(bookies)))


def _writable(bookies: Iterable[BookieRegistration]) -> list[BookieRegistration]:
    return [one for one in bookies if one.state is BookieState.WRITABLE]


def _rooms(bookies: Collection[BookieRegistration]) -> list[tuple[list[str], int]]:
    """Returns the bookies on each file system, with its room."""
    by_name = {one.bookie_id: one for one in bookies}
    rooms = {name: room_bytes(one, headroom_bytes(one) + one.disk_kept_bytes) for name, one in by_name.items()}
    return [(names, min(rooms[name] for name in names)) for names in file_systems(by_name)]
