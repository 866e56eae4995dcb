"""How a log ends, and what its last transaction changes. Pure.

    way                called by, when                           leaves                          costs
    close              ServedShards: the broker stops, and no    closed ledgers, no owner        one transaction
                       other accepts a hand-off
    close_idle         ServedShards: no client has used the      closed ledgers, the same owner  one transaction
                       shard for a while
    hand_off           HandOffTask: the shard moves to another   closed ledgers, and an empty    one transaction;
                       broker                                    one of the new owner            producers wait
    seal               ReshardTask: other shards get its slots.   closed data ledgers; consumers  a part of one
                       Only its appends end                      go on                           transaction
    retire             Retirement: nothing is left in a sealed   nothing                         a part of one
                       shard                                                                     transaction
    recover_and_close  Takeovers: a dead broker's shard was      closed ledgers, the same owner  a recovery of each open
                       claimed, and no client needs it yet                                       ledger
    delete             ServedShards: the topic is deleted        nothing                         a transaction for each
                                                                                                 16 segments
    abandon            ServedShards: another way failed or took  open ledgers with all that was  a recovery by the next
                       too long, or bookies were fenced          confirmed                       owner
    release            the log: another broker claimed the       the same; the broker is         the same
                       shard, or a part of the log failed        notified

The first three store everything that was accepted before they return, so the next opening has nothing to recover.
No broker appends to a shard whose record says SEALED: its end is final.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from magnetar.managed_log.errors import Released
from magnetar.managed_log.segments.chain import Pages, SegmentEnd, link_segment
from magnetar.metadata.model.records import LedgerRecord, Owner, Segment, ShardRecord, ShardState
from magnetar.metadata.txns.shards import ShardChange

CLOSED = Released(None, "the log was closed")


@dataclass(frozen=True, slots=True)
class ClosedSegment:
    """The last segment, when its ledger gets no more entries. `ledger`: its CLOSED record, not committed yet."""

    end: SegmentEnd
    ledger: LedgerRecord


@dataclass(frozen=True, slots=True)
class FinishedCursors:
    """The cursors and producers of a log that is being closed, made durable.

    state    entries that hold all of it
    inline   the same, if it is small enough for the shard record: the cursor ledger is deleted then
    closed   else the CLOSED record of the cursor ledger, not committed yet; None if it was not open
    """

    state: tuple[bytes, ...]
    inline: bytes = b""
    closed: LedgerRecord | None = None


def sealing_change(
    record: ShardRecord, ledgers: Mapping[int, LedgerRecord], segment: ClosedSegment | None
) -> ShardChange:
    """Ends the data ledgers for good, once all accepted appends are durable. Cursors stay as they are.

    As in `closing_change`, the last segment is closed, or deleted without messages, as is the ledger linked ahead.
    """
    put: tuple[LedgerRecord, ...] = ()
    delete = tuple(ledgers[ledger_id] for ledger_id in (record.next_ledger,) if ledger_id)
    sealed = replace(record, state=ShardState.SEALED, next_ledger=0)
    if segment is not None:
        sealed = segment.end.close(sealed)
        if segment.end.has_messages(record):
            put = (segment.ledger,)
        else:
            delete = (*delete, segment.ledger)
    return ShardChange(sealed, put_ledgers=put, delete_ledgers=delete)


def closing_change(
    record: ShardRecord,
    ledgers: Mapping[int, LedgerRecord],
    segment: ClosedSegment | None,
    cursors: FinishedCursors,
    new_owner: Owner | None,
    new_ledger: LedgerRecord | None = None,
) -> ShardChange:
    """The last change of a log whose accepted appends and acknowledgements are all durable.

    ledgers      those that the record links beside its segments: by `next_ledger`, `cursor_ledger` and `next_cursor`
    segment      the one that was appended to; None if no ledger was open
    new_owner    the record's owner: it keeps the shard. None: no broker owns it. Another one: it has the next epoch
    new_ledger   an empty one of the new owner, in its epoch

    1. A segment with messages is closed. Without messages its ledger is deleted.
    2. Ledgers that were linked ahead are empty: they are deleted.
    3. The cursor ledger is closed, or deleted if its state fits into the record.
    4. `new_ledger` becomes the last segment, but only behind a segment that was open: no ledger is created for a
       shard without producers. Thousands of them are handed off at once when a broker stops.
    """
    put: list[LedgerRecord] = []
    delete = [ledgers[ledger_id] for ledger_id in (record.next_ledger, record.next_cursor) if ledger_id]
    closed = replace(record, next_ledger=0, next_cursor=0, owner=new_owner)
    pages: Pages = ()
    if new_owner not in (None, record.owner):
        closed = replace(closed, epoch=record.epoch + 1)
    if segment is not None:
        closed = segment.end.close(closed)
        if not segment.end.has_messages(record):
            delete.append(segment.ledger)
        else:
            put.append(segment.ledger)
            if new_ledger is not None and new_ledger.epoch == closed.epoch:
                put.append(new_ledger)
                closed, pages = link_segment(closed, Segment(new_ledger.ledger_id, segment.end.end_offset))
    if cursors.inline:
        delete += [ledgers[ledger_id] for ledger_id in (record.cursor_ledger,) if ledger_id]
        closed = replace(closed, cursor_ledger=0, inline_cursors=cursors.inline)
    elif cursors.closed is not None:
        put.append(cursors.closed)
    return ShardChange(closed, put_ledgers=tuple(put), delete_ledgers=tuple(delete), put_pages=pages)
