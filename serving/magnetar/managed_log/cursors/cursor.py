"""Cursors: what each subscription has acknowledged in one shard. Pure.

Rules:

1. A cursor is an ack floor, below which everything is acknowledged, and a bitmap of acknowledged offsets above it. The
   floor itself is never in the bitmap: it moves over what touches it. There is no limit on holes.
2. Every change takes effect in memory at once and waits to be stored. `take` returns all waiting changes as one group;
   `stored` reports the group as durable. Trimming looks at durable changes only.
3. Applying the stored changes in order rebuilds the table. A snapshot is the whole table in numbered parts that
   follow each other directly; it counts from its last part, an unfinished one is ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Range, Redeliveries, pack_slots, parts_of
from magnetar.managed_log.cursors.schedule_outbox import NOTHING_OUTGOING, OutgoingList
from magnetar.metadata.model.records import SubscriptionType
from magnetar.wire.selection import ALL, pack

PART_BYTES_MAX = 512 * 1024
PIECE_BYTES_OVERHEAD = 128
OFFSET_BYTES_MAX = 9
RANGES_PER_CHANGE = 16_384
RANGE_MESSAGES_MAX = 1 << 32
"""Messages acknowledged by one range: bounds what a few bytes can make the bitmap grow to."""


class CursorNotFound(KeyError):
    """The shard has no such cursor."""

    def __init__(self, subscription: str) -> None:
        super().__init__(subscription)
        self.subscription = subscription

    def __str__(self) -> str:
        return f"no such cursor subscription=`{self.subscription}`"


class InvalidAck(ValueError):
    """Offsets that are not in the log."""


class AckBeyondEnd(InvalidAck):
    """Offsets that are not in the log yet. The consumer got these messages from a newer owner of the shard."""


# --- changes, as they are stored ---


@dataclass(frozen=True, slots=True)
class CursorCreated:
    """Replaces a cursor of another subscription id; of the same id, only its type."""

    subscription: str
    subscription_id: int
    type: SubscriptionType
    floor: int
    seeks: int = 0


@dataclass(frozen=True, slots=True)
class CursorDeleted:
    subscription: str


@dataclass(frozen=True, slots=True)
class CursorAcked:
    """Ranges start <= offset < end ascend and do not touch. A floor of 0 is no floor. `returned` applies after them.

    `outgoing`: replaces the list of a schedule.
    """

    subscription: str
    floor: int = 0
    ranges: tuple[Range, ...] = ()
    returned: tuple[CursorRedelivery, ...] = ()
    outgoing: OutgoingList | None = None


@dataclass(frozen=True, slots=True)
class CursorSeeked:
    """`seeks`: number of the subscription's seek that was applied; 0 = a seek of this shard only. `positions`: of the
    cursor from then on; 0 = one more than before."""

    subscription: str
    floor: int
    seeks: int = 0
    positions: int = 0


CursorChange = CursorCreated | CursorDeleted | CursorAcked | CursorSeeked


@dataclass(frozen=True, slots=True)
class CursorPiece:
    """A cursor, or a part of one: pieces of one cursor are united. `acked` is a serialized bitmap, empty = nothing."""

    subscription: str
    subscription_id: int
    type: SubscriptionType
    floor: int
    acked: bytes = b""
    returned: tuple[CursorRedelivery, ...] = ()
    seeks: int = 0
    positions: int = 0
    outgoing: OutgoingList | None = None

    @property
    def size_bytes(self) -> int:
        returned = sum(change.size_bytes for change in self.returned)
        outgoing = 0 if self.outgoing is None else OFFSET_BYTES_MAX * len(self.outgoing.offsets)
        return PIECE_BYTES_OVERHEAD + 4 * len(self.subscription) + len(self.acked) + returned + outgoing


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """Part `part` of 0..parts-1. `producers` are opaque chunks that count up to `covered_offset`."""

    snapshot_id: int
    part: int
    parts: int
    cursors: tuple[CursorPiece, ...] = ()
    producers: tuple[bytes, ...] = ()
    covered_offset: int = 0


class Cursor:
    """One subscription's position. Only its table changes it.

    seeks      number of the last seek of the whole subscription that it has applied
    positions  how often it was sought, also in this shard only. It never falls: it distinguishes a message that failed
               before a seek from one that failed after it
    returned   counts and delays of messages that consumers gave back. Its dispatcher ends delays in time
    outgoing   what a schedule is publishing
    """

    __slots__ = ("_acked", "floor", "name", "outgoing", "positions", "returned", "seeks", "subscription_id", "type")

    def __init__(
        self, name: str, subscription_id: int, type: SubscriptionType, floor: int, seeks: int = 0, positions: int = 0
    ) -> None:
        self.name = name
        self.subscription_id = subscription_id
        self.type = type
        self.floor = floor
        self.seeks = seeks
        self.positions = positions
        self._acked = BitMap64()
        self.returned = Redeliveries()
        self.outgoing = NOTHING_OUTGOING

    def __repr__(self) -> str:
        return f"Cursor({self.name!r}, floor={self.floor}, acked_above={len(self._acked)})"

    @property
    def acked(self) -> BitMap64:
        """Acknowledged offsets above the floor. Do not change it."""
        return self._acked

    @property
    def acked_above(self) -> int:
        """How many offsets above the floor are acknowledged."""
        return len(self._acked)

    def is_acked(self, offset: int) -> bool:
        return offset < self.floor or offset in self._acked

    def backlog(self, end: int) -> int:
        """How many messages below `end` are not acknowledged."""
        if end <= self.floor:
            return 0
        return end - self.floor - self._acked.range_cardinality(self.floor, end)

    def next_unacked(self, offset: int) -> int:
        """The first offset at or above this one that is not acknowledged."""
        if offset < self.floor:
            return self.floor
        return self._end_of_run(offset) if offset in self._acked else offset

    def unacked_selection(self, first_offset: int, count: int, selection: bytes = ALL) -> bytes | None:
        """Which messages of a stored batch are not acknowledged; None if there is no such message.

        Its `count` messages begin at `first_offset`: all of the batch, or those of the stored `selection`.
        """
        end = first_offset + count
        acked = self._acked.range_cardinality(max(first_offset, self.floor), end) if end > self.floor else 0
        unacked = end - max(first_offset, self.floor) - acked
        if unacked <= 0:
            return None
        if unacked == count:
            return selection
        mask = bytearray(b"\x01" * count)
        if first_offset < self.floor:
            mask[: self.floor - first_offset] = bytes(self.floor - first_offset)
        if acked:
            for offset in self._acked.iter_equal_or_larger(first_offset):
                if offset >= end:
                    break
                mask[offset - first_offset] = 0
        return pack(mask) if not selection else _narrow(selection, mask)

    def _end_of_run(self, offset: int) -> int:
        """The first offset above that is not in the bitmap, in a logarithmic number of looks."""
        acked = self._acked
        step = 1
        while acked.contains_range(offset, offset + step):
            step *= 2
        low, high = step // 2, step  # the run is at least `low` and less than `high` long
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if acked.contains_range(offset, offset + middle) else (low, middle)
        return offset + low

    def _ack(self, floor: int, ranges: Sequence[Range]) -> bool:
        """Returns whether anything became acknowledged."""
        before = (self.floor, len(self._acked))
        for start, end in ranges:
            if end > self.floor:
                self._acked.add_range(max(start, self.floor), end)
        self._raise_floor(max(floor, self.floor))
        if self.returned:
            self.returned.forget([(0, self.floor), *ranges])
        return before != (self.floor, len(self._acked))

    def _raise_floor(self, floor: int) -> None:
        if floor in self._acked:
            floor = self._end_of_run(floor)
        if floor == self.floor:
            return
        self.floor = floor
        self._acked.remove_range(0, floor)

    def _unacked(self, change: CursorRedelivery) -> CursorRedelivery:
        """The part of the change that concerns unacknowledged messages."""
        acked = change.offsets & self._acked
        if not acked and (not change.offsets or change.offsets.min() >= self.floor):
            return change
        kept = change.offsets - acked
        kept.remove_range(0, self.floor)
        slots = b"".join(
            change.slots[2 * at : 2 * at + 2]
            for at, offset in enumerate(change.offsets)
            if change.slots and offset in kept
        )
        return replace(change, offsets=kept, slots=slots)

    def _apply_returned(self, changes: Iterable[CursorRedelivery]) -> None:
        for change in changes:
            if change.time_us:
                self._pass_time(change.time_us)
            if (unacked := self._unacked(change)).offsets:
                self.returned.apply(unacked)

    def _apply_outgoing(self, outgoing: OutgoingList) -> None:
        self.outgoing = outgoing
        if outgoing.offsets:
            self._pass_time(outgoing.first_number)  # Numbers do not lie behind the clock.

    def _pass_time(self, time_us: int) -> None:
        """Delays that were over when a change was stored, end: else each change of a schedule's messages would look for
        them in many. With slots they are few, and the dispatcher has to know of them."""
        if not self.returned.slots:
            self.returned.end_due(time_us)

    def _seek(self, change: CursorSeeked) -> None:
        self.floor = change.floor
        self.seeks = max(self.seeks, change.seeks)
        self.positions = max(self.positions + 1, change.positions)
        self._acked = BitMap64()
        self.returned = Redeliveries()
        self.outgoing = self.outgoing.done()

    def pieces(self, *, with_returned: bool = True) -> Iterator[CursorPiece]:
        """The cursor as pieces, each of which fits into a part."""
        whole = CursorPiece(
            self.name, self.subscription_id, self.type, self.floor, seeks=self.seeks, positions=self.positions
        )
        for acked in list(_serialized(self._acked)) or [b""]:
            yield replace(whole, acked=acked)
        if self.outgoing != NOTHING_OUTGOING:
            yield replace(whole, outgoing=self.outgoing)
        for change in self.returned.changes() if with_returned else ():
            yield replace(whole, returned=(change,))

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        assert not self._acked or self._acked.min() > self.floor
        self.returned.check()
        assert not any(self.is_acked(offset) for offset in self.returned.delayed)


def _serialized(bitmap: BitMap64) -> Iterator[bytes]:
    """The bitmap in pieces of at most half a part."""
    if not bitmap:
        return
    data = bitmap.serialize()
    if len(data) <= PART_BYTES_MAX // 2:
        yield data
        return
    middle = bitmap[len(bitmap) // 2]
    low, high = bitmap.copy(), bitmap.copy()
    low.remove_range(middle, bitmap.max() + 1)
    high.remove_range(0, middle)
    yield from _serialized(low)
    yield from _serialized(high)


def _narrow(selection: bytes, mask: bytearray) -> bytes:
    """The selected messages whose byte in the mask is 1; the mask has one byte for each selected message."""
    kept = bytearray(len(selection))
    position = 0
    for at, byte in enumerate(selection):
        for bit in range(8):
            if byte >> bit & 1:
                kept[at] |= mask[position] << bit
                position += 1
    return bytes(kept)


class _WaitingAck:
    """Acknowledgements and returns of one cursor. Their order does not matter: what is acknowledged is not returned."""

    __slots__ = ("floor", "outgoing", "ranges", "returned", "slots", "time_us")

    def __init__(self) -> None:
        self.floor = 0
        self.ranges: list[Range] = []
        self.returned: dict[tuple[int, int, bool], BitMap64] = {}
        self.slots: dict[int, int] = {}
        self.time_us = 0
        self.outgoing: OutgoingList | None = None

    def redeliver(self, change: CursorRedelivery) -> None:
        together = self.returned.setdefault((change.count, change.due_us, change.lost), BitMap64())
        together |= change.offsets
        self.slots.update(change.slots_by_offset())
        self.time_us = max(self.time_us, change.time_us)

    def changes(self, subscription: str) -> Iterator[CursorAcked]:
        """In bounded pieces: the parts of an acknowledgement can be stored one after the other."""
        ranges = joined(r for r in self.ranges if r[1] > self.floor)
        for position in range(max(bool(self.floor), -(-len(ranges) // RANGES_PER_CHANGE))):
            own = ranges[position * RANGES_PER_CHANGE : (position + 1) * RANGES_PER_CHANGE]
            yield CursorAcked(subscription, self.floor if position == 0 else 0, tuple(own))
        for (count, due_us, lost), offsets in self.returned.items():
            for part in parts_of(offsets):
                delay = (pack_slots(part, self.slots), self.time_us) if due_us else ()
                yield CursorAcked(subscription, returned=(CursorRedelivery(part, count, due_us, lost, *delay),))
        if self.outgoing is not None:
            # The last one: without the acknowledgements of the list before it, its messages would be published again.
            yield CursorAcked(subscription, outgoing=self.outgoing)


def joined(ranges: Iterable[Range]) -> list[Range]:
    """The same offsets as ascending ranges that do not touch."""
    result: list[Range] = []
    for start, end in sorted(ranges):
        if result and start <= result[-1][1]:
            result[-1] = (result[-1][0], max(end, result[-1][1]))
        else:
            result.append((start, end))
    return result


@dataclass(frozen=True, slots=True)
class ChangeGroup:
    """Everything that waited: what to store, and each touched cursor's floor then (None = the cursor is gone)."""

    changes: tuple[CursorChange, ...]
    floors: Mapping[str, int | None]


