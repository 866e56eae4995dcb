"""Who gets which message of one shard for one subscription: decisions, without reading or sending anything. Pure.

A dispatcher accepts events (a consumer attached or detached, credit, acknowledgements, loaded batches, a seek), and
`dispatch()` returns effects: Deliver, Read and notices. No effect means that it is idle until the next event;
`explain()` returns the reasons. The shell carries effects out in order, and changes the cursor before it calls `acked`.

Every offset is in exactly one state:

    acknowledged        by the cursor
    >= position         not looked at yet. It may be pending at a consumer that held it before it attached
    pending             delivered to exactly one consumer
    waiting             below the position, to be delivered (again), lowest first
    delayed             given back by a consumer: not delivered before its time, or before the cursor has stored it

Batches are delivered whole, with a selection. `LoadedBatches` keeps those that were read and are still needed, up to a
limit in bytes.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from collections.abc import Iterable, Sequence
from enum import Enum
from typing import NamedTuple, Protocol

from magnetar.shard.dispatch.flow import Credits
from magnetar.shard.dispatch.offset_set import OffsetSet, ones

LOADED_BYTES_MAX = 4 << 20
"""Batches that a dispatcher keeps between passes. The result of the last read is kept in any case."""

DISPATCH_BYTES_MAX = 1 << 20
"""Bytes of batches that one pass delivers; the last batch may exceed it."""


class CursorView(Protocol):
    """The part of a cursor that a dispatcher reads."""

    @property
    def floor(self) -> int: ...
    @property
    def seeks(self) -> int:
        """Seeks of the whole subscription that it has applied."""

    def next_unacked(self, offset: int, /) -> int:
        """The first offset at or above this one that is not acknowledged."""

    def unacked_selection(self, first_offset: int, count: int, /) -> bytes | None:
        """Selection of the unacknowledged offsets among these; None if all are acknowledged."""


class LoadedBatch:
    """A batch that was read: messages first_offset .. end_offset - 1. `slots` is filled for key order only."""

    __slots__ = ("count", "data", "end_offset", "first_offset", "owners", "owners_of", "publish_time_us", "slots")

    def __init__(self, first_offset: int, count: int, data: bytes | memoryview, publish_time_us: int = 0) -> None:
        self.first_offset = first_offset
        self.count = count
        self.end_offset = first_offset + count
        self.data = data
        self.publish_time_us = publish_time_us
        self.slots: array[int] | None = None
        self.owners = b""
        self.owners_of = -1

    def __repr__(self) -> str:
        return f"LoadedBatch({self.first_offset}..{self.end_offset})"


class Deliver(NamedTuple):
    """Send these messages of the batch to the consumer. `redeliveries`: pairs of index and earlier deliveries."""

    consumer: int
    cursor_epoch: int
    batch: LoadedBatch
    selection: bytes
    messages: int
    redeliveries: tuple[int, ...] = ()


class Read(NamedTuple):
    """Read entries from this offset on, and report them by `loaded` or `read_failed`. There is one read at a time."""

    offset: int
    cursor_epoch: int
    tail: bool
    """No read of what follows will come: this one is at the end of the log, or for a redelivery."""


class CaughtUp(NamedTuple):
    """Everything below `offset` was delivered, and nothing more is stored."""

    consumer: int
    offset: int


class Activated(NamedTuple):
    """A consumer on standby became the active one."""

    consumer: int
    next_offset: int


class Deactivated(NamedTuple):
    """The active consumer is on standby from now on."""

    consumer: int


class EndReached(NamedTuple):
    """The shard is sealed, and ends here. Everything was delivered to this consumer, or is acknowledged."""

    consumer: int
    offset: int


Notice = CaughtUp | Activated | Deactivated | EndReached
Effect = Deliver | Read | Notice


class WaitReason(Enum):
    """Why nothing is delivered. Programs know the values: `magnetar why` shows them. `subscriptions/explain.py` has the
    words."""

    NO_CONSUMER = "no-consumer"
    NO_CREDIT = "no-credit"
    BUFFER_FULL = "slow-connection"
    CONSUMER_UNACKED = "consumer-limit"
    SUBSCRIPTION_UNACKED = "subscription-limit"
    DRAINING = "keys-in-progress"
    LOOK_AHEAD = "key-order-limit"
    STANDBY = "standby"
    RELEASED = "moving"
    READING = "reading"
    NOTHING_TO_READ = "not-acknowledged"
    ANCESTORS = "older-shards"
    DELAYED = "delayed"
    DELAYED_MAX = "delayed-limit"
    BROKER_DELAYED_MAX = "broker-delayed-limit"
    LOST = "connection-lost"
    SUSPECT = "suspect"

    # Not known to dispatchers:
    NO_OWNER = "no-owner"
    NEW_OWNER = "new-owner"
    READ_FAILED = "read-failed"
    NOT_STORED = "not-stored"
    QUOTA = "quota"
    EXPIRED = "expired"
    SEEK = "seek"
    NO_SUBSCRIPTION = "no-subscription"
    SCHEDULED = "scheduled"
    DEAD_LETTERS = "dead-letters"
    NOTHING_PUBLISHED = "nothing-published"
    ALL_ACKNOWLEDGED = "all-acknowledged"


class Waiting(NamedTuple):
    """One cause: the consumer that it concerns (None = all), and a number of slots or messages where there is one."""

    reason: WaitReason
    consumer: int | None = None
    number: int = 0


class LoadedBatches:
    """Batches by offset. Beyond LOADED_BYTES_MAX the oldest are dropped, but never those of the last load."""

    __slots__ = ("_batches", "_firsts", "size_bytes")

    def __init__(self) -> None:
        self._batches: dict[int, LoadedBatch] = {}
        self._firsts: list[int] = []
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._batches)

    def find(self, offset: int) -> LoadedBatch | None:
        """The batch that contains this offset, if it is loaded."""
        at = bisect_right(self._firsts, offset) - 1
        if at < 0:
            return None
        batch = self._batches[self._firsts[at]]
        return batch if offset < batch.end_offset else None

    def load(self, batches: Iterable[LoadedBatch]) -> None:
        kept = []
        for batch in batches:
            if batch.first_offset not in self._batches:
                insort(self._firsts, batch.first_offset)
                self.size_bytes += len(batch.data)
            kept.append(self._batches.pop(batch.first_offset, batch))
        capacity = LOADED_BYTES_MAX - sum(len(batch.data) for batch in kept)
        old_bytes = self.size_bytes - (LOADED_BYTES_MAX - capacity)
        while self._batches and old_bytes > max(0, capacity):
            oldest = next(iter(self._batches.values()))
            old_bytes -= len(oldest.data)
            self.discard(oldest)
        for batch in kept:
            self._batches[batch.first_offset] = batch

    def discard(self, batch: LoadedBatch) -> None:
        if self._batches.pop(batch.first_offset, None) is not None:
            del self._firsts[bisect_right(self._firsts, batch.first_offset) - 1]
            self.size_bytes -= len(batch.data)

    def clear(self) -> None:
        self._batches.clear()
        self._firsts.clear()
        self.size_bytes = 0

    def check(self) -> None:
        assert self._firsts == sorted(self._batches)
        assert self.size_bytes == sum(len(batch.data) for batch in self._batches.values())


class DispatchConsumer:
    """The state of one attached consumer.

    pending     delivered to it and neither acknowledged nor returned
    paused      its outgoing buffer is full
    caught_up   it was notified that it caught up, and nothing was delivered to it since
    at_end      the same for the end of a sealed shard
    is_lost     its connection broke; what it has is kept for a moment, because it may come back
    suspects    of a queue: pending messages that were lost with their last consumers, and some that no longer are
    suspects_max  how many it may have
    last_turn   of a queue: number of the last delivery to it
    """

    __slots__ = (
        "at_end",
        "caught_up",
        "credits",
        "id",
        "is_lost",
        "last_turn",
        "paused",
        "pending",
        "suspects",
        "suspects_max",
    )  # fmt: skip

    def __init__(self, consumer: int) -> None:
        self.id = consumer
        self.credits = Credits()
        self.paused = False
        self.pending = OffsetSet()
        self.caught_up = False
        self.at_end = False
        self.is_lost = False
        self.suspects: set[int] = set()
        self.suspects_max = 1
        self.last_turn = 0


class Dispatch:
    """The common part of all dispatchers.

    position        lowest offset not looked at
    cursor_epoch    grows with each seek, and with each activation of a stream's consumer
    reading         the read in progress; its result is dropped if the cursor epoch has changed by then
    barred          slots that ancestors of the shard hold back from what is delivered in order, as bits
    is_drained      the shard is sealed, and everything in it durably acknowledged
    """

    def __init__(self, cursor: CursorView) -> None:
        self.cursor = cursor
        self.cursor_epoch = 1
        self.position = cursor.floor
        self.consumers: dict[int, DispatchConsumer] = {}
        self.batches = LoadedBatches()
        self.reading: Read | None = None
        self.barred = 0
        self.is_drained = False
        self._next_read: Read | None = None
        self._tail_at = -1

    # Events

    def credit(self, consumer: int, messages: int, size_bytes: int) -> None:
        """The consumer granted this much more; raises InvalidCredit."""
        self.consumers[consumer].credits.grant(messages, size_bytes)

    def stop(self, consumer: int) -> None:
        """It gets nothing more. What it has can still be acknowledged and returned."""
        self.consumers[consumer].credits.is_stopped = True

    def refund(self, consumer: int, messages: int, size_bytes: int) -> None:
        """A delivery to it was dropped before it was sent."""
        if consumer in self.consumers:
            self.consumers[consumer].credits.refund(messages, size_bytes)

    def pause(self, consumer: int, paused: bool) -> None:
        """Its outgoing buffer is full, or has room again."""
        self.consumers[consumer].paused = paused

    @property
    def has_capacity(self) -> bool:
        """Whether the outgoing buffer of any consumer has room."""
        return any(not consumer.paused for consumer in self.consumers.values())

    def loaded(self, read: Read, batches: Sequence[LoadedBatch]) -> None:
        """A read returned these batches, ascending; those of an older cursor epoch are dropped."""
        if read == self.reading:
            self.reading = None
        if read.cursor_epoch == self.cursor_epoch:
            self.batches.load([batch for batch in batches if self._needed(batch)])

    def read_failed(self, read: Read) -> None:
        """The read returned nothing. The next pass requests it again."""
        if read == self.reading:
            self.reading = None

    def seek(self, offset: int) -> None:
        """The cursor was moved there: everything from there on is delivered again."""
        self.cursor_epoch += 1
        self.is_drained = False
        self._restart(offset)

    def bar(self, slots: int) -> None:
        """Ancestors of the shard hold back these slots, as bits, from what is delivered in order."""
        self.barred = slots

    @property
    def is_blocked(self) -> bool:
        return self.barred != 0

    def trimmed(self, start_offset: int) -> None:
        """Everything below was deleted from the log."""
        self.position = max(self.position, start_offset)

    # Decisions

    def dispatch(self, end_offset: int, bytes_max: int = DISPATCH_BYTES_MAX) -> list[Effect]:
        """The next effects, in order. `end_offset`: one past the last confirmed message."""
        effects: list[Effect] = []
        self._next_read = None
        self._plan_deliveries(end_offset, bytes_max, effects)
        if self._next_read is not None and self.reading is None:
            self.reading = self._next_read
            effects.append(self._next_read)
        if self._at_end(end_offset):
            self._tail_at = self.position
            self._notify_caught_up(end_offset, effects)
        return effects

    def end_of_shard(self, end_offset: int) -> list[EndReached]:
        """For a sealed shard when a pass had no effect: notices for consumers that did not have theirs yet."""
        receivers = self.consumers.values() if self.is_drained else self._finished(end_offset)
        new = [consumer for consumer in receivers if not consumer.at_end]
        for consumer in new:
            consumer.at_end = True
        return [EndReached(consumer.id, end_offset) for consumer in new]

    def explain(self, end_offset: int) -> list[Waiting]:
        """Why nothing more is delivered right now; empty if the next pass delivers."""
        raise NotImplementedError

    def has_more(self, end_offset: int) -> bool:
        """Whether something is left to deliver, and no read of it is in progress."""
        return self.reading is None and not self._at_end(end_offset)

    def check(self, end_offset: int) -> None:
        """Assert the invariants."""
        self.batches.check()
        assert self.position <= max(end_offset, self.cursor.floor)
        for consumer in self.consumers.values():
            consumer.pending.check()

    # Parts

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        """Append the deliveries of one pass. A batch that is missing becomes `_next_read`."""
        raise NotImplementedError

    def _restart(self, offset: int) -> None:
        """Forget what was read and delivered, and continue at this offset."""
        self.position = offset
        self.batches.clear()
        self._tail_at = -1
        for consumer in self.consumers.values():
            consumer.caught_up = consumer.at_end = False

    def _needed(self, batch: LoadedBatch) -> bool:
        return batch.end_offset > self.position

    def _at_end(self, end_offset: int) -> bool:
        return self.position >= end_offset

    def _receivers(self) -> Iterable[DispatchConsumer]:
        """The consumers that get messages."""
        return self.consumers.values()

    def _finished(self, end_offset: int) -> Iterable[DispatchConsumer]:
        """The consumers to which everything up to the end was delivered."""
        return ()

    def _notify_caught_up(self, end_offset: int, effects: list[Effect]) -> None:
        for consumer in self._receivers():
            if not consumer.caught_up:
                consumer.caught_up = True
                effects.append(CaughtUp(consumer.id, end_offset))

    def _batch_at_position(self, end_offset: int) -> LoadedBatch | None:
        """The batch at the position; None at the end, or if it must be read first."""
        batch = self.batches.find(self.position)
        if batch is None:
            self._skip_acked(end_offset)
            if self.position >= end_offset:
                return None
            batch = self.batches.find(self.position)
            if batch is None:
                tail = self.position == self._tail_at
                self._next_read = self._next_read or Read(self.position, self.cursor_epoch, tail)
                return None
        return batch if batch.end_offset <= end_offset else None

    def _skip_acked(self, end_offset: int) -> None:
        """Move the position to the first offset that is not acknowledged."""
        self.position = max(self.position, min(self.cursor.next_unacked(self.position), end_offset))

    def _unacked(self, batch: LoadedBatch) -> int:
        """Bits of the batch's messages that are not acknowledged."""
        selection = self.cursor.unacked_selection(batch.first_offset, batch.count)
        if selection is None:
            return 0
        return int.from_bytes(selection, "little") if selection else ones(batch.count)

    def _unseen(self, batch: LoadedBatch) -> int:
        """Bits of its messages that are neither acknowledged nor below the position."""
        seen = max(0, self.position - batch.first_offset)
        return self._unacked(batch) >> seen << seen

    def _deliver(
        self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int, redeliveries: tuple[int, ...]
    ) -> Deliver:
        messages = bits.bit_count()
        consumer.credits.spend(messages, len(batch.data))
        consumer.caught_up = False
        selection = b"" if messages == batch.count else bits.to_bytes((batch.count + 7) >> 3, "little")
        return Deliver(consumer.id, self.cursor_epoch, batch, selection, messages, redeliveries)
