"""Builds substitutes for lost entries of a shard's ledgers, so that readers can skip the loss.

A ledger must have no gaps. When an operator accepts that entries are permanently lost, placeholder entries called
substitutes are stored in their place.

In a data ledger, one entry of the kind LOST covers the offsets of all messages in a run of lost entries, and the other
substitutes are control entries. Offsets have no gaps, so the lost offsets can be derived from the entries around the
run or from the bounds of the segment.

In a cursor ledger, the substitute is a delta without changes. It interrupts a snapshot that has lost a part, so that
the snapshot is ignored.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from magnetar.managed_log.cursors.codec import NO_CHANGES
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, Segment
from magnetar.wire.entry import encode_control, encode_lost, peek_entry

UNKNOWN_OFFSET = -1
"""Stands for the first offset of a ledger that was linked in advance."""


def lost_offsets(segment: Segment | None, before: bytes | None, after: bytes | None) -> tuple[int, int]:
    """Returns the half-open offset range of the messages between the payloads `before` and `after`.

    Args:
        segment: The ledger's segment. Its first offset may be UNKNOWN_OFFSET.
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
    """Returns the payloads of `count` entries that replace the lost entries between `before` and `after`.

    Returns one payload if messages were lost but no entry is known to have held them.
    """
    if ledger.purpose is LedgerPurpose.CURSOR:
        # Even if no entry is known to be lost, the ledger may have had further entries. At least one substitute is
        # written, which tells the next replay that cursors may be missing.
        return [NO_CHANGES] * max(count, 1)
    start, end = lost_offsets(segment, before, after)
    if count == 0 and start == end:
        return []
    neighbour = before or after
    time_us = peek_entry(neighbour).publish_time_us if neighbour else segment.first_time_us if segment else 0
    return [encode_lost(start, end, time_us), *([encode_control(end, time_us)] * (count - 1))]
