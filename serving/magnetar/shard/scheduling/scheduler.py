"""Decides which messages of a schedule topic are published next, and when the other messages are checked again.

A schedule topic holds the scheduled messages of another topic, the target, until they are due.

Each unacknowledged message of the shard is in exactly one of these states:

- delayed: The cursor holds it until it is due or must be checked again.
- listed: It is being published. Such messages are stored in the cursor, as the *outgoing list*.
- due: Its delay is over, and it must be read in order to be published.
- early: Its delay is over, but it is not due yet. It must be read again to learn its exact due time (a *recheck*).
- new: It must be read because it has just arrived, or because a new owner does not know it yet.
- ready: It has been read, is due, and is waiting for the next outgoing list.

Rules:

1. A message that is due soon is delayed until exactly its due time, and then read once more to be published. A message
   that is due later is delayed for most of the remaining time (see `look_at`). These recheck times are rounded, so the
   cursor has few distinct times to remember. A message that is due in a month is read about five times.
2. A recheck is always scheduled well before the message is due, so rechecks are the least urgent work. The scheduler
   can therefore read due messages first, then new messages, and then early messages.
3. Due messages are read in offset order, so messages with the same due time become ready in the order in which they
   were sent. Messages that become due during a pass over the log wait for the next pass. Otherwise newly due messages
   at low offsets could keep the pass from ever reaching the end of a long log.
4. An outgoing list is sorted by slot, so that each shard of the target topic receives its part in one batch.
5. A new message may be due already. It waits for the earlier messages that may have the same due time.
6. A message that is read for a recheck may have become due during the pass. It then waits for the next pass, if that
   has earlier messages.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import DUE_STEP_US, Redeliveries
from magnetar.managed_log.cursors.schedule_outbox import LIST_MESSAGES_MAX, OutgoingList

LIST_BYTES_MAX = 512 * 1024
EXACT_US = 240 * 1_000_000
"""Messages that are due within this time are delayed until exactly then.