class CursorTable:
    """All cursors of a shard. See the module's rules."""

    def __init__(self) -> None:
        self.cursors: dict[str, Cursor] = {}
        self._waiting: list[CursorChange | tuple[str, _WaitingAck]] = []
        self._waiting_acks: dict[str, _WaitingAck] = {}
        self._touched: set[str] = set()
        self._stored_floors: dict[str, int] = {}
        self.stores_returned: Callable[[], bool] = lambda: True
        """Whether all brokers know counts and delays. Before that, they are kept in memory only."""

    @property
    def waiting(self) -> bool:
        return bool(self._waiting)

    def cursor(self, subscription: str) -> Cursor:
        """Raises CursorNotFound."""
        found = self.cursors.get(subscription)
        if found is None:
            raise CursorNotFound(subscription)
        return found

    # --- changes that wait to be stored ---

    def create(
        self, subscription: str, subscription_id: int, type: SubscriptionType, floor: int, seeks: int = 0
    ) -> bool:
        """Returns whether there is something to store: False if this cursor exists."""
        found = self.cursors.get(subscription)
        if found is not None and (found.subscription_id, found.type) == (subscription_id, type):
            return False
        self._queue(CursorCreated(subscription, subscription_id, type, floor, seeks))
        return True

    def delete(self, subscription: str) -> None:
        self.cursor(subscription)
        self._queue(CursorDeleted(subscription))

    def seek(self, subscription: str, floor: int, seeks: int = 0) -> None:
        positions = self.cursor(subscription).positions + 1
        self._queue(CursorSeeked(subscription, floor, seeks, positions))

    def ack(self, subscription: str, floor: int, ranges: Sequence[Range]) -> bool:
        """Returns whether anything became acknowledged by it."""
        cursor = self.cursor(subscription)
        if not cursor._ack(floor, ranges):
            return False
        waiting = self._waiting_ack(subscription)
        waiting.floor = max(waiting.floor, floor)
        waiting.ranges.extend(ranges)
        return True

    def redeliver(self, subscription: str, change: CursorRedelivery) -> bool:
        """Consumers gave these messages back; acknowledged ones are ignored. Returns whether it must be stored.

        Until then, at least, they are delayed.
        """
        cursor = self.cursor(subscription)
        change, to_store = cursor._unacked(change), self.stores_returned()
        if not change.offsets:
            return False
        cursor.returned.redeliver(change, to_store=to_store)
        if to_store:
            self._waiting_ack(subscription).redeliver(change)
        return to_store

    def set_outgoing(self, subscription: str, done: Sequence[Range], outgoing: OutgoingList) -> None:
        """The messages `done` are published, and acknowledged with it. Publish the new list when this is stored."""
        cursor = self.cursor(subscription)
        cursor._ack(0, done)
        cursor.outgoing = outgoing
        waiting = self._waiting_ack(subscription)
        waiting.ranges.extend(done)
        waiting.outgoing = outgoing

    def take(self) -> ChangeGroup:
        """Removes all waiting changes and returns them as one group."""
        changes: list[CursorChange] = []
        for change in self._waiting:
            if isinstance(change, tuple):
                changes.extend(change[1].changes(change[0]))
            else:
                changes.append(change)
        floors: dict[str, int | None] = {}
        for name in self._touched:
            cursor = self.cursors.get(name)
            floors[name] = None if cursor is None else cursor.floor
            if cursor is not None and cursor.returned:
                cursor.returned.taken()
        self._waiting, self._waiting_acks, self._touched = [], {}, set()
        return ChangeGroup(tuple(changes), floors)

    def stored(self, group: ChangeGroup) -> None:
        """The group is durable. Groups become durable in the order in which they were taken."""
        for name, floor in group.floors.items():
            if floor is None:
                self._stored_floors.pop(name, None)
            else:
                self._stored_floors[name] = floor
        self._returned_are_stored(group.floors)

    def _returned_are_stored(self, names: Iterable[str]) -> None:
        for name in names:
            cursor = self.cursors.get(name)
            if cursor is not None and cursor.returned:
                cursor.returned.stored()

    def safe_floor(self) -> int | None:
        """No cursor needs anything below it, even if the changes not yet stored are lost. None = no cursors."""
        floors = [*self._stored_floors.values(), *(cursor.floor for cursor in self.cursors.values())]
        return min(floors) if floors else None

    def _queue(self, change: CursorChange) -> None:
        self.apply(change)
        self._waiting.append(change)
        self._waiting_acks.pop(change.subscription, None)
        self._touched.add(change.subscription)

    def _waiting_ack(self, subscription: str) -> _WaitingAck:
        waiting = self._waiting_acks.get(subscription)
        if waiting is None:
            waiting = self._waiting_acks[subscription] = _WaitingAck()
            self._waiting.append((subscription, waiting))
            self._touched.add(subscription)
        return waiting

    # --- rebuilding ---

    def apply(self, change: CursorChange) -> None:
        """Applies a stored change; one of a missing cursor has no effect."""
        match change:
            case CursorCreated():
                self._apply_created(change)
            case CursorDeleted():
                self.cursors.pop(change.subscription, None)
            case CursorAcked():
                if (cursor := self.cursors.get(change.subscription)) is not None:
                    cursor._ack(change.floor, change.ranges)
                    cursor._apply_returned(change.returned)
                    if change.outgoing is not None:
                        cursor._apply_outgoing(change.outgoing)
            case CursorSeeked():
                if (cursor := self.cursors.get(change.subscription)) is not None:
                    cursor._seek(change)

    def _apply_created(self, change: CursorCreated) -> None:
        found = self.cursors.get(change.subscription)
        if found is not None and found.subscription_id == change.subscription_id:
            found.type = change.type
        else:
            created = Cursor(change.subscription, change.subscription_id, change.type, change.floor, change.seeks)
            self.cursors[change.subscription] = created

    def unite(self, piece: CursorPiece) -> None:
        """Adds a piece of a snapshot; raises ValueError if its bitmap does not parse."""
        cursor = self.cursors.get(piece.subscription)
        if cursor is None:
            own = piece.subscription_id, piece.type, piece.floor, piece.seeks, piece.positions
            cursor = Cursor(piece.subscription, *own)
            self.cursors[piece.subscription] = cursor
        if piece.acked:
            cursor._acked |= BitMap64.deserialize(piece.acked)
        cursor._apply_returned(piece.returned)
        cursor.outgoing = piece.outgoing or cursor.outgoing

    def floors(self) -> dict[str, int]:
        return {name: cursor.floor for name, cursor in self.cursors.items()}

    def stored_are(self, floors: dict[str, int]) -> None:
        """A snapshot is durable; when it was taken these were the floors of all cursors."""
        self._stored_floors = floors
        self._returned_are_stored(floors)

    def snapshot(self, snapshot_id: int, producers: Sequence[bytes], covered_offset: int) -> list[SnapshotPart]:
        """The whole table and the producers' chunks, in parts of at most PART_BYTES_MAX (or one larger chunk)."""
        contents: list[tuple[list[CursorPiece], list[bytes]]] = [([], [])]
        capacity = PART_BYTES_MAX
        returned = self.stores_returned()
        items: list[CursorPiece | bytes] = [
            piece for cursor in self.cursors.values() for piece in cursor.pieces(with_returned=returned)
        ]
        for item in [*items, *producers]:
            size = len(item) + 8 if isinstance(item, bytes) else item.size_bytes
            if size > capacity and contents[-1] != ([], []):
                contents.append(([], []))
                capacity = PART_BYTES_MAX
            capacity -= size
            if isinstance(item, bytes):
                contents[-1][1].append(item)
            else:
                contents[-1][0].append(item)
        return [
            SnapshotPart(snapshot_id, part, len(contents), tuple(pieces), tuple(chunks), covered_offset)
            for part, (pieces, chunks) in enumerate(contents)
        ]


