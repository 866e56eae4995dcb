"""Decides which consumer of a subscription receives which message of a shard, without reading or sending anything.

A dispatcher is a state machine that `DispatchTask` drives in a loop:

1. The caller reports events by calling methods: a consumer attaches or detaches, grants credit (asks for more messages)
   or acknowledges, a read completes, or the cursor is moved. The dispatcher only reads the cursor (the stored record of
   what is acknowledged), so the caller must update the cursor before it calls `acked`.
2. The caller runs one *pass* by calling `dispatch()`, which returns effects: deliveries, at most one read of the log,
   and notices for consumers. The dispatcher already counts these effects as done, so the caller must carry out all of
   them, in order.
3. A pass without effects means that nothing can happen until the next event. `explain()` then returns the reasons.

The dispatcher scans the log once, and `position` is the offset that the scan has reached. A message that cannot be
delivered when the scan reaches it, or that a consumer returns later, is remembered by its offset and read again when
needed. Every offset is therefore in exactly one of these states:

- Acknowledged: the cursor has recorded its acknowledgement.
- Not examined: at or above `position`. The only exception is a message that a consumer received from the shard's
  previous owner and reported when it attached. That message is pending even though the scan has not reached it.
- Pending: delivered to exactly one consumer, which has not acknowledged or nacked it yet.
- Waiting: below `position`, and due to be delivered or redelivered, lowest offset first.
- Delayed: nacked by a consumer. It waits for its due time, and also until the nack is stored, because a crash would
  otherwise lose the delivery count. A leased message is delayed too, until its lease ends. See `leases.py`.
- Withheld: in a fair or key-ordered queue, set aside until its key may have another delivery. See `by_slot.py`.
- Reserved: without key order, set aside for the consumers that are not restricted. See `queue.py`.

A consumer is *restricted* if it names a former filter of the subscription that rejects some messages of the present
one. It never receives such a message. The message stays unacknowledged until a consumer without a restriction gets it.

A transaction that acknowledges messages *holds* them until it ends. Held messages are not delivered again. If their
consumer leaves, a plain queue passes over them, and a stream or a key-ordered queue waits for the outcome.

A dispatcher does not unpack batches, which may be compressed. To deliver some messages of a batch, it names the whole
batch with a *selection*: a bitmap of the messages that are meant for this consumer. Several deliveries can thus need
the same batch, so `LoadedBatches` caches batches, up to a limit in bytes.

Consecutive small batches are loaded, examined and delivered together, as one `Slice` (see `loaded.py`).

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from typing import NamedTuple, Protocol

from magnetar.shard.dispatch.flow import Credits, Pacer, Unpaced
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.dispatch.loaded import LoadedBatch, LoadedBatches, Restriction, Slice
from magnetar.shard.dispatch.offset_set import OffsetSet, lowest, ones
from magnetar.wire.selection import numbers_within

DISPATCH_BYTES_MAX = 1 << 20
"""Maximum bytes of batches that one pass delivers. The last batch of a pass may exceed this limit."""


class CursorView(Protocol):
    """The part of a cursor that a dispatcher reads."""

    @property
    def floor(self) -> int: ...
    @property
    def seeks(self) -> int:
        """The number of subscription-wide seeks that the cursor has applied."""

    def next_unacked(self, offset: int, /) -> int:
        """Returns the first unacknowledged offset at or above the given offset."""

    def unacked_selection(self, first_offset: int, count: int, /) -> bytes | None:
        """Returns a selection of the unacknowledged offsets in the range, or None if all are acknowledged."""


class Deliver(NamedTuple):
    """Effect: send the selected messages of the batch to the consumer. Each batch of a slice has some of them.

    `redeliveries` holds pairs of a message index and that message's number of earlier deliveries. `excused` and
    `expired` are as in the protocol's `Delivery`.
    """

    consumer: int
    cursor_epoch: int
    batch: LoadedBatch
    selection: bytes
    messages: int
    redeliveries: tuple[int, ...] = ()
    excused: tuple[int, ...] = ()
    expired: tuple[int, ...] = ()

    @property
    def has_whole_batches(self) -> bool:
        return not self.selection or (isinstance(self.batch, Slice) and sum(self.batch.counts) == self.messages)

    def singly(self) -> list[Deliver]:
        """Returns a delivery for each stored batch."""
        if not isinstance(self.batch, Slice):
            return [self]
        consumer, epoch, found = self.consumer, self.cursor_epoch, []
        if self.has_whole_batches and not self.redeliveries:
            return [Deliver(consumer, epoch, one, b"", one.count) for one in self.batch.each()]
        selected = int.from_bytes(self.selection, "little") or ones(self.batch.count)
        within = numbers_within(self.redeliveries, self.excused, self.expired)
        for one in self.batch.each():
            start = one.first_offset - self.batch.first_offset
            bits = selected >> start & ones(one.count)
            numbers = within(start, one.count)
            found.append(Deliver(consumer, epoch, one, _selection(one, bits), bits.bit_count(), *numbers))
        return found


def _selection(batch: LoadedBatch, bits: int) -> bytes:
    return b"" if bits.bit_count() == batch.count else bits.to_bytes((batch.count + 7) >> 3, "little")


class Read(NamedTuple):
    """Effect: read entries from this offset and report the result with `loaded` or `read_failed`.

    Only one read is in progress at a time.
    """

    offset: int
    cursor_epoch: int
    tail: bool
    """Whether no sequential read will follow, because this read is at the end of the log or is for a redelivery."""
    is_short: bool = False
    """Whether few of the following messages are needed."""


class CaughtUp(NamedTuple):
    """Effect: tell the consumer that everything below `offset` was delivered, and that no more messages are stored."""

    consumer: int
    offset: int


class Activated(NamedTuple):
    """Effect: tell a standby consumer that it has become the active consumer."""

    consumer: int
    next_offset: int


class Deactivated(NamedTuple):
    """Effect: tell the active consumer that it is on standby from now on."""

    consumer: int


class EndReached(NamedTuple):
    """Effect: tell the consumer that the shard is sealed and ends at `offset`.

    Every message was delivered to this consumer or is acknowledged.
    """

    consumer: int
    offset: int


Notice = CaughtUp | Activated | Deactivated | EndReached
Effect = Deliver | Read | Notice


class WaitReason(Enum):
    """A reason why a subscription delivers nothing.

    Other programs depend on these values, because `magnetar why` prints them. The descriptions are in
    `subscriptions/explain.py`.
    """

    NO_CONSUMER = "no-consumer"
    NO_CREDIT = "no-credit"
    BUFFER_FULL = "slow-connection"
    RATE_LIMIT = "rate-limit"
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
    LEASED = "leased"
    DELAYED_MAX = "delayed-limit"
    BROKER_DELAYED_MAX = "broker-delayed-limit"
    LOST = "connection-lost"
    SUSPECT = "suspect"
    FORMER_FILTER = "former-filter"
    PAUSED = "paused"
    SUBSCRIPTION_RATE = "subscription-rate"
    CONCURRENCY = "concurrency-limit"
    PER_KEY = "per-key-limit"

    # Dispatchers never report the following reasons:
    NO_OWNER = "no-owner"
    NEW_OWNER = "new-owner"
    READ_FAILED = "read-failed"
    NOT_STORED = "not-stored"
    QUOTA = "quota"
    EXPIRED = "expired"
    COMPACTED = "compacted"
    FILTERED = "filtered"
    SEEK = "seek"
    OPEN_TRANSACTION = "open-transaction"
    HELD = "held-by-transaction"
    NO_SUBSCRIPTION = "no-subscription"
    SCHEDULED = "scheduled"
    DEAD_LETTERS = "dead-letters"
    NOTHING_PUBLISHED = "nothing-published"
    ALL_ACKNOWLEDGED = "all-acknowledged"


class Waiting(NamedTuple):
    """One reason for waiting, with the affected consumer (None for all) and, if relevant, a slot or message count."""

    reason: WaitReason
    consumer: int | None = None
    number: int = 0


class DispatchConsumer:
    """The state of one attached consumer.

    Attributes:
        pending: The messages delivered to the consumer that it has neither acknowledged nor nacked.
        paused: Whether its outgoing buffer is full.
        caught_up: Whether it was notified that it has caught up, and has received nothing since.
        at_end: Like `caught_up`, but for the notice that a sealed shard has ended.
        is_lost: Whether its connection broke. It keeps its messages briefly, because it may reconnect.
        suspects: For a queue, the pending messages whose previous consumers disconnected while holding them, and that
            may therefore crash this consumer too. Acknowledged messages are removed lazily.
        suspects_max: The maximum number of suspects that it may hold. A low limit isolates the message that is at
            fault.
        last_delivery: For a queue, the sequence number of the last delivery to this consumer.
        is_unit: See `Dispatch.keep_whole`.
        restriction: Set if the consumer is restricted.
        priority: In a plain queue, it gets messages only while no consumer with a lower number can take them.
    """

    __slots__ = (
        "at_end",
        "caught_up",
        "credits",
        "id",
        "is_lost",
        "is_unit",
        "last_delivery",
        "pacer",
        "paused",
        "pending",
        "priority",
        "restriction",
        "suspects",
        "suspects_max",
    )  # fmt: skip

    def __init__(self, consumer: int) -> None:
        self.id = consumer
        self.credits = Credits()
        self.paused = False
        self.pacer: Pacer = Unpaced()
        self.pending = OffsetSet()
        self.caught_up = False
        self.at_end = False
        self.is_lost = False
        self.suspects: set[int] = set()
        self.suspects_max = 1
        self.last_delivery = self.priority = 0
        self.is_unit: Callable[[LoadedBatch], bool] | None = None
        self.restriction: Restriction | None = None

    def refused(self, batch: LoadedBatch) -> int:
        """Returns a bit set of the batch's messages that the consumer must not receive."""
        if self.restriction is None:
            return 0
        if batch.refused is None or batch.refused[0] != self.restriction:
            each = (self.restriction(one) << (one.first_offset - batch.first_offset) for one in batch.each())
            batch.refused = self.restriction, sum(each)
        return batch.refused[1]

    def portion(self, batch: LoadedBatch, bits: int, messages_max: int) -> int:
        """Returns how many of these messages to deliver: `messages_max`, or all if they are an intact unit."""
        if self.is_unit is not None and 0 < messages_max < bits.bit_count():
            stored, own = batch.narrowed(batch.fitting(bits, messages_max, batch.size_bytes))
            if messages_max < own.bit_count() == stored.count and self.is_unit(stored):
                return stored.count
        return messages_max


