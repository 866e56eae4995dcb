"""How large and how full the disks of the bookies are, according to their registrations.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from magnetar.metadata.model.records import BookieRegistration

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


def needed_bytes(bookie: BookieRegistration) -> int:
    """Returns the size of the bookie's files without the deleted ledgers."""
    return (bookie.disk_stored_bytes or 0) - (bookie.disk_garbage_bytes or 0) - bookie.disk_kept_bytes


def used_share(bookie: BookieRegistration, added_bytes: int = 0) -> float | None:
    """Returns the used fraction of the bookie's disk after `added_bytes` are added, or None if it is not known."""
    total = bookie.disk_total_bytes
    return max(0.0, 1 - (bookie.available_bytes - added_bytes) / total) if total > 0 else None


def file_systems(bookies: Mapping[str, BookieRegistration]) -> list[list[str]]:
    """Groups the bookies that share a file system."""
    groups: dict[str, list[str]] = {}
    for name, bookie in bookies.items():
        groups.setdefault(bookie.disk_id or name, []).append(name)
    return list(groups.values())


def disks_of(bookies: Mapping[str, BookieRegistration], held: Mapping[str, int]) -> dict[str, Disk]:
    """Returns the disk of each bookie. If the size of any disk is unknown, all disks count as equal.

    A bookie's own files never count as other files, even if their data is deleted. If they did, a bookie would look
    just as full after segments have moved away, and would give up more of them.

    Args:
        held: The size of each bookie's ledgers, which stands in for the size of its files if it reports none.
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
