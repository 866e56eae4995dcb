"""Cursors, which track the messages that each subscription has acknowledged in one shard.

A cursor plays the role of a committed offset in Kafka, but can also record acknowledgements out of order.

Rules:

1. A cursor consists of an ack floor, below which everything is acknowledged, and a bitmap of the acknowledged offsets
   above the floor. The floor itself is never in the bitmap, because it advances past adjacent acknowledged offsets. The
   number of gaps is not limited.
2. Every change takes effect in memory immediately and is queued for storage. `take` returns all queued changes as one
   group, and `stored` reports that the group is durable. Trimming relies only on durable changes.
3. Applying the stored changes in order rebuilds the table. A snapshot holds the whole table in consecutive numbered
   parts. It takes effect with its last part, and an incomplete snapshot is ignored.
4. A transaction can *hold* messages of a cursor. They become acknowledged if the transaction commits. A seek drops the
   cursor's holds, which has the same effect as if the transactions had committed just before the seek.
   `transactions.py` tracks the messages that transactions publish.
5. A message is *finished* once the shard has a subscription that clients can see, and all of them have acknowledged
   it. It stays finished. Only a cursor's creation, seek or deletion can undo that, so the finished messages are stored
   just before those changes, and acknowledgements cost nothing extra.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import batched, islice

from pyroaring import BitMap64

from magnetar.managed_log.cursors.lease_table import LEASE_BYTES
from magnetar.managed_log.cursors.redeliveries import CursorRedelivery, Range, Redeliveries, pack_slots, parts_of
from magnetar.managed_log.cursors.schedule_outbox import NOTHING_OUTGOING, OutgoingList
from magnetar.managed_log.cursors.transactions import TransactionPiece, TransactionSettled, TransactionTable
from magnetar.metadata.model.records import SubscriptionType
from magnetar.wire.names import is_hidden, retains_messages
from magnetar.wire.selection import ALL, pack

PART_BYTES_MAX = 512 * 1024
PIECE_BYTES_OVERHEAD = 128
OFFSET_BYTES_MAX = 9
RANGES_PER_CHANGE = 16_384
RANGE_MESSAGES_MAX = 1 << 32
"""The maximum number of messages in one acknowledged range.

