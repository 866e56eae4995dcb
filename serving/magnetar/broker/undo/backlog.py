"""Finds the messages that one subscription has lost in a shard since an earlier time.

The subscription's backlog is what it had not acknowledged at that time, and everything that was published since. If the
topic has a subscription with that name now, these parts of the backlog are not lost, and a copy would repeat them:

1. The messages that still wait in that subscription.
2. If its cursor was created or moved since that time, the messages from the cursor's last starting point on.
3. If it was moved several times, the messages that it acknowledged between two seeks.
4. The messages that a consumer held when they were skipped, and has acknowledged since.

A skip looks like a consumer's acknowledgement, so the messages that were consumed after a skip count as lost, unless
the request says what was skipped (see `scope.py`).

Pure: this module does no I/O.
"""

from collections.abc import Iterator
from dataclasses import replace

from pyroaring import BitMap64

from magnetar.broker.undo.cursors import LaterChanges
from magnetar.broker.undo.restore import ShardPast
from magnetar.managed_log.cursors.cursor import Cursor, CursorPiece, CursorTable, SnapshotPart
from magnetar.metadata.model.records import SubscriptionRecord

RESTORED_MARK = b"restored at "
"""Begins the mark of a subscription that a restore has created again."""
REDELIVERY_BYTES_MAX = 2 << 20
"""Larger delivery counts and delays do not fit into one request, and are not restored in place."""


def offsets_between(first: int, end: int) -> BitMap64:
    offsets = BitMap64()
    offsets.add_range(first, max(first, end))
    return offsets


def waiting(cursor: Cursor, end: int) -> BitMap64:
    return offsets_between(cursor.floor, end) - cursor.acked


def compacted_below(past: ShardPast) -> int:
    """Returns the offset below which compaction may have removed messages since the restored time."""
    state = past.last.compaction
    return state.rewritten_to if state.rewrites != past.then.compaction.rewrites else 0


def is_retained(then: Cursor, past: ShardPast, end: int) -> bool:
    """Returns whether the shard still has the whole backlog."""
    return not then.backlog(min(end, max(past.last.log_start, compacted_below(past))))


def has_restarted(then: Cursor, now: Cursor | None) -> bool:
    """Returns whether the cursor was created or moved since the restored time."""
    version = then.subscription_id, then.seeks, then.positions
    return now is not None and (now.subscription_id, now.seeks, now.positions) != version


def lost_offsets(
    then: Cursor, past: ShardPast, end: int, now: SubscriptionRecord, later: LaterChanges, *, has_dropped: bool
) -> BitMap64:
    """Applies the rules. Only the first holds if a filter `has_dropped` messages since the restored time."""
    lost, cursor = waiting(then, end), later.table.cursors.get(now.name)
    if not later.is_complete or cursor is None or cursor.subscription_id != now.subscription_id:
        return lost
    if cursor.seeks < now.seeks:
        return lost  # The shard has yet to apply a seek, which may skip the waiting messages.
    delivered = waiting(cursor, end)
    if has_restarted(then, cursor) and not has_dropped:
        delivered |= offsets_between(later.starting_point(now.name), end)
        for start, ended in later.stretches_after(then):
            delivered |= offsets_between(start, ended.floor) | ended.acked
    delivered.remove_range(0, compacted_below(past))
    return lost - delivered - later.handled[now.name]


def cursor_for(then: Cursor, wanted: BitMap64, end: int) -> CursorTable:
    """Returns the cursors of a copy that ends at `end`, in which exactly the wanted offsets wait."""
    floor = wanted.min() if wanted else end
    empty = CursorPiece(then.name, then.subscription_id, then.type, floor, seeks=then.seeks)
    # A cursor drops the delays of acknowledged messages, which removes those beyond the end of the copy too.
    wide, table = CursorTable(), CursorTable()
    others = offsets_between(floor, then.returned.last_offset + 1) - wanted
    wide.unite(replace(empty, acked=others.serialize(), returned=tuple(then.returned.changes())))
    acked = offsets_between(floor, end) - wanted
    table.unite(replace(empty, acked=acked.serialize(), returned=tuple(wide.cursor(then.name).returned.changes())))
    return table


def has_many_redeliveries(cursor: Cursor) -> bool:
    return sum(change.size_bytes for change in cursor.returned.changes()) > REDELIVERY_BYTES_MAX


def snapshots_for(then: Cursor, now: SubscriptionRecord) -> Iterator[SnapshotPart]:
    """Yields the former cursor in small snapshots. Delivery counts add up, so all of them are in the first one."""
    returned = () if has_many_redeliveries(then) else tuple(then.returned.changes())
    for piece in then.pieces(with_returned=False):
        own = replace(piece, subscription_id=now.subscription_id, seeks=now.seeks, returned=returned)
        yield SnapshotPart(1, 0, 1, (own,))
        returned = ()


def acked_ranges(cursor: Cursor) -> Iterator[tuple[int, int]]:
    """Yields the half-open ranges of acknowledged offsets above the floor."""
    end = cursor.floor
    while (first := next(cursor.acked.iter_equal_or_larger(end), None)) is not None:
        end = cursor.next_unacked(first)
        yield first, end
