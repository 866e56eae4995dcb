"""Rebuilds a shard's cursors as of an earlier time, and finds what happened in the shard afterwards.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from enum import Enum, auto

from pyroaring import BitMap64

from magnetar.managed_log.cursors.codec import encode_part, replay_entry, time_of
from magnetar.managed_log.cursors.cursor import (
    Cursor,
    CursorAcked,
    CursorChange,
    CursorPiece,
    CursorReplay,
    CursorTable,
    SnapshotPart,
)
from magnetar.managed_log.cursors.transactions import TransactionSettled
from magnetar.metadata.model.records import Anchor, LayoutShard, ShardRecord, SubscriptionRecord
from magnetar.shard.subscriptions.lineage import is_born_later
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION


class Outcome(Enum):
    """What became of a message that a transaction published."""

    COMMITTED = auto()
    ABORTED = auto()
    UNSETTLED = auto()
    UNKNOWN = auto()


class ReplayUntil:
    """Replays a cursor ledger up to a time."""

    def __init__(self, at_us: int) -> None:
        self.replay = CursorReplay()
        self._at_us = at_us

    def add(self, payload: bytes | memoryview) -> bool:
        """Applies the next entry, or returns False if it was written later. Raises DamagedCursorEntry.

        The first snapshot is always applied. It was stored before the shard's record named the ledger, so a later time
        can only come from a broker's clock that was ahead.
        """
        time_us, is_snapshot = time_of(payload)
        if time_us > self._at_us and not (is_snapshot and not self.replay.snapshot_id):
            return False
        replay_entry(payload, self.replay)
        return True


class LaterChanges(CursorReplay):
    """Replays all cursor states since the restored time, and remembers what snapshots forget after a trim.

    Attributes:
        is_complete: Whether every state could be read. The caller clears it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_complete = True
        self._aborted = BitMap64()
        self._committed = BitMap64()
        self._outgoing = BitMap64()

    def changed(self, changes: Sequence[CursorChange]) -> None:
        super().changed(changes)
        self.is_complete = self.is_complete and not self.has_gaps
        for change in changes:
            if isinstance(change, TransactionSettled) and change.offsets:
                offsets = self._committed if change.committed else self._aborted
                offsets |= BitMap64.deserialize(change.offsets)
            elif isinstance(change, CursorAcked) and change.outgoing is not None:
                self._outgoing.update(change.outgoing.offsets)

    def snapshot_part(self, part: SnapshotPart) -> None:
        before = self.table
        super().snapshot_part(part)
        if self.table is not before:
            self._aborted |= self.table.transactions.aborted
            for cursor in self.table.cursors.values():
                self._outgoing.update(cursor.outgoing.offsets)

    def outcome(self, offset: int) -> Outcome:
        if offset in self._aborted:
            return Outcome.ABORTED
        if offset in self._committed:
            return Outcome.COMMITTED
        if not self.is_complete:
            return Outcome.UNKNOWN
        return Outcome.UNSETTLED if self.table.transactions.is_unsettled(offset) else Outcome.COMMITTED

    def published(self) -> BitMap64:
        """Returns the scheduled messages that the schedule has published, as opposed to those that were cancelled."""
        cursor = self.table.cursors.get(SCHEDULE_SUBSCRIPTION)
        return BitMap64(offset for offset in self._outgoing if cursor is not None and cursor.is_acked(offset))


def restored_cursors(
    old: CursorTable | None,
    then: ShardRecord,
    shard: LayoutShard,
    subscriptions: Iterable[tuple[SubscriptionRecord, SubscriptionRecord]],
    start_offset: int,
    published: BitMap64 | None = None,
) -> CursorTable:
    """Returns the cursors of a restored shard. Acknowledgements in unsettled transactions are dropped.

    Args:
        old: The cursors at the restored time. If they are lost, all subscriptions start at the first message.
        subscriptions: The old and the new record of each subscription.
        published: For a schedule, the messages that it has published since. The restored topic has them already.
    """
    table = CursorTable()
    for before, after in subscriptions:
        if shard.shard_id in before.excluded_shards:
            continue
        cursor = None if old is None else old.cursors.get(before.name)
        if cursor is not None and cursor.subscription_id == before.subscription_id and cursor.seeks >= before.seeks:
            for piece in _pieces(cursor, after, is_schedule=published is not None):
                table.unite(piece)
        elif old is None or is_born_later(shard, before) or published is not None:
            table.create(after.name, after.subscription_id, after.type, start_offset, after.seeks)
        elif before.start is Anchor.LATEST:
            # The shard had not applied the record yet. Its owner would now start after the messages received since.
            floor = then.segments[-1].end_offset if then.segments else then.start_offset
            table.create(after.name, after.subscription_id, after.type, floor, after.seeks)
        else:
            continue  # The shard's owner finds the start position.
        table.ack(after.name, start_offset, [(offset, offset + 1) for offset in published or ()])
    return table


def _pieces(cursor: Cursor, record: SubscriptionRecord, *, is_schedule: bool) -> Iterable[CursorPiece]:
    """A schedule keeps no delays, so that its scheduler reads the due time of each waiting message again."""
    for piece in cursor.pieces(with_returned=not is_schedule):
        yield replace(piece, subscription_id=record.subscription_id, outgoing=None, holds=())


def encoded_state(table: CursorTable, end_offset: int) -> list[bytes]:
    """Returns a snapshot without producers. It covers the whole log, so that no owner replays the old producers."""
    return [encode_part(part) for part in table.snapshot(1, [], end_offset)]