A range takes only a few bytes to encode, so without this limit a tiny input could create a huge bitmap.
"""


class CursorNotFound(KeyError):
    """The shard has no such cursor."""

    def __init__(self, subscription: str) -> None:
        super().__init__(subscription)
        self.subscription = subscription

    def __str__(self) -> str:
        return f"the subscription has no cursor in this shard (subscription=`{self.subscription}`)"


class InvalidAck(ValueError):
    """An acknowledgement names offsets that are not in the log."""


class AckBeyondEnd(InvalidAck):
    """The acknowledged offsets are not in this log yet: the consumer got them from a newer owner of the shard."""


# --- changes, as they are stored ---


@dataclass(frozen=True, slots=True)
class CursorCreated:
    """A change that creates a cursor.

    It replaces an existing cursor that has a different subscription id. If the id is the same, only the cursor's type
    changes.
    """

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
    """The acknowledgements and redeliveries of one cursor.

    Attributes:
        floor: The new ack floor, or 0 for no change.
        ranges: The acknowledged ranges (start <= offset < end), ascending and not adjacent.
        returned: The redeliveries, which are applied after the acknowledgements.
        outgoing: If set, replaces the list of messages that the scheduler of a schedule topic is publishing.
        handled: Skipped messages that a consumer has acknowledged afterwards. They do not change the cursor.
    """

    subscription: str
    floor: int = 0
    ranges: tuple[Range, ...] = ()
    returned: tuple[CursorRedelivery, ...] = ()
    outgoing: OutgoingList | None = None
    handled: tuple[Range, ...] = ()


@dataclass(frozen=True, slots=True)
class CursorSeeked:
    """A seek of one cursor.

    Attributes:
        seeks: The number of the subscription-wide seek that was applied, or 0 for a seek of this shard only.
        positions: The new value of `Cursor.positions`, or 0 to increment the previous value.
    """

    subscription: str
    floor: int
    seeks: int = 0
    positions: int = 0


@dataclass(frozen=True, slots=True)
class CursorHeld:
    """Messages that a transaction acknowledges if it commits. The ranges are ascending and not adjacent."""

    subscription: str
    tag: bytes
    ranges: tuple[Range, ...]


@dataclass(frozen=True, slots=True)
class FinishedTo:
    """The messages below this offset and in these ranges are finished (rule 5)."""

    offset: int
    ranges: tuple[Range, ...] = ()


CursorChange = CursorCreated | CursorDeleted | CursorAcked | CursorSeeked | CursorHeld | TransactionSettled | FinishedTo


@dataclass(frozen=True, slots=True)
class CursorPiece:
    """A cursor or a piece of one in a snapshot. The pieces of a cursor are merged when they are loaded.

    `acked` is a serialized bitmap, or empty if the piece holds no acknowledged offsets.
    """

    subscription: str
    subscription_id: int
    type: SubscriptionType
    floor: int
    acked: bytes = b""
    returned: tuple[CursorRedelivery, ...] = ()
    seeks: int = 0
    positions: int = 0
    outgoing: OutgoingList | None = None
    holds: tuple[CursorHeld, ...] = ()

    @property
    def size_bytes(self) -> int:
        returned = sum(change.size_bytes for change in self.returned)
        outgoing = 0 if self.outgoing is None else OFFSET_BYTES_MAX * len(self.outgoing.offsets)
        held = sum(2 * OFFSET_BYTES_MAX * len(hold.ranges) for hold in self.holds)
        return PIECE_BYTES_OVERHEAD + 4 * len(self.subscription) + len(self.acked) + returned + outgoing + held


@dataclass(frozen=True, slots=True)
class SnapshotPart:
    """One part of a snapshot, numbered from 0 to `parts` - 1.

    `producers` holds opaque chunks of the producer table, which is complete up to `covered_offset`.
    """

    snapshot_id: int
    part: int
    parts: int
    cursors: tuple[CursorPiece, ...] = ()
    producers: tuple[bytes, ...] = ()
    covered_offset: int = 0
    transactions: tuple[TransactionPiece, ...] = ()
    finished_to: int = 0
    finished_ranges: tuple[Range, ...] = ()


class Cursor:
    """The position of one subscription in a shard. Only its CursorTable changes it.

    Attributes:
        seeks: The number of the last subscription-wide seek that was applied to this cursor.
        positions: The number of seeks applied to this cursor, including seeks of this shard only. It never decreases,
            so a consumer can use it to tell deliveries of an offset before and after a seek apart.
        returned: The delivery counts and delays of messages to be redelivered. The dispatcher ends the delays when they
            expire.
        outgoing: The messages that are being published, if this is the cursor of a schedule topic.
        holds: The ranges that each transaction holds, by tag.
    """

    __slots__ = (
        "_acked",
        "floor",
        "holds",
        "name",
        "outgoing",
        "positions",
        "returned",
        "seeks",
        "subscription_id",
        "type",
    )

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
        self.holds: dict[bytes, list[Range]] = {}

    def __repr__(self) -> str:
        return f"Cursor({self.name!r}, floor={self.floor}, acked_above={len(self._acked)})"

    @property
    def acked(self) -> BitMap64:
        """The acknowledged offsets above the floor. Callers must not modify the bitmap."""
        return self._acked

    @property
    def acked_above(self) -> int:
        """How many offsets above the floor are acknowledged."""
        return len(self._acked)

    def is_acked(self, offset: int) -> bool:
        return offset < self.floor or offset in self._acked

    def backlog(self, end: int) -> int:
        """Returns the number of unacknowledged messages below `end`."""
        if end <= self.floor:
            return 0
        return end - self.floor - self._acked.range_cardinality(self.floor, end)

    def next_unacked(self, offset: int) -> int:
        """Returns the first unacknowledged offset at or above `offset`."""
        if offset < self.floor:
            return self.floor
        return self._end_of_run(offset) if offset in self._acked else offset

    def unacked_selection(self, first_offset: int, count: int, selection: bytes = ALL) -> bytes | None:
        """Returns a bitmap of the unacknowledged messages in a stored batch, or None if all are acknowledged.

        The batch has `count` messages in the log, starting at `first_offset`. If only a part of the batch was appended
        to the log, `selection` is the bitmap of that part.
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
        """Returns the first offset above `offset` that is not in the bitmap, in a logarithmic number of lookups."""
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
        """Applies an acknowledgement, and returns whether any message was newly acknowledged."""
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
        """Returns the part of the change that concerns unacknowledged messages."""
        acked = change.offsets & self._acked
        if not acked and (not change.offsets or change.offsets.min() >= self.floor):
            return change
        kept = change.offsets - acked
        kept.remove_range(0, self.floor)
        places = [at for at, offset in enumerate(change.offsets) if (change.slots or change.leases) and offset in kept]
        slots = b"".join(change.slots[2 * at : 2 * at + 2] for at in places)
        leases = b"".join(change.leases[LEASE_BYTES * at : LEASE_BYTES * (at + 1)] for at in places)
        return replace(change, offsets=kept, slots=slots, leases=leases)

    def _apply_returned(self, changes: Iterable[CursorRedelivery]) -> None:
        for change in changes:
            if change.time_us:
                self._pass_time(change.time_us)
            if (unacked := self._unacked(change)).offsets:
                self.returned.apply(unacked)

    def _apply_outgoing(self, outgoing: OutgoingList) -> None:
        self.outgoing = outgoing
        if outgoing.offsets:
            # The first message number of an outgoing list is derived from the clock in microseconds, so it tells when
            # the list was stored.
            self._pass_time(outgoing.first_number)

    def _pass_time(self, time_us: int) -> None:
        """Ends the delays that had already expired when a change was stored.

        Otherwise expired delays would pile up while a schedule topic's stored changes are replayed, and each further
        change would have to search through all of them. The delays of a key-ordered queue, which have slots, are not
        ended here. There are few of them, and the dispatcher needs to see them expire.
        """
        if not self.returned.slots:
            self.returned.end_due(time_us)

    def _hold(self, change: CursorHeld) -> None:
        self.holds[change.tag] = joined([*self.holds.get(change.tag, ()), *change.ranges])

    def _seek(self, change: CursorSeeked) -> None:
        self.floor = change.floor
        self.seeks = max(self.seeks, change.seeks)
        self.positions = max(self.positions + 1, change.positions)
        self._acked = BitMap64()
        self.returned = Redeliveries()
        self.outgoing = self.outgoing.done()
        self.holds = {}

    def pieces(self, *, with_returned: bool = True) -> Iterator[CursorPiece]:
        """Yields the cursor in pieces, each of which fits into one snapshot part."""
        whole = CursorPiece(
            self.name, self.subscription_id, self.type, self.floor, seeks=self.seeks, positions=self.positions
        )
        for acked in list(_serialized(self._acked)) or [b""]:
            yield replace(whole, acked=acked)
        if self.outgoing != NOTHING_OUTGOING:
            yield replace(whole, outgoing=self.outgoing)
        for tag, ranges in self.holds.items():
            yield replace(whole, holds=(CursorHeld(self.name, tag, tuple(ranges)),))
        for change in self.returned.changes() if with_returned else ():
            yield replace(whole, returned=(change,))

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        assert not self._acked or self._acked.min() > self.floor
        self.returned.check()
        assert not any(self.is_acked(offset) for offset in self.returned.delayed | self.returned.leases.offsets)


