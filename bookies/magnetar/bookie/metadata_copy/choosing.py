"""Chooses the copy from which a cluster is rebuilt, and finds the bookies that might have a newer one."""

from collections.abc import Collection, Mapping

from magnetar.v1.bookie_pb2 import CopyStatus


def newest(copies: Collection[CopyStatus]) -> CopyStatus:
    """Returns the newest of the usable copies of one cluster.

    Revisions start again after a restore, so the generation comes first. They are also reused by a store that has
    returned to a snapshot. A copy that followed such a store lacks the watermarks that other bookies had reached.
    """

    def rank(copy: CopyStatus) -> tuple[int, int, int, str]:
        known = _watermarks(copy)
        covered = sum(known.get(one.bookie_id, -1) >= _watermarks(one).get(one.bookie_id, 0) for one in copies)
        return copy.generation, covered, copy.header.revision, copy.bookie_id

    return max(copies, key=rank)


def missing_bookies(chosen: CopyStatus, usable: Collection[str], problems: Mapping[str, str]) -> dict[str, str]:
    """Returns the cluster's bookies without a usable copy, each with the reason."""
    names = sorted({bookie.bookie_id for bookie in chosen.bookies}.difference(usable))
    return {name: problems.get(name, "its address is unknown") for name in names}


def awaited_bookies(backup: CopyStatus, copies: Mapping[str, CopyStatus]) -> list[str]:
    """Returns the bookies that may have newer metadata than a backup file and the given copies.

    A newer copy knows which of the file's bookies have left, except for those that the operator says joined later,
    which have no watermark in the file.
    """
    chosen = newest([backup, *copies.values()])
    members = [*chosen.bookies, *(one for one in backup.bookies if not one.watermark)]
    return sorted({one.bookie_id for one in members}.difference(copies))


def closest_to(copies: Collection[CopyStatus], at_us: int) -> CopyStatus | None:
    """Returns the copy that can be read as of the latest time up to `at_us`, or None if no history is that long."""

    def readable_us(copy: CopyStatus) -> int:
        gaps = (gap.from_us for gap in copy.header.gaps if gap.from_us < at_us < gap.until_us)
        return next(gaps, min(at_us, copy.header.time_us))

    reaching = [copy for copy in copies if copy.header.history_from_us <= readable_us(copy)]
    return max(reaching, key=lambda copy: (readable_us(copy), copy.bookie_id), default=None)


def _watermarks(copy: CopyStatus) -> dict[str, int]:
    return {bookie.bookie_id: bookie.watermark for bookie in copy.bookies}