Each distinct time takes about 1 KB in the cursor, and more during a snapshot, and a second has up to ten such times.
With a much lower value, a message that is due in an hour would need a second recheck.
"""

LOOKS_PER_TIME = 32
"""Sets the recheck granularity: a message is checked again when between 1/64 and 1/16 of its remaining time is left."""

PUT_OFF_US = 3600 * 1_000_000
"""Retry delay for a message that its target topic has rejected."""

NEAR_MESSAGES = 1_000
"""If no other needed message is within this many offsets, only one entry is read, because reading ahead costs more."""


class ScheduledMessage(NamedTuple):
    """A scheduled message that has been read. `size_bytes` is the total size of its payload, key and properties."""

    offset: int
    due_us: int
    slot: int
    size_bytes: int
    payload: bytes
    key: bytes | None
    properties: Mapping[str, str] | None
    event_time_us: int | None
    original_id: str = ""
    """The id that the sender received, if the message was scheduled in another cluster."""
    is_replicated: bool = False


class ReadAt(NamedTuple):
    """Step: read messages from this offset. `alone` is true if no other needed message is nearby."""

    offset: int
    alone: bool


class PublishNext(NamedTuple):
    """Step: store the list of these messages, and then publish them."""

    messages: Sequence[ScheduledMessage]


class ScheduleCursor(Protocol):
    """The part of a cursor that the scheduler uses.

    The scheduler also ends delays in the cursor. That change is not stored, because the shard's next owner can see from
    the due times which delays have expired.
    """

    @property
    def floor(self) -> int: ...
    @property
    def acked(self) -> BitMap64: ...
    @property
    def returned(self) -> Redeliveries: ...
    @property
    def outgoing(self) -> OutgoingList: ...
    def is_acked(self, offset: int, /) -> bool: ...


def look_at(now_us: int, due_us: int) -> int:
    """Returns when to reread a message that is not due yet: its due time rounded up, or an earlier time.

    The cursor stores only the returned time, not the due time. But `first_due` needs to know how urgent a recheck is,
    so an earlier time also encodes how soon after it the message can be due. An earlier time is a multiple of
    DUE_STEP_US plus n microseconds, which means that the message is due at least DUE_STEP_US * 2^n later.
    """
    if due_us - now_us < EXACT_US:
        return -(-due_us // DUE_STEP_US) * DUE_STEP_US
    doublings = ((due_us - now_us) // (LOOKS_PER_TIME * DUE_STEP_US)).bit_length() - 1
    step_us = DUE_STEP_US << doublings
    return (due_us // step_us - 1) * step_us + doublings


def first_due(looked_at_us: int) -> int:
    """Returns the earliest possible due time of the messages that are rechecked at this time."""
    doublings = looked_at_us % DUE_STEP_US
    return looked_at_us if doublings == 0 else looked_at_us - doublings + (DUE_STEP_US << doublings)


def within(offsets: BitMap64, first_offset: int, end_offset: int) -> BitMap64:
    """Returns the offsets with first_offset <= offset < end_offset."""
    among = BitMap64()
    if offsets.range_cardinality(first_offset, end_offset):
        among.add_range(max(first_offset, offsets.min()), min(end_offset, offsets.max() + 1))
        among &= offsets
    return among


def _read_first(offsets: BitMap64) -> ReadAt:
    first = offsets.min()
    return ReadAt(first, alone=not offsets.range_cardinality(first + 1, first + NEAR_MESSAGES))


class Scheduler:
    """Tracks the state of each scheduled message in one shard, and decides what to read or publish next.

    Attributes:
        _due: The due messages that are currently being read.
        _due_next: The due messages to read after `_due`.
        _due_since: Roughly when the first message of `_due` became due. `_next_since` is the same for `_due_next`.
        _pass_us: When the pass over `_due` began.
        _early: The messages to recheck, keyed by a time before which none of them is due.
    """

    def __init__(self, cursor: ScheduleCursor, end_offset: int) -> None:
        self._cursor = cursor
        self._end_offset = end_offset
        self._new = BitMap64()
        self._new.add_range(cursor.floor, end_offset)
        self._new -= cursor.acked | cursor.returned.delayed | BitMap64(cursor.outgoing.offsets)
        self._due = BitMap64()
        self._due_next = BitMap64()
        self._due_since = self._next_since = 0
        self._pass_us = 0
        self._early: dict[int, BitMap64] = {}
        self._ready: list[ScheduledMessage] = []
        self._ready_bytes = 0

    # --- events ---

    def extend(self, end_offset: int) -> None:
        """Records the new end of the log."""
        if end_offset > self._end_offset:
            self._new.add_range(self._end_offset, end_offset)
            self._end_offset = end_offset

    def take(self, first_offset: int, end_offset: int) -> BitMap64:
        """Removes and returns the offsets in this range that must be read.

        The caller must then delay them, pass them to `ready`, or acknowledge them.
        """
        taken = BitMap64()
        earlier = (self._due, first_offset), (self._new, first_offset), (self._due_next, end_offset)
        new = BitMap64() if any(group and group.min() < end for group, end in earlier) else self._new
        for group in (self._due, new, *self._early.values()):
            if among := within(group, first_offset, end_offset):
                taken |= among
                group -= among
        for due_us in [due_us for due_us, group in self._early.items() if not group]:
            del self._early[due_us]
        taken.remove_range(0, self._cursor.floor)
        return taken - self._cursor.acked

    def delays(self, due_times: Mapping[int, int], now_us: int) -> dict[int, BitMap64]:
        """Groups the messages that have to wait by the time at which they must be checked again."""
        groups: dict[int, list[int]] = {}
        for offset, due_us in due_times.items():
            time_us = look_at(now_us, due_us)
            # Delays are rounded up, so an earlier message with this due time may be delayed although it is due.
            if due_us > now_us or ((delayed := self._cursor.returned.delays.get(time_us)) and delayed.min() < offset):
                groups.setdefault(time_us, []).append(offset)
        return {time_us: BitMap64(offsets) for time_us, offsets in groups.items()}

    def ready(self, messages: Sequence[ScheduledMessage]) -> None:
        """Adds messages that have been read and are due."""
        if self._due_next:
            first, due_us = self._due_next.min(), self._pass_us // DUE_STEP_US * DUE_STEP_US
            if later := {one.offset: one.due_us for one in messages if one.offset > first and one.due_us > due_us}:
                self._due_next |= BitMap64(list(later))
                self._next_since = min(self._next_since, *later.values())
                messages = [one for one in messages if one.offset not in later]
        self._ready += messages
        self._ready_bytes += sum(message.size_bytes for message in messages)

    # --- decisions ---

    def next_step(self, now_us: int) -> ReadAt | PublishNext | None:
        """Returns the next step, or None if there is nothing to do until the log grows or until `wakes_at`."""
        self._wake(now_us)
        if not self._due:
            self._due, self._due_next, self._due_since = self._due_next, BitMap64(), self._next_since
            self._pass_us = now_us
        if self._due and not self._is_full:
            return _read_first(self._due)
        if self._ready:
            return PublishNext(self._take_list())
        if self._new:
            return _read_first(self._new)
        return _read_first(self._early[min(self._early)]) if self._early else None

    @property
    def _is_full(self) -> bool:
        return len(self._ready) >= LIST_MESSAGES_MAX or self._ready_bytes >= LIST_BYTES_MAX

    def _wake(self, now_us: int) -> None:
        for time_us, offsets in self._cursor.returned.end_due(now_us):
            due_us = first_due(time_us)
            self._early[due_us] = self._early.get(due_us, BitMap64()) | offsets
        for due_us in sorted(due_us for due_us in self._early if due_us <= now_us):
            self._next_since = min(self._next_since, due_us) if self._due_next else due_us
            self._due_next |= self._early.pop(due_us)

    def _take_list(self) -> list[ScheduledMessage]:
        count = size_bytes = 0
        while count < min(len(self._ready), LIST_MESSAGES_MAX):
            size_bytes += self._ready[count].size_bytes
            if count and size_bytes > LIST_BYTES_MAX:
                break
            count += 1
        taken, self._ready = self._ready[:count], self._ready[count:]
        self._ready_bytes -= sum(message.size_bytes for message in taken)
        return sorted((m for m in taken if not self._cursor.is_acked(m.offset)), key=lambda message: message.slot)

    # --- facts ---

    def wakes_at(self) -> int | None:
        """Returns when the next delay ends, or None if no message is delayed."""
        return self._cursor.returned.first_us

    def first_due_us(self) -> int | None:
        """Returns the approximate due time of the oldest due message that is not being published yet, or None."""
        due = [message.due_us for message in self._ready]
        due += [since for offsets, since in self._due_scans if offsets]
        return min(due, default=None)

    def none_due_before_us(self) -> int | None:
        """Returns a lower bound for the due times of the unlisted messages, or None if there are none."""
        if self._new:
            return 0
        rounded = (self.first_due_us(), self.wakes_at(), *self._early)
        return min((time_us - DUE_STEP_US + 1 for time_us in rounded if time_us is not None), default=None)

    @property
    def _due_scans(self) -> Sequence[tuple[BitMap64, int]]:
        return (self._due, self._due_since), (self._due_next, self._next_since)

    def is_busy(self, now_us: int, within_us: int) -> bool:
        """Returns whether the scheduler has work to do now or within `within_us`."""
        wakes_at = self.wakes_at()
        return bool(
            self._ready
            or self._new
            or self._due
            or self._due_next
            or self._early
            or self._cursor.outgoing.offsets
            or (wakes_at is not None and wakes_at <= now_us + within_us)
        )

    def check(self) -> None:
        """Asserts the invariants; for tests."""
        places = [
            self._cursor.returned.delayed,
            BitMap64(offset for offset in self._cursor.outgoing.offsets if not self._cursor.is_acked(offset)),
            self._new,
            self._due,
            self._due_next,
            *self._early.values(),
            BitMap64(message.offset for message in self._ready),
        ]
        united = BitMap64()
        for place in places:
            assert not united & place, "a message is in two places"
            united |= place
        missing = BitMap64()
        missing.add_range(self._cursor.floor, self._end_offset)
        assert not missing - self._cursor.acked - united, "a message is lost"