def _serialized(bitmap: BitMap64) -> Iterator[bytes]:
    """Serializes the bitmap in pieces of at most half of PART_BYTES_MAX."""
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


def _runs(offsets: BitMap64) -> Iterator[Range]:
    """Yields the ranges of consecutive offsets, in ascending order."""
    if not offsets:
        return
    end, last = offsets.min(), offsets.max()
    gaps = offsets.flip(end, last + 2)
    while end <= last:
        start = next(offsets.iter_equal_or_larger(end))
        end = next(gaps.iter_equal_or_larger(start))
        yield start, end


def _narrow(selection: bytes, mask: bytearray) -> bytes:
    """Removes from a selection bitmap the messages whose mask byte is not 1.

    Each selected message has one mask byte.
    """
    kept = bytearray(len(selection))
    position = 0
    for at, byte in enumerate(selection):
        for bit in range(8):
            if byte >> bit & 1:
                kept[at] |= mask[position] << bit
                position += 1
    return bytes(kept)


class _WaitingAck:
    """The acknowledgements and redeliveries of one cursor that are waiting to be stored.

    The order in which they arrived does not matter, because an acknowledged message is never redelivered.
    """

    __slots__ = ("floor", "outgoing", "ranges", "returned", "slots", "time_us")

    def __init__(self) -> None:
        self.floor = 0
        self.ranges: list[Range] = []
        self.returned: dict[tuple[int, int, bool, int], BitMap64] = {}
        self.slots: dict[int, int] = {}
        self.time_us = 0
        self.outgoing: OutgoingList | None = None

    def redeliver(self, change: CursorRedelivery) -> None:
        together = self.returned.setdefault((change.count, change.due_us, change.lost, change.excused), BitMap64())
        together |= change.offsets
        self.slots.update(change.slots_by_offset())
        self.time_us = max(self.time_us, change.time_us)

    def changes(self, subscription: str) -> Iterator[CursorAcked]:
        """Yields changes of bounded size. The pieces of an acknowledgement can be stored one after another."""
        ranges = joined(r for r in self.ranges if r[1] > self.floor)
        for position in range(max(bool(self.floor), -(-len(ranges) // RANGES_PER_CHANGE))):
            own = ranges[position * RANGES_PER_CHANGE : (position + 1) * RANGES_PER_CHANGE]
            yield CursorAcked(subscription, self.floor if position == 0 else 0, tuple(own))
        for (count, due_us, lost, excused), offsets in self.returned.items():
            for part in parts_of(offsets):
                slots, time_us = (pack_slots(part, self.slots), self.time_us) if due_us else (b"", 0)
                change = CursorRedelivery(part, count, due_us, lost, slots, time_us, excused=excused)
                yield CursorAcked(subscription, returned=(change,))
        if self.outgoing is not None:
            # The new outgoing list must be stored after the acknowledgements. If a crash left the new list stored
            # without the acknowledgements of the previous list, the previous list's messages would be published again.
            yield CursorAcked(subscription, outgoing=self.outgoing)


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Merges the ranges into ascending ranges that neither overlap nor are adjacent."""
    result: list[Range] = []
    for start, end in sorted(ranges):
        if result and start <= result[-1][1]:
            result[-1] = (result[-1][0], max(end, result[-1][1]))
        else:
            result.append((start, end))
    return result


@dataclass(frozen=True, slots=True)
class ChangeGroup:
    """The queued changes to store, with the floor of each affected cursor at that time (None if it was deleted)."""

    changes: tuple[CursorChange, ...]
    floors: Mapping[str, int | None]


class CursorTable:
    """Holds all cursors of a shard and queues their changes for storage, as the module docstring describes."""

    def __init__(self) -> None:
        self.cursors: dict[str, Cursor] = {}
        self.transactions = TransactionTable()
        self._waiting: list[CursorChange | tuple[str, _WaitingAck]] = []
        self._waiting_acks: dict[str, _WaitingAck] = {}
        self._touched: set[str] = set()
        self._stored_floors: dict[str, int] = {}
        self.hidden_floor = 0
        """The offset below which the cursors of hidden subscriptions retain no messages. It is not stored."""
        self.finished_mark = 0
        """The stored part of `finished_to`."""
        self.marked_ranges: tuple[Range, ...] = ()
        """The stored part of `finished_ranges`."""

    @property
    def finished_to(self) -> int:
        """The offset below which all messages are finished (rule 5)."""
        floors = (cursor.floor for name, cursor in self.cursors.items() if not is_hidden(name))
        return max(self.finished_mark, min(floors, default=0))

    def finished_ranges(self) -> tuple[Range, ...]:
        """Returns the first RANGES_PER_CHANGE ranges of finished messages above `finished_to`."""
        visible = (cursor for name, cursor in self.cursors.items() if not is_hidden(name))
        by_floor = sorted(visible, key=lambda cursor: cursor.floor)
        finished = by_floor[0].acked.copy() if by_floor else BitMap64()
        for cursor in by_floor[1:]:
            needed = finished - cursor.acked
            needed.remove_range(0, cursor.floor)
            finished -= needed
        for start, end in self.marked_ranges:
            finished.add_range(start, end)
        finished.remove_range(0, self.finished_to)
        return tuple(islice(_runs(finished), RANGES_PER_CHANGE))

    @property
    def waiting(self) -> bool:
        return bool(self._waiting)

    def cursor(self, subscription: str) -> Cursor:
        """Returns the subscription's cursor. Raises CursorNotFound."""
        found = self.cursors.get(subscription)
        if found is None:
            raise CursorNotFound(subscription)
        return found

    # --- changes that wait to be stored ---

    def create(
        self, subscription: str, subscription_id: int, type: SubscriptionType, floor: int, seeks: int = 0
    ) -> bool:
        """Creates the cursor.

        Returns whether a change must be stored, which is not the case if the cursor already exists.
        """
        found = self.cursors.get(subscription)
        if found is not None and (found.subscription_id, found.type) == (subscription_id, type):
            return False
        self._queue(CursorCreated(subscription, subscription_id, type, floor, seeks))
        return True

    def mark_finished(self, offset: int, ranges: tuple[Range, ...] = ()) -> None:
        """Sets the finished messages that are stored. The caller queues a further change, and stores both."""
        if (offset, ranges) != (self.finished_mark, self.marked_ranges):
            self.finished_mark, self.marked_ranges = offset, ranges
            self._waiting.append(FinishedTo(offset, ranges))

    def delete(self, subscription: str) -> None:
        self.cursor(subscription)
        self._queue(CursorDeleted(subscription))

    def seek(self, subscription: str, floor: int, seeks: int = 0) -> None:
        positions = self.cursor(subscription).positions + 1
        self._queue(CursorSeeked(subscription, floor, seeks, positions))

    def ack(self, subscription: str, floor: int, ranges: Sequence[Range]) -> bool:
        """Applies the acknowledgement and returns whether any message was newly acknowledged."""
        cursor = self.cursor(subscription)
        if not cursor._ack(floor, ranges):
            return False
        waiting = self._waiting_ack(subscription)
        waiting.floor = max(waiting.floor, floor)
        waiting.ranges.extend(ranges)
        return True

    def note_handled(self, subscription: str, ranges: Sequence[Range]) -> None:
        """Queues a record of skipped messages that a consumer has acknowledged."""
        for some in batched(joined(ranges), RANGES_PER_CHANGE, strict=False):
            self._append(CursorAcked(subscription, handled=some))

    def redeliver(self, subscription: str, change: CursorRedelivery) -> bool:
        """Marks messages for redelivery, ignoring acknowledged ones. Returns whether the change must be stored.

        The messages are delayed at least until the change is stored.
        """
        cursor = self.cursor(subscription)
        change = cursor._unacked(change)
        if not change.offsets:
            return False
        cursor.returned.redeliver(change)
        if change.leases:
            # A lease can change several times within one group, so these changes keep their order.
            self._append(CursorAcked(subscription, returned=(change,)))
        else:
            self._waiting_ack(subscription).redeliver(change)
        return True

    def set_outgoing(self, subscription: str, done: Sequence[Range], outgoing: OutgoingList) -> None:
        """Acknowledges the scheduled messages `done`, which have been published, and sets the next list to publish.

        The caller may publish the new list only after this change is stored.
        """
        cursor = self.cursor(subscription)
        cursor._ack(0, done)
        cursor.outgoing = outgoing
        waiting = self._waiting_ack(subscription)
        waiting.ranges.extend(done)
        waiting.outgoing = outgoing

    def hold(self, subscription: str, tag: bytes, ranges: Sequence[Range]) -> None:
        """Adds messages to the transaction's hold. The caller has checked that they do not conflict."""
        self.cursor(subscription)
        self._queue(CursorHeld(subscription, tag, tuple(joined(ranges))))

    def settle(self, tag: bytes, committed: bool | None) -> tuple[dict[str, list[Range]], int]:
        """Queues the outcome of a transaction. `committed` is None if the coordinator has forgotten it.

        Returns:
            The ranges that the transaction held, by subscription, and the offset to pass to `TransactionTable.settled`
            when the change is durable.
        """
        change, first_offset = self.transactions.settle(tag, committed)
        # A doubtful part counts as committed, but its holds do not, so that neither messages nor input can be lost.
        if change.committed and not committed:
            self._waiting.append(TransactionSettled(tag, committed=False))
        held = self._end_holds(tag, bool(committed))
        self._waiting.append(change)
        self._touched.update(held)
        return held, first_offset

    def _end_holds(self, tag: bytes, committed: bool) -> dict[str, list[Range]]:
        held = {name: cursor.holds.pop(tag) for name, cursor in self.cursors.items() if tag in cursor.holds}
        for name, ranges in held.items() if committed else ():
            self.cursors[name]._ack(0, ranges)
        return held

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
        """Records that the group is durable. Groups become durable in the order in which they were taken."""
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
        """Returns the offset below which no cursor needs messages, even if unstored changes are lost.

        Returns None if no cursor retains messages.
        """
        floors = [*self._stored_floors.items(), *((name, cursor.floor) for name, cursor in self.cursors.items())]
        retaining = [(name, floor) for name, floor in floors if retains_messages(name)]
        return min((max(at, self.hidden_floor) if is_hidden(name) else at for name, at in retaining), default=None)

    @property
    def is_only_hidden(self) -> bool:
        """Whether no cursor belongs to a subscription that clients can see."""
        return all(map(is_hidden, self.cursors)) and all(map(is_hidden, self._stored_floors))

    def _queue(self, change: CursorCreated | CursorDeleted | CursorSeeked | CursorHeld) -> None:
        self.apply(change)
        self._append(change)

    def _append(self, change: CursorCreated | CursorDeleted | CursorSeeked | CursorHeld | CursorAcked) -> None:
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
        """Applies a stored change. A change to a cursor that does not exist has no effect."""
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
            case CursorHeld():
                if (cursor := self.cursors.get(change.subscription)) is not None:
                    cursor._hold(change)
            case TransactionSettled():
                self.transactions.apply(change)
                self._end_holds(change.tag, change.committed)
            case FinishedTo():
                self.finished_mark, self.marked_ranges = change.offset, change.ranges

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
        for hold in piece.holds:
            cursor._hold(hold)

    def floors(self) -> dict[str, int]:
        return {name: cursor.floor for name, cursor in self.cursors.items()}

    def stored_are(self, floors: dict[str, int]) -> None:
        """Records that a snapshot is durable. `floors` holds the floors of all cursors when the snapshot was taken."""
        self._stored_floors = floors
        self._returned_are_stored(floors)

    def snapshot(self, snapshot_id: int, producers: Sequence[bytes], covered_offset: int) -> list[SnapshotPart]:
        """Returns the table and the producer chunks in parts of at most PART_BYTES_MAX (or one larger chunk)."""
        items: list[CursorPiece | TransactionPiece | bytes] = [
            piece for cursor in self.cursors.values() for piece in cursor.pieces()
        ]
        items += [*self.transactions.pieces(_serialized), *producers]
        contents: list[list[CursorPiece | TransactionPiece | bytes]] = [[]]
        capacity = PART_BYTES_MAX
        for item in items:
            size = len(item) + 8 if isinstance(item, bytes) else item.size_bytes
            if size > capacity and contents[-1]:
                contents.append([])
                capacity = PART_BYTES_MAX
            capacity -= size
            contents[-1].append(item)
        return [
            SnapshotPart(
                snapshot_id,
                part,
                len(contents),
                tuple(item for item in content if isinstance(item, CursorPiece)),
                tuple(item for item in content if isinstance(item, bytes)),
                covered_offset,
                tuple(item for item in content if isinstance(item, TransactionPiece)),
                self.finished_mark,
                self.marked_ranges if part == len(contents) - 1 else (),
            )
            for part, content in enumerate(contents)
        ]


class CursorReplay:
    """Rebuilds the table from the entries of a cursor ledger, or from an inline snapshot.

    Attributes:
        producers: The producer chunks of the last complete snapshot.
        covered_offset: The offset up to which those chunks are complete.
        snapshot_id: The id of the last complete snapshot.
        has_gaps: Whether changes after that snapshot were lost, so that cursors may be missing.
    """

    def __init__(self) -> None:
        self.table = CursorTable()
        self.producers: list[bytes] = []
        self.covered_offset = 0
        self.snapshot_id = 0
        self.has_gaps = False
        self._parts: list[SnapshotPart] = []

    def changed(self, changes: Sequence[CursorChange]) -> None:
        """Applies a delta. A delta without changes is the substitute for a lost entry (see `losses.py`)."""
        self._parts = []
        self.has_gaps = self.has_gaps or not changes
        for change in changes:
            self.table.apply(change)

    def snapshot_part(self, part: SnapshotPart) -> None:
        """Adds one part of a snapshot. Raises ValueError if the completed snapshot cannot be parsed."""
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
        for of_transactions in (piece for part in parts for piece in part.transactions):
            table.transactions.unite(of_transactions)
        table.finished_mark, table.marked_ranges = parts[-1].finished_to, parts[-1].finished_ranges
        self.table = table
        self.has_gaps = False
        self.producers = [chunk for part in parts for chunk in part.producers]
        self.covered_offset = parts[-1].covered_offset
        self.snapshot_id = parts[-1].snapshot_id

    def finish(self) -> CursorTable:
        self.table.transactions.order_parts()
        self.table.stored_are(self.table.floors())
        return self.table
