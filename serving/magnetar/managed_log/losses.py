"""What replaces lost entries of a shard's ledgers, so that readers pass them. Pure.

A data ledger: one entry of the kind LOST has the offsets of all lost messages of a run, the others are control entries.
Offsets have no gaps, so these follow from the entries around the run, or from the segment's bounds.

A cursor ledger: a delta without changes. It interrupts a snapshot that lost a part, so that this one does not count.
"""

from __future__ import annotations

from collections.abc import Sequence

from magnetar.managed_log.cursors.codec import NO_CHANGES
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, Segment
from magnetar.wire.entry import encode_control, encode_lost, peek_entry

UNKNOWN_OFFSET = -1
"""The first offset of a ledger that is linked ahead."""


def lost_offsets(segment: Segment | None, before: bytes | None, after: bytes | None) -> tuple[int, int]:
    """The messages between these payloads: their first offset, and one past the last.

    segment   of the ledger; its first offset may be UNKNOWN_OFFSET
    """
    end = start = 0
    if after is not None:
        end = start = peek_entry(after).first_offset
    if before is not None:
        start = peek_entry(before).end_offset
    elif segment is not None and segment.first_offset != UNKNOWN_OFFSET:
        start = segment.first_offset
    if after is None:
        end = start if segment is None or not segment.messages else segment.end_offset
    return start, max(start, end)


def substitutes(
    ledger: LedgerRecord, segment: Segment | None, count: int, before: bytes | None, after: bytes | None
) -> Sequence[bytes]:
    """The payloads of `count` entries that replace the lost ones between these; one if messages are lost, and no entry
    is known that had them."""
    if ledger.purpose is LedgerPurpose.CURSOR:
        # Changes after the last known one may be lost without a trace: cursors may be missing.
        return [NO_CHANGES] * max(count, 1)
    start, end = lost_offsets(segment, before, after)
    if count == 0 and start == end:
        return []
    neighbour = before or after
    time_us = peek_entry(neighbour).publish_time_us if neighbour else segment.first_time_us if segment else 0
    return [encode_lost(start, end, time_us), *([encode_control(end, time_us)] * (count - 1))]