class Dispatch:
    """The base class of all dispatchers.

    Attributes:
        position: The lowest offset that has not been examined.
        cursor_epoch: Incremented whenever delivery restarts: on each seek, and each time a stream consumer becomes
            active. Reads and deliveries carry the epoch, so that those from before a restart can be discarded.
        reading: The read in progress. Its result is dropped if the cursor epoch changes before it completes.
        barred: A bit set of the slots (key hashes) that must not be delivered yet. After a split or merge, older
            messages with the same keys may still be unacknowledged in the shard's ancestors, and must be consumed
            first.
        is_consumed: Whether the shard is sealed and all its messages are durably acknowledged.
        held: The messages that transactions hold, as ascending ranges.
        caught_up_from: No consumer is told that it has caught up until the dispatcher has reached this offset.
        gate: Set while the subscription is paused or limited.
    """

    def __init__(self, cursor: CursorView) -> None:
        self.cursor = cursor
        self.cursor_epoch = 1
        self.position = cursor.floor
        self.consumers: dict[int, DispatchConsumer] = {}
        self.batches = LoadedBatches()
        self.reading: Read | None = None
        self.barred = 0
        self.is_consumed = False
        self._next_read: Read | None = None
        self.held: Sequence[tuple[int, int]] = ()
        self.caught_up_from = 0
        self.gate: Gate | None = None
        self._tail_at = -1

    # Events

    def credit(self, consumer: int, messages: int, size_bytes: int) -> None:
        """Adds credit that the consumer has granted. Raises InvalidCredit."""
        self.consumers[consumer].credits.grant(messages, size_bytes)

    def stop(self, consumer: int) -> None:
        """Stops delivering to the consumer. It can still acknowledge or nack the messages that it holds."""
        self.consumers[consumer].credits.is_stopped = True

    def withdraw(self, consumer: int) -> None:
        """Cancels the consumer's remaining credit."""
        credits = self.consumers[consumer].credits
        credits.messages = credits.size_bytes = 0

    def refund(self, consumer: int, messages: int, size_bytes: int) -> None:
        """Restores the consumer's credit for a delivery that was dropped before it was sent."""
        if self.gate is not None:
            self.gate.refund(messages)
        if consumer in self.consumers:
            self.consumers[consumer].credits.refund(messages, size_bytes)

    def pace(self, consumer: int, pacer: Pacer) -> None:
        """Subjects the consumer's deliveries to rate limits."""
        self.consumers[consumer].pacer = pacer

    def keep_whole(self, consumer: int, is_unit: Callable[[LoadedBatch], bool]) -> None:
        """Lets the batches that are units for this consumer overdraw its message credit, and no other batches."""
        self.consumers[consumer].is_unit = is_unit

    def restrict(self, consumer: int, restriction: Restriction | None) -> None:
        """Sets or removes a consumer's restriction."""
        self.consumers[consumer].restriction = restriction

    def filter_replaced(self) -> None:
        """Forgets what depends on the subscription's filter. Batches are read again, so that the new one is applied."""
        self.batches.clear()

    def prioritize(self, consumer: int, priority: int) -> None:
        """Sets `DispatchConsumer.priority`. It must be called before the consumer's first credit."""
        self.consumers[consumer].priority = priority

    def pin(self, consumer: int) -> None:
        """Makes a key-ordered consumer keep its slots while it is busy, and get no others while it is idle."""

    def begin_watch(self) -> bool:
        """Returns whether `end_watch` should be called after BUSY_AFTER_S. See `busy_consumers.py`."""
        return False

    def end_watch(self) -> None:
        """Records that the time since `begin_watch` has passed."""

    def pause(self, consumer: int, paused: bool) -> None:
        """Records whether the consumer's outgoing buffer is full."""
        self.consumers[consumer].paused = paused

    @property
    def has_capacity(self) -> bool:
        """Whether the outgoing buffer of any consumer has capacity."""
        return any(not consumer.paused for consumer in self.consumers.values())

    def loaded(self, read: Read, batches: Sequence[LoadedBatch]) -> None:
        """Accepts the batches of a completed read, in ascending order. Reads from an older cursor epoch are dropped."""
        if read == self.reading:
            self.reading = None
        if read.cursor_epoch == self.cursor_epoch:
            position = self.position
            self.batches.load([batch for batch in batches if batch.end_offset > position or self._needed(batch)])

    def read_failed(self, read: Read) -> None:
        """Records that the read returned nothing. The next pass requests it again."""
        if read == self.reading:
            self.reading = None

    def seek(self, offset: int) -> None:
        """Restarts delivery at the offset to which the cursor was moved."""
        self.cursor_epoch += 1
        self.is_consumed = False
        self._restart(offset)

    def bar(self, slots: int) -> None:
        """Sets the slots that must not be delivered until the shard's ancestors are consumed, as a bit set."""
        self.barred = slots

    @property
    def is_blocked(self) -> bool:
        return self.barred != 0

    def set_held(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Sets the messages that transactions hold."""
        self.held = ranges

    def hold_aborted(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Records that these messages, which `set_held` has released, may be delivered again."""

    def awaits_holds(self) -> bool:
        """Returns whether delivery must pause, because it would repeat or overtake a held message."""
        return False

    def skipped(self) -> None:
        """Records that offsets without messages were passed. As after a delivery, the caught-up notice is due again."""
        for consumer in self.consumers.values():
            consumer.caught_up = False

    def trimmed(self, start_offset: int) -> None:
        """Records that everything below `start_offset` was deleted from the log."""
        self.position = max(self.position, start_offset)

    # Decisions

    def dispatch(self, end_offset: int, bytes_max: int = DISPATCH_BYTES_MAX) -> list[Effect]:
        """Runs one pass and returns its effects in order. `end_offset` is the log's stable offset."""
        effects: list[Effect] = []
        self._next_read = None
        self._plan_deliveries(end_offset, bytes_max, effects)
        if self._next_read is not None and self.reading is None:
            self.reading = self._next_read
            effects.append(self._next_read)
        if self._at_end(end_offset):
            self._tail_at = self.position
            if end_offset >= self.caught_up_from:
                self._notify_caught_up(end_offset, effects)
        return effects

    def end_of_shard(self, end_offset: int) -> list[EndReached]:
        """Returns end-of-shard notices for the consumers that have not had one yet.

        Called for a sealed shard after a pass that produced no effects.
        """
        receivers = self.consumers.values() if self.is_consumed else self._finished(end_offset)
        new = [consumer for consumer in receivers if not consumer.at_end]
        for consumer in new:
            consumer.at_end = True
        return [EndReached(consumer.id, end_offset) for consumer in new]

    def explain(self, end_offset: int) -> list[Waiting]:
        """Returns the reasons why nothing is being delivered, or an empty list if the next pass will deliver."""
        raise NotImplementedError

    def has_more(self, end_offset: int) -> bool:
        """Returns whether messages are left to deliver and no read of them is in progress."""
        return self.reading is None and not self._at_end(end_offset)

    def is_drained(self, end_offset: int) -> bool:
        """Returns True only if a pass is certain to have no effect, so that the caller may skip it."""
        return False

    def check(self, end_offset: int) -> None:
        """Asserts the invariants."""
        self.batches.check()
        assert self.position <= max(end_offset, self.cursor.floor)
        for consumer in self.consumers.values():
            consumer.pending.check()

    # Parts

    def _plan_deliveries(self, end_offset: int, bytes_max: int, effects: list[Effect]) -> None:
        """Appends the deliveries of one pass to `effects`. Sets `_next_read` if a needed batch is not loaded."""
        raise NotImplementedError

    def _restart(self, offset: int) -> None:
        """Forgets the loaded batches and the earlier deliveries, and continues at this offset."""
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
        """Returns the consumers that may receive messages."""
        return self.consumers.values()

    def _finished(self, end_offset: int) -> Iterable[DispatchConsumer]:
        """Returns the consumers that have received everything up to the end of the log."""
        return ()

    def _notify_caught_up(self, end_offset: int, effects: list[Effect]) -> None:
        for consumer in self._receivers():
            if not consumer.caught_up:
                consumer.caught_up = True
                effects.append(CaughtUp(consumer.id, end_offset))

    def _batch_at_position(self, end_offset: int) -> LoadedBatch | None:
        """Returns the batch at the position. Returns None at the end of the log, or after requesting a read of it."""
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

    def _fitting(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int, messages_max: int) -> int:
        """Returns the messages of as many stored batches as fit the consumer's credit, and of at least one."""
        if not consumer.pacer.splits_batches and (consumer.pacer.is_limiting or self.gate is not None):
            messages_max = 1  # The limits would let all messages pass at once.
        return batch.fitting(bits, messages_max, consumer.credits.size_bytes)

    def _skip_acked(self, end_offset: int) -> None:
        """Advances the position to the first unacknowledged offset."""
        self.position = max(self.position, min(self.cursor.next_unacked(self.position), end_offset))

    def _unacked(self, batch: LoadedBatch) -> int:
        """Returns a bit set of the batch's unacknowledged messages."""
        selection = self.cursor.unacked_selection(batch.first_offset, batch.count)
        if selection is None:
            return 0
        return int.from_bytes(selection, "little") if selection else ones(batch.count)

    def _unseen(self, batch: LoadedBatch) -> int:
        """Returns a bit set of the batch's messages that are neither acknowledged nor below the position."""
        seen = max(0, self.position - batch.first_offset)
        return self._unacked(batch) >> seen << seen

    def _paced(self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int) -> int:
        """Returns the longest prefix of these messages that the limits allow now."""
        return lowest(bits, self._within_limits(consumer, batch, bits.bit_count()))

    def _within_limits(self, consumer: DispatchConsumer, batch: LoadedBatch, messages: int) -> int:
        """Returns how many of these messages the limits of the subscription, and those of the consumer, allow now."""
        if self.gate is not None:
            messages = self.gate.allow(self._room(messages), divides=self._divides_for(consumer))
        return consumer.pacer.allow(messages, batch.message_bytes)

    def _room(self, messages_max: int) -> int:
        """Returns an upper bound on the messages that the gate lets pass now."""
        return messages_max if self.gate is None else self.gate.room(0, messages_max)

    def _divides_for(self, consumer: DispatchConsumer) -> bool:
        """Returns whether the consumer can receive a batch in parts."""
        return consumer.pacer.splits_batches

    def _why_gated(self) -> list[Waiting]:
        if (gate := self.gate) is None or self._room(1):
            return []
        if gate.is_paused or gate.wanted:
            return [Waiting(WaitReason.PAUSED if gate.is_paused else WaitReason.SUBSCRIPTION_RATE)]
        return [Waiting(WaitReason.CONCURRENCY, None, gate.places or 0)]

    def _deliver(
        self, consumer: DispatchConsumer, batch: LoadedBatch, bits: int, redeliveries: tuple[int, ...]
    ) -> Deliver:
        messages = bits.bit_count()
        consumer.credits.spend(messages, batch.size_bytes)
        consumer.pacer.spend(messages, batch.message_bytes)
        if self.gate is not None:
            self.gate.spend(messages)
        consumer.caught_up = False
        return Deliver(consumer.id, self.cursor_epoch, batch, _selection(batch, bits), messages, redeliveries)