class CursorReplay:
    """Rebuilds the table from the entries of a cursor ledger, or from an inline snapshot.

    producers, covered_offset, snapshot_id   of the last complete snapshot
    has_gaps   changes after it were lost, and cursors may be missing
    """

    def __init__(self) -> None:
        self.table = CursorTable()
        self.producers: list[bytes] = []
        self.covered_offset = 0
        self.snapshot_id = 0
        self.has_gaps = False
        self._parts: list[SnapshotPart] = []

    def changed(self, changes: Sequence[CursorChange]) -> None:
        """Without any change it is the substitute of a lost entry (`losses.py`)."""
        self._parts = []
        self.has_gaps = self.has_gaps or not changes
        for change in changes:
            self.table.apply(change)

    def snapshot_part(self, part: SnapshotPart) -> None:
        """Raises ValueError if a complete snapshot does not parse."""
        if part.part == 0:
            self._parts = [part]
        elif self._parts and (self._parts[0].snapshot_id, len(self._parts)) == (part.snapshot_id, part.part):
            self._parts.append(part)
        else:
            self._parts = []
        if self._parts and len(self._parts) == part.parts:
            self._restore(self._parts)
            self._parts = []

    def _restore(self, parts: list[SnapshotPart]) -> None:
        table = CursorTable()
        for piece in (piece for part in parts for piece in part.cursors):
            table.unite(piece)
        self.table = table
        self.has_gaps = False
        self.producers = [chunk for part in parts for chunk in part.producers]
        self.covered_offset = parts[-1].covered_offset
        self.snapshot_id = parts[-1].snapshot_id

    def finish(self) -> CursorTable:
        self.table.stored_are(self.table.floors())
        return self.table
