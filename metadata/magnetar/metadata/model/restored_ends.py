"""Tracks where a log ended after each restore of the metadata, because new messages reuse the offsets beyond that end.

An offset that is stored outside its shard, such as that of a Kafka group, can survive the messages below it. It is
therefore stored with the topic's `restore_skips`, which shows how many restores have happened since.

Pure: this module does no I/O.
"""

from __future__ import annotations

from magnetar.metadata.model.records import RestoredEnd

RESTORED_ENDS_MAX = 16

RestoredEnds = tuple[RestoredEnd, ...]


def with_restore(ends: RestoredEnds, skips: int) -> RestoredEnds:
    """Adds a restore. At the limit, the two oldest are merged, which can repeat messages but skips none."""
    if len(ends) >= RESTORED_ENDS_MAX:
        known = [end.offset for end in ends[:2] if end.offset is not None]
        ends = RestoredEnd(ends[0].skips + ends[1].skips, min(known, default=None)), *ends[2:]
    return *ends, RestoredEnd(skips, None)


def with_recovery(ends: RestoredEnds, end_offset: int) -> RestoredEnds:
    """Fills in the end for the restores since the last recovery of the log."""
    return tuple(RestoredEnd(end.skips, end_offset) if end.offset is None else end for end in ends)


def surviving_offset(ends: RestoredEnds, offset: int, skips_since: int) -> int | None:
    """Lowers an offset to the ends of the restores since it was stored. Returns None if one of them is unknown."""
    for end in reversed(ends):
        if skips_since <= 0:
            break
        if end.offset is None:
            return None
        offset, skips_since = min(offset, end.offset), skips_since - end.skips
    return offset
