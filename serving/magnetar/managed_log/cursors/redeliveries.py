"""A cursor's redelivery state: the delivery count and the delay of each message that was nacked or released.

A consumer *releases* its unacknowledged messages when it closes or disconnects.

Rules:

1. A message has a delivery count from when it is first nacked or released until it is acknowledged. Some of its
   deliveries may be *excused*: the message may only have waited in a buffer, so they are not failed attempts.
2. A nacked or released message is *delayed* until it is due and the change is stored. The next consumer therefore never
   sees a delivery count that could be lost if this broker crashed.
3. Due times are rounded up (`due_at`). Messages that failed together are therefore redelivered together, and a cursor
   has few distinct due times.
4. A *lease* is a delay with an id. It hides a message while a worker has it, and its expiry needs no write.
5. A message is *postponed* if its producer has asked for a later delivery. Such a delay holds up no other message. It
   ends one microsecond after a multiple of DUE_STEP_US, by which the shard's next owner recognizes it.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from heapq import heappop, heappush
from struct import pack, unpack

from pyroaring import BitMap64

from magnetar.managed_log.cursors.counts import PLANES_MAX, Counts, indices_in
from magnetar.managed_log.cursors.lease_table import LeaseTable

DELIVERIES_MAX = (1 << PLANES_MAX) - 1
"""Delivery counts saturate at this value."""

DELAY_MAX_US = 24 * 3600 * 1_000_000
"""The longest delay. It is limited because a delayed message keeps its segment and all later segments on disk."""

DELAYED_MAX = 1_000_000
"""The number of delayed messages in a cursor at which its subscription receives no new messages.

