"""Rebuilds a shard's cursors as of an earlier time, and finds what happened in the shard afterwards.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

from pyroaring import BitMap64

from magnetar.managed_log.cursors.codec import encode_part, replay_entry, time_of
from magnetar.managed_log.cursors.cursor import (
    Cursor,
    CursorAcked,
    CursorChange,
    CursorCreated,
    CursorPiece,
    CursorReplay,
    CursorSeeked,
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


class Stretch(NamedTuple):
    """What a cursor did until a seek: the offset at which it began, and its last state."""

    start: int
    cursor: Cursor


class LaterChanges(CursorReplay):
    """Replays all cursor states since the restored time, and remembers what snapshots forget after a trim.

    Attributes:
        is_complete: Whether every state could be read. The caller clears it.
        handled: The skipped messages that the consumers of each subscription have acknowledged afterwards.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_complete = True
        self.handled: defaultdict[str, BitMap64] = defaultdict(BitMap64)
        self._aborted = BitMap64()
        self._committed = BitMap64()
        self._outgoing = BitMap64()
        self._starts: dict[str, tuple[tuple[int, int], int]] = {}
        """The id and the number of moves of each cursor, and its first known floor since one of them changed."""
        self._last: dict[tuple[str, int], Cursor] = {}
        """Each cursor by its name and id. The replay keeps it current until its subscription is deleted."""
        self._stretches: dict[tuple[str, int], dict[int, Stretch]] = {}
        """For each cursor, the stretches that a seek has ended, by the number of moves before them."""

    def changed(self, changes: Sequence[CursorChange]) -> None:
        if not changes:
            super().changed(changes)
        self.is_complete = self.is_complete and not self.has_gaps
        for change in changes:
            if isinstance(change, CursorSeeked) and change.subscription in self.table.cursors:
                self._note_end(self.table.cursors[change.subscription])
            super().changed([change])
            if isinstance(change, TransactionSettled) and change.offsets:
                offsets = self._committed if change.committed else self._aborted
                offsets |= BitMap64.deserialize(change.offsets)
            elif isinstance(change, CursorAcked) and change.outgoing is not None:
                self._outgoing.update(change.outgoing.offsets)
            elif isinstance(change, CursorAcked):
                for first, end in change.handled:
                    self.handled[change.subscription].add_range(first, end)
            elif isinstance(change, CursorCreated | CursorSeeked) and change.subscription in self.table.cursors:
                self._note_start(self.table.cursors[change.subscription])

    def snapshot_part(self, part: SnapshotPart) -> None:
        before = self.table
        super().snapshot_part(part)
        if self.table is not before:
            self._aborted |= self.table.transactions.aborted
            for cursor in self.table.cursors.values():
                self._outgoing.update(cursor.outgoing.offsets)
                last = self._last.get((cursor.name, cursor.subscription_id))
                if last is not None and last.positions != cursor.positions:
                    self._note_end(last)
                self._note_start(cursor)

    def _note_end(self, cursor: Cursor) -> None:
        copy = CursorTable()
        for piece in cursor.pieces():
            copy.unite(piece)
        stretch = Stretch(self._starts.get(cursor.name, (None, cursor.floor))[1], copy.cursor(cursor.name))
        self._stretches.setdefault((cursor.name, cursor.subscription_id), {}).setdefault(cursor.positions, stretch)

    def stretches_after(self, then: Cursor) -> list[Stretch]:
        """Returns the stretches between the seeks that have followed this state of a cursor."""
        found = self._stretches.get((then.name, then.subscription_id), {})
        return [stretch for positions, stretch in found.items() if positions > then.positions]

    def _note_start(self, cursor: Cursor) -> None:
        self._last[cursor.name, cursor.subscription_id] = cursor
        version = cursor.subscription_id, cursor.positions
        if cursor.name not in self._starts or self._starts[cursor.name][0] != version:
            self._starts[cursor.name] = version, cursor.floor

    def starting_point(self, subscription: str) -> int:
        """Returns the offset at which a present cursor was created or last moved, or a later offset."""
        return self._starts[subscription][1]

    def with_last_positions(self, then: CursorTable, subscriptions: Iterable[SubscriptionRecord]) -> CursorTable:
        """Returns the cursors of the restored time, each in its last known state before a seek or a deletion."""
        table = CursorTable()
        table.cursors.update(then.cursors)
        table.finished_mark = then.finished_mark
        for record in subscriptions:
            key, cursor = (record.name, record.subscription_id), then.cursors.get(record.name)
            ended = self._stretches.get(key, {}).get(0 if cursor is None else cursor.positions)
            last = ended.cursor if ended and ended.cursor.seeks == record.seeks else self._last.get(key)
            if last is not None and last.seeks == record.seeks:
                table.cursors[record.name] = last
        return table

    def note_outcome(self, offset: int, *, is_committed: bool) -> None:
        """Adds an outcome that the shard has not stored, for the batch at this offset."""
        (self._committed if is_committed else self._aborted).add(offset)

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
    subscriptions: Iterable[SubscriptionRecord],
    start_offset: int,
    published: BitMap64 | None = None,
) -> CursorTable:
    """Returns the cursors of a restored shard. Acknowledgements in unsettled transactions are dropped.

    Args:
        old: The cursors at the restored time. If they are lost, all subscriptions start at the first message.
        published: For a schedule, the messages that it has published since. The restored topic has them already.
    """
    table = CursorTable()
    table.finished_mark = 0 if old is None else old.finished_mark
    for record in subscriptions:
        if shard.shard_id in record.excluded_shards:
            continue
        cursor = None if old is None else old.cursors.get(record.name)
        # United schedules share one record, and the subscription of a schedule is never replaced.
        is_own = cursor is not None and (cursor.subscription_id == record.subscription_id or published is not None)
        if cursor is not None and is_own and cursor.seeks >= record.seeks:
            for piece in _pieces(cursor, is_schedule=published is not None):
                # A shard that was created later counts the later seeks, and would then wait for its parents forever.
                table.unite(replace(piece, seeks=record.seeks))
        elif old is None or is_born_later(shard, record) or published is not None:
            table.create(record.name, record.subscription_id, record.type, start_offset, record.seeks)
        elif record.start is Anchor.LATEST:
            # The shard had not applied the record yet. Its owner would now start after the messages received since.
            floor = then.segments[-1].end_offset if then.segments else then.start_offset
            table.create(record.name, record.subscription_id, record.type, floor, record.seeks)
        else:
            continue  # The shard's owner finds the start position.
        table.ack(record.name, start_offset, [(offset, offset + 1) for offset in published or ()])
    return table


def _pieces(cursor: Cursor, *, is_schedule: bool) -> Iterable[CursorPiece]:
    """A schedule keeps no delays, so that its scheduler reads the due time of each waiting message again."""
    for piece in cursor.pieces(with_returned=not is_schedule):
        yield replace(piece, outgoing=None, holds=())


def shifted_cursors(table: CursorTable, shift: int) -> CursorTable:
    """Returns the cursors of a schedule whose offsets are higher by `shift`."""
    if not shift:
        return table
    shifted = CursorTable()
    for one in table.cursors.values():
        acked = BitMap64(offset + shift for offset in one.acked).serialize()
        shifted.unite(CursorPiece(one.name, one.subscription_id, one.type, one.floor + shift, acked))
    return shifted


def encoded_state(
    table: CursorTable, subscription_ids: Mapping[str, int], producers: Sequence[bytes], end_offset: int
) -> list[bytes]:
    """Returns a snapshot with the new ids. It covers the whole log, so that no owner replays further producers."""
    parts = []
    for part in table.snapshot(1, producers, end_offset):
        cursors = tuple(replace(one, subscription_id=subscription_ids[one.subscription]) for one in part.cursors)
        parts.append(encode_part(replace(part, cursors=cursors)))
    return parts
