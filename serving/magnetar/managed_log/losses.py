"""Builds substitutes for lost entries of a shard's ledgers, so that readers can skip the loss.

A ledger must have no gaps. When an operator accepts that entries are permanently lost, placeholder entries called
substitutes are stored in their place.

In a data ledger, each run of lost entries is replaced by one entry of the kind LOST, which covers the offsets of all
messages in the run, and by control entries, which hold no messages. Offsets have no gaps, so the lost offsets can be
derived from the entries around the run or from the bounds of the segment.

In a cursor ledger, the substitute is a delta without changes. If the lost entry was a part of a snapshot, the replay
finds this delta in place of that part, and ignores the incomplete snapshot.

Pure: this module does no I/O.
"""

from collections.abc import Sequence

from magnetar.managed_log.cursors.codec import NO_CHANGES
from magnetar.metadata.model.records import LedgerPurpose, LedgerRecord, Segment
from magnetar.wire.entry import encode_control, encode_lost, peek_entry

UNKNOWN_OFFSET = -1
"""The first offset of a ledger that was created in advance as the next segment, whose first offset is not recorded."""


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
        start = segment.first_offset - segment.trimmed
    if after is None:
        end = start if segment is None or not segment.messages else segment.end_offset
    return start, max(start, end)


def substitutes(
    ledger: LedgerRecord, segment: Segment | None, count: int, before: bytes | None, after: bytes | None
) -> Sequence[bytes]:
    """Returns the payloads of `count` entries that replace the lost entries between `before` and `after`.

    If `count` is 0 although messages were lost, returns one payload that covers their offsets.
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
