"""The ways in which a log ends, and the changes that its last transaction makes.

- `close`: ServedShards calls it when the broker stops and no other broker accepts a hand-off. It leaves closed ledgers
  and no owner, and costs one transaction.
- `close_idle`: ServedShards calls it when no client has used the shard for a while. It leaves closed ledgers and the
  same owner, and costs one transaction.
- `hand_off`: HandOffTask calls it when the shard moves to another broker. It leaves closed ledgers and an empty ledger
  for the new owner. It costs one transaction, during which producers wait.
- `seal`: ReshardTask calls it when a split or merge replaces the shard. Only appends end: the data ledgers are closed,
  and consumers continue. The change is part of the split's or merge's transaction.
- `retire`: Retirement calls it when a sealed shard has no messages left. It leaves nothing. The change is part of the
  transaction that removes the shard from its topic.
- `recover_and_close`: Takeovers calls it when the shard of a dead broker was claimed and no client needs it yet. It
  leaves closed ledgers and the same owner, and costs a recovery of each open ledger.
- `delete`: ServedShards calls it when the topic is deleted. It leaves nothing, and costs one transaction for every 16
  segments.
- `abandon`: ServedShards calls it when one of the other methods failed or took too long, or when another broker has
  fenced the log's ledgers. It leaves open ledgers that hold everything that was confirmed, and the next owner has to
  recover them.
- `release`: The log calls it when another broker has claimed the shard or a component of the log has failed. The result
  and the cost are the same as for `abandon`, but the broker is also notified.

`close`, `close_idle` and `hand_off` store everything that was accepted before they return, so there is nothing to
recover when the log is next opened. No broker appends to a shard whose record says SEALED, because its end is final.

Pure: this module does no I/O.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from magnetar.managed_log.errors import Released
from magnetar.managed_log.segments.chain import Pages, SegmentEnd, link_segment
from magnetar.metadata.model.records import LedgerRecord, Owner, Segment, ShardRecord, ShardState
from magnetar.metadata.txns.shards import ShardChange

CLOSED = Released(None, "the log was closed")


@dataclass(frozen=True, slots=True)
class ClosedSegment:
    """The last segment, once its ledger takes no more entries. `ledger` is the uncommitted CLOSED record."""

    end: SegmentEnd
    ledger: LedgerRecord


@dataclass(frozen=True, slots=True)
class FinishedCursors:
    """The durable cursor and producer state of a log that is being closed.

    Attributes:
        state: The encoded entries that hold the complete state.
        inline: The same state, if it is small enough for the shard record. The cursor ledger is then deleted.
        closed: The uncommitted CLOSED record of the cursor ledger. It is None if the state is inline or the ledger was
            not open.
    """

    state: tuple[bytes, ...]
    inline: bytes = b""
    closed: LedgerRecord | None = None


def sealing_change(
    record: ShardRecord, ledgers: Mapping[int, LedgerRecord], segment: ClosedSegment | None
) -> ShardChange:
    """Returns the change that permanently ends the data ledgers, once all accepted appends are durable.

    Cursors are not affected. As in `closing_change`, the last segment is closed, or deleted if it has no messages. A
    ledger that was linked in advance is deleted.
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
    """Returns the last change of a log whose accepted appends and acknowledgements are all durable.

    1. A segment with messages is closed. If the segment has no messages, its ledger is deleted.
    2. Ledgers that were linked in advance are empty, so they are deleted. So is the unfinished ledger of a compaction.
    3. The cursor ledger is closed, or deleted if its state fits into the record.
    4. If a segment was open, `new_ledger` becomes the last segment. Otherwise the shard has no active producers and
       gets no new ledger. That saves thousands of ledgers when a stopping broker hands off its idle shards.

    Args:
        ledgers: The ledgers that the record links through `next_ledger`, `cursor_ledger` and `next_cursor`.
        segment: The segment that was being appended to, or None if no ledger was open.
        new_owner: The owner after the change. The current owner keeps the shard, None leaves the shard without an
            owner, and any other broker gets the shard in the next epoch.
        new_ledger: An empty ledger for the new owner, in the new owner's epoch.
    """
    put: list[LedgerRecord] = []
    unused = record.next_ledger, record.next_cursor, record.compaction.next_ledger
    delete = [ledgers[ledger_id] for ledger_id in unused if ledger_id]
    compaction = replace(record.compaction, next_ledger=0)
    closed = replace(record, next_ledger=0, next_cursor=0, owner=new_owner, compaction=compaction)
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