Each delayed message takes about 10 bytes of memory, or over 100 bytes in a key-ordered queue.
"""

DELAYED_FEW = 10_000
"""The lower limit that replaces DELAYED_MAX while the broker as a whole has too many delayed messages."""

DUE_STEP_US = 100_000
SUSPECT_COUNT = 2
"""The delivery count from which a message is a possible poison message if its last consumer disconnected holding it."""

PART_MESSAGES_MAX = 32_768
"""The maximum number of messages in one stored change. It bounds the size however scattered the offsets are."""

RESET_EXCUSED = -1
"""The value of `CursorRedelivery.excused` that turns all deliveries of the messages into failed attempts."""

Range = tuple[int, int]


@dataclass(frozen=True, slots=True)
class CursorRedelivery:
    """A change that marks messages for redelivery.

    The change is stored, and the next owner applies it again. Callers must not modify the bitmap.

    Attributes:
        count: The amount to add to each message's delivery count. It is 0 or a power of two.
        due_us: The earliest time of redelivery, or 0 if the change does not set a delay.
        lost: Whether the messages' consumer disconnected while holding them. If `count` is 0, this refers to their most
            recent delivery.
        slots: The slot of each message in offset order, two bytes each. It is used for delays in a key-ordered queue.
        time_us: When the delay began, by the clock of the shard's owner. Set only if there is a delay.
        leases: The lease of each message in offset order, from `pack_leases`. If empty, their leases are removed.
        excused: The amount to add to each message's excused deliveries: 0, a power of two, or RESET_EXCUSED.
    """

    offsets: BitMap64
    count: int = 0
    due_us: int = 0
    lost: bool = False
    slots: bytes = b""
    time_us: int = 0
    leases: bytes = b""
    excused: int = 0

    @property
    def size_bytes(self) -> int:
        return len(self.offsets.serialize()) + len(self.slots) + len(self.leases) + 24

    def slots_by_offset(self) -> dict[int, int]:
        slots = unpack(f"<{len(self.offsets)}H", self.slots) if self.slots else ()
        return dict(zip(self.offsets, slots, strict=False))


def due_at(now_us: int, delay_us: int, steps: int = 16) -> int:
    """Returns the end of a delay, rounded up by at most the delay divided by `steps`, or by DUE_STEP_US."""
    step = DUE_STEP_US
    while 2 * steps * step <= delay_us:
        step *= 2
    return -(-(now_us + delay_us) // step) * step


def postponed_until(now_us: int, deliver_at_us: int) -> int:
    """Returns the end of a delay for a postponed message. A long delay ends early, and must then be renewed."""
    left_us = min(deliver_at_us - now_us, DELAY_MAX_US)
    return due_at(now_us, left_us if left_us < 32 * DUE_STEP_US else left_us - left_us // 16) + 1


class Redeliveries:
    """Tracks the delivery counts and redelivery delays of one cursor, following the rules in the module docstring.

    Attributes:
        delayed: All messages that may not be delivered yet.
        delays: The same messages by due time. The time 0 means as soon as the change is stored.
        lost: The messages whose last consumer disconnected while holding them.
        slots: The slots of the delayed messages in a key-ordered queue.
        acked_slots: The slots in which delayed messages were acknowledged since the dispatcher last emptied this set.
        excused: The number of excused deliveries of each message.
        time_us: The time at which the newest delay began.
        broker_is_full: Whether the broker has too many delayed messages, which makes DELAYED_FEW the limit.
        _times: A heap of the keys of `delays`, including some stale keys. The cursor of a schedule topic has thousands
            of keys.
        _unstored: The messages whose changes are waiting to be stored.
        _storing: The messages whose changes are being stored.
    """

    __slots__ = (
        "_counts",
        "_storing",
        "_times",
        "_unstored",
        "acked_slots",
        "broker_is_full",
        "delayed",
        "delays",
        "excused",
        "leases",
        "lost",
        "slots",
        "time_us",
    )

    def __init__(self) -> None:
        self._counts = Counts()
        self.excused = Counts()
        self.leases = LeaseTable()
        self.acked_slots: set[int] = set()
        self.delayed = BitMap64()
        self.delays: dict[int, BitMap64] = {}
        self._times: list[int] = []
        self.lost = BitMap64()
        self.slots: dict[int, int] = {}
        self.time_us = 0
        self.broker_is_full = False
        self._unstored = BitMap64()
        self._storing = BitMap64()

    def __bool__(self) -> bool:
        return bool(self._counts.planes or self.delays or self.leases.offsets)

    # --- changes ---

    def apply(self, change: CursorRedelivery) -> None:
        """Applies a stored change."""
        if change.count:
            self._counts.add(change.offsets, change.count)
        if change.excused == RESET_EXCUSED:
            self.excused.reset(change.offsets)
        elif change.excused:
            self.excused.add(change.offsets, change.excused)
        if change.leases:
            self.leases.put(change.offsets, change.leases)
        elif self.leases.offsets:
            self.leases.remove(change.offsets)
        if change.lost:
            self.lost |= change.offsets
        elif change.count:
            self.lost -= change.offsets
        if change.due_us:
            self._delay(change)

    def redeliver(self, change: CursorRedelivery) -> None:
        """Applies a new change. Its messages are delayed at least until `stored` is called."""
        self.apply(change)
        if not change.due_us:
            self._delay(change)
        self._unstored |= change.offsets

    def taken(self) -> None:
        """Records that all changes so far are being stored."""
        if self._unstored:
            self._storing |= self._unstored
            self._unstored = BitMap64()

    def stored(self) -> None:
        """Records that the changes that were being stored are durable."""
        if self._storing:
            self._storing = BitMap64()

    def forget(self, ranges: Iterable[Range]) -> None:
        """Discards the state of these acknowledged messages."""
        undelayed = BitMap64()
        for start, end in ranges:
            self._counts.reset_range(start, end)
            if self.excused.planes:
                self.excused.reset_range(start, end)
            if self.leases.offsets:
                self.leases.remove_range(start, end)
            self.lost.remove_range(start, end)
            if self.delays and self.delayed.range_cardinality(start, end):
                undelayed.add_range(max(start, self.delayed.min()), min(end, self.delayed.max() + 1))
        if undelayed:
            undelayed &= self.delayed
            self.acked_slots.update(self._slots_among(undelayed).values())
            self._end_delays(undelayed)

    def take_due(
        self, now_us: int, messages_max: int, among: BitMap64 | None = None
    ) -> tuple[BitMap64, dict[int, int]]:
        """Ends the delays of due messages, earliest first, and returns the messages and their slots.

        If `among` is given, only those messages are considered.
        """
        self._limit_delays(now_us)
        due, held = BitMap64(), self._unstored | self._storing
        for due_us in sorted(time_us for time_us in self.delays if time_us <= now_us):
            ready = (self.delays[due_us] if among is None else self.delays[due_us] & among) - held
            due |= ready[: messages_max - len(due)]
            if len(due) >= messages_max:
                break
        slots = self._slots_among(due)
        if due:
            self._end_delays(due)
        return due, slots

    def end_due(self, now_us: int) -> list[tuple[int, BitMap64]]:
        """Ends every expired delay, and returns the due times in ascending order with their messages.

        This is for schedule topics, whose messages have no slots and may be delayed for longer than DELAY_MAX_US.
        """
        ended, held = [], []
        while (due_us := self.first_us) is not None and due_us <= now_us:
            heappop(self._times)
            offsets = self.delays[due_us]
            ready = offsets - self._unstored - self._storing
            if len(ready) == len(offsets):
                del self.delays[due_us]
            else:
                offsets -= ready
                held.append(due_us)
            if ready:
                self.delayed -= ready
                ended.append((due_us, ready))
        for due_us in held:
            heappush(self._times, due_us)
        return ended

    def _limit_delays(self, now_us: int) -> None:
        """Caps delays at DELAY_MAX_US, even if the clock of a previous owner was years ahead."""
        latest_us = due_at(now_us, DELAY_MAX_US)
        for due_us in [time_us for time_us in self.delays if time_us > latest_us]:
            together = self._until(latest_us)
            together |= self.delays.pop(due_us)

    def end_all_delays(self) -> None:
        """Ends all delays other than leases. Messages whose change is not yet stored stay delayed until it is."""
        delayed = self.delayed - self.leases.offsets
        self._end_delays(delayed)
        if waiting := delayed & (self._unstored | self._storing):
            self._delay(CursorRedelivery(waiting))

    # --- facts ---

    @property
    def last_offset(self) -> int:
        """The highest offset that has a count or a delay, or -1 if there is none."""
        bitmaps = *self._counts.planes, self.delayed, self.leases.offsets
        return max((known.max() for known in bitmaps if known), default=-1)

    def leased(self, now_us: int) -> BitMap64:
        """Returns the messages whose lease has not expired."""
        return self.leases.offsets & self.delayed_beyond(now_us) if self.leases.offsets else BitMap64()

    @property
    def leased_count(self) -> int:
        """How many of the messages in `delayed` are leased."""
        return self.leases.offsets.intersection_cardinality(self.delayed)

    @property
    def postponed(self) -> BitMap64:
        """The messages in `delayed` that are postponed."""
        marked = (offsets for due_us, offsets in self.delays.items() if due_us % DUE_STEP_US == 1)
        return BitMap64.union(BitMap64(), *marked) - self.leases.offsets

    @property
    def is_full(self) -> bool:
        return bool(self.delays) and len(self.delayed) >= (DELAYED_FEW if self.broker_is_full else DELAYED_MAX)

    @property
    def first_us(self) -> int | None:
        """The smallest key of `delays`, or None if there is none."""
        while self._times and self._times[0] not in self.delays:
            heappop(self._times)
        return self._times[0] if self._times else None

    @property
    def next_due_us(self) -> int:
        """The earliest due time of a message that is not leased, or 0 if there is none."""
        leased = self.leases.offsets
        return min((due_us for due_us, offsets in self.delays.items() if due_us and not offsets <= leased), default=0)

    def count(self, offset: int) -> int:
        """Returns how many times this message was delivered before."""
        return self._counts[offset]

    def delayed_beyond(self, now_us: int) -> BitMap64:
        """Returns the messages that are not yet due.

        This can differ from `delayed`, which still includes due messages while no consumer is connected.
        """
        return BitMap64.union(BitMap64(), *(offsets for due_us, offsets in self.delays.items() if due_us > now_us))

    def due_us(self, offset: int) -> int:
        """Returns the time at which this message's delay ends, or 0 if it has no delay."""
        if offset not in self.delayed:
            return 0
        return next((due_us for due_us, offsets in self.delays.items() if offset in offsets), 0)

    def counts(self, first_offset: int, bits: int) -> tuple[int, ...]:
        """Returns flattened (index, count) pairs for the messages in `bits` that were delivered before."""
        return self._counts.pairs(first_offset, bits)

    def expired(self, first_offset: int, bits: int) -> tuple[int, ...]:
        """Returns the indices of the deliverable messages in `bits` whose last delivery ended with its lease."""
        found = indices_in(self.leases.offsets, first_offset, bits.bit_length())
        return tuple(index for index in found if bits >> index & 1)

    def delayed_bits(self, first_offset: int, count: int) -> int:
        """Returns a bit mask of the delayed messages among the `count` messages starting at `first_offset`."""
        if self.delayed.range_cardinality(first_offset, first_offset + count) == count:
            return (1 << count) - 1
        return sum(1 << index for index in indices_in(self.delayed, first_offset, count))

    def is_suspect(self, offset: int) -> bool:
        return offset in self.lost and self.count(offset) >= SUSPECT_COUNT

    def suspects(self, first_offset: int, bits: int) -> list[int]:
        """Returns the indices of the possible poison messages among the messages in `bits`, in ascending order."""
        return [
            index
            for index in indices_in(self.lost, first_offset, bits.bit_length())
            if bits >> index & 1 and self.is_suspect(first_offset + index)
        ]

    def changes(self) -> Iterator[CursorRedelivery]:
        """Yields the whole state as changes of bounded size, which must be applied in order."""
        for p, plane in enumerate(self._counts.planes):
            yield from (CursorRedelivery(part, count=1 << p) for part in parts_of(plane))
        for p, plane in enumerate(self.excused.planes):
            yield from (CursorRedelivery(part, excused=1 << p) for part in parts_of(plane))
        yield from (CursorRedelivery(part, lost=True) for part in parts_of(self.lost))
        for due_us, offsets in sorted(self.delays.items()):
            for part in parts_of(offsets) if due_us else ():
                yield CursorRedelivery(part, due_us=due_us, slots=pack_slots(part, self.slots), time_us=self.time_us)
        # The leases come last, because any other change removes the leases of its messages.
        yield from (CursorRedelivery(part, leases=self.leases.packed(part)) for part in parts_of(self.leases.offsets))

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        assert not self._counts.planes or self._counts.planes[-1]
        self.leases.check()
        united = BitMap64()
        for offsets in self.delays.values():
            assert offsets
            assert not united & offsets
            united |= offsets
        assert united == self.delayed
        assert self.delays.keys() <= set(self._times)
        assert all(offset in united for offset in self.slots)

    # --- parts ---

    def _slots_among(self, offsets: BitMap64) -> dict[int, int]:
        return {offset: self.slots[offset] for offset in offsets if offset in self.slots} if self.slots else {}

    def _delay(self, change: CursorRedelivery) -> None:
        offsets = change.offsets
        if again := self.delayed & offsets:
            slots = self._slots_among(again)
            self._end_delays(again)
            self.slots.update(slots)
        together = self._until(change.due_us)
        together |= offsets
        self.delayed |= offsets
        self.time_us = max(self.time_us, change.time_us)
        if change.slots:
            self.slots.update(change.slots_by_offset())

    def _until(self, due_us: int) -> BitMap64:
        """Returns the bitmap of the messages due at this time, creating it if needed. The caller must add to it."""
        if due_us not in self.delays:
            self.delays[due_us] = BitMap64()
            heappush(self._times, due_us)
        return self.delays[due_us]

    def _end_delays(self, offsets: BitMap64) -> None:
        """Ends the delays of these messages. They are usually due, so the search starts at the earliest due time."""
        self.delayed -= offsets
        left, others = len(offsets), []
        while left and (due_us := self.first_us) is not None:
            heappop(self._times)
            delayed = self.delays[due_us]
            found = delayed.intersection_cardinality(offsets)
            if found:
                left -= found
                delayed -= offsets
            if delayed:
                others.append(due_us)
            else:
                del self.delays[due_us]
        for due_us in others:
            heappush(self._times, due_us)
        if not self.delays:
            self._times.clear()
        for offset in offsets if self.slots else ():
            self.slots.pop(offset, None)


def parts_of(offsets: BitMap64) -> Iterator[BitMap64]:
    """Splits the offsets into parts of at most PART_MESSAGES_MAX."""
    for start in range(0, len(offsets), PART_MESSAGES_MAX):
        yield offsets[start : start + PART_MESSAGES_MAX]


def pack_slots(offsets: BitMap64, slots: Mapping[int, int]) -> bytes:
    """Encodes the slots for `CursorRedelivery.slots`. The result is empty unless every message's slot is known."""
    known = [slots[offset] for offset in offsets if offset in slots] if slots else []
    return pack(f"<{len(known)}H", *known) if len(known) == len(offsets) else b""
