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
- Withheld: in a key-ordered queue, set aside behind an earlier message with the same key. See `key_ordered.py`.
- Reserved: in a plain queue, set aside for the consumers that are not restricted. See `queue.py`.

A consumer is *restricted* if it names a former filter of the subscription that rejects some messages of the present
one. It never receives such a message. The message stays unacknowledged until a consumer without a restriction gets it.

A transaction that acknowledges messages *holds* them until it ends. Held messages are not delivered again. If their
consumer leaves, a plain queue passes over them, and a stream or a key-ordered queue waits for the outcome.

A dispatcher does not unpack batches, which may be compressed. To deliver some messages of a batch, it names the whole
batch with a *selection*: a bitmap of the messages that are meant for this consumer. Several deliveries can thus need
the same batch, so `LoadedBatches` caches batches, up to a limit in bytes.

Consecutive small batches that go to one consumer whole and for the first time are delivered as one `LoadedRun`. The
consumer receives exactly what it would receive batch by batch.

Pure: this module does no I/O.
"""

from array import array
from bisect import bisect_right, insort
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from typing import NamedTuple, Protocol

from magnetar.shard.dispatch.flow import Credits, Pacer, Unpaced
from magnetar.shard.dispatch.gate import Gate
from magnetar.shard.dispatch.offset_set import OffsetSet, lowest, ones

LOADED_BYTES_MAX = 4 << 20
"""Maximum bytes of batches that a dispatcher keeps between passes. The result of the last read is always kept."""

DISPATCH_BYTES_MAX = 1 << 20
"""Maximum bytes of batches that one pass delivers. The last batch of a pass may exceed this limit."""

RUN_BATCHES_MIN = 3
RUN_BYTES_MAX = 256 << 10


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


class LoadedBatch:
    """A batch that was read from the log, with the messages from `first_offset` to `end_offset - 1`.

    Attributes:
        slots: The slot (key hash) of each message. Only a key-ordered dispatcher sets this and the next two attributes.
        owners: For each message, the index of the consumer that its slot is assigned to.
        owners_of: The version of the slot assignment from which `owners` was computed.
        refused: The last restriction that was applied to the batch, and its result.
    """

    __slots__ = (
        "count", "data", "end_offset", "first_offset", "owners", "owners_of", "publish_time_us", "refused",
        "size_bytes", "slots",
    )  # fmt: skip

    def __init__(self, first_offset: int, count: int, data: bytes | memoryview, publish_time_us: int = 0) -> None:
        self.first_offset = first_offset
        self.count = count
        self.end_offset = first_offset + count
        self.data = data
        self.size_bytes = len(data)
        self.publish_time_us = publish_time_us
        self.slots: array[int] | None = None
        self.owners = b""
        self.owners_of = -1
        self.refused: tuple[Restriction, int] | None = None

    @property
    def message_bytes(self) -> float:
        """The average stored size of a message."""
        return self.size_bytes / self.count

    def __repr__(self) -> str:
        return f"LoadedBatch({self.first_offset}..{self.end_offset})"


class LoadedRun(LoadedBatch):
    """Consecutive batches that are dispatched like one batch. Only its `parts` have data and publish times."""

    __slots__ = ("parts",)

    def __init__(self, parts: list[LoadedBatch], size_bytes: int) -> None:
        super().__init__(parts[0].first_offset, parts[-1].end_offset - parts[0].first_offset, b"")
        self.parts = parts
        self.size_bytes = size_bytes


Restriction = Callable[[LoadedBatch], int]
"""Returns a bit set of the batch's messages that a consumer must not receive."""


class Deliver(NamedTuple):
    """Effect: send the selected messages of the batch to the consumer.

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

    def singly(self) -> list[Deliver]:
        """Returns a delivery for each batch of a run."""
        assert isinstance(self.batch, LoadedRun)
        return [Deliver(self.consumer, self.cursor_epoch, part, b"", part.count) for part in self.batch.parts]


class Read(NamedTuple):
    """Effect: read entries from this offset and report the result with `loaded` or `read_failed`.

    Only one read is in progress at a time.
    """

    offset: int
    cursor_epoch: int
    tail: bool
    """Whether no sequential read will follow, because this read is at the end of the log or is for a redelivery."""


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


class LoadedBatches:
    """A cache of batches by offset.

    Above LOADED_BYTES_MAX the oldest batches are dropped, but never the batches of the most recent read.
    """

    __slots__ = ("_batches", "_firsts", "size_bytes")

    def __init__(self) -> None:
        self._batches: dict[int, LoadedBatch] = {}
        self._firsts: list[int] = []
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._batches)

    def find(self, offset: int) -> LoadedBatch | None:
        """Returns the batch that contains this offset, or None if that batch is not loaded."""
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
                self.size_bytes += batch.size_bytes
            kept.append(self._batches.pop(batch.first_offset, batch))
        capacity = LOADED_BYTES_MAX - sum([batch.size_bytes for batch in kept])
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

    def run_at(self, offset: int, end_offset: int, bytes_max: int) -> LoadedRun | None:
        """Returns the consecutive batches from exactly this offset on that fit the limits, unless they are too few."""
        parts: list[LoadedBatch] = []
        size_bytes, batch_at = 0, self._batches.get
        while (batch := batch_at(offset)) is not None:
            offset = batch.end_offset
            if offset > end_offset or size_bytes + batch.size_bytes > bytes_max:
                break
            size_bytes += batch.size_bytes
            parts.append(batch)
        return LoadedRun(parts, size_bytes) if len(parts) >= RUN_BATCHES_MIN else None

    def discard_run(self, run: LoadedRun) -> None:
        at = bisect_right(self._firsts, run.first_offset) - 1
        end = at + len(run.parts)
        if self._firsts[end - 1] != run.parts[-1].first_offset:  # Compaction has left overlapping batches.
            for part in run.parts:
                self.discard(part)
            return
        for part in run.parts:
            del self._batches[part.first_offset]
        del self._firsts[at:end]
        self.size_bytes -= run.size_bytes

    def clear(self) -> None:
        self._batches.clear()
        self._firsts.clear()
        self.size_bytes = 0

    def check(self) -> None:
        assert self._firsts == sorted(self._batches)
        assert self.size_bytes == sum(len(batch.data) for batch in self._batches.values())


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
        takes_runs: Whether its deliveries may have a `LoadedRun`.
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
        "takes_runs",
    )  # fmt: skip

    def __init__(self, consumer: int) -> None:
        self.id = consumer
        self.credits = Credits()
        self.paused = False
        self.pacer: Pacer = Unpaced()
        self.pending = OffsetSet()
        self.caught_up = False
        self.at_end = False
        self.is_lost = self.takes_runs = False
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
            batch.refused = self.restriction, self.restriction(batch)
        return batch.refused[1]

    def portion(self, batch: LoadedBatch, bits: int, messages_max: int) -> int:
        """Returns how many of these messages to deliver: `messages_max`, or all if they are an intact unit."""
        if self.is_unit is not None and 0 < messages_max < bits.bit_count() == batch.count and self.is_unit(batch):
            return batch.count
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
        self._runs_from = 0
        """No run is tried below this offset, or each batch of a rejected run would examine the following ones again."""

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

    def allow_runs(self, consumer: int) -> None:
        """Lets the consumer's deliveries have a `LoadedRun`."""
        self.consumers[consumer].takes_runs = True

    def restrict(self, consumer: int, restriction: Restriction | None) -> None:
        """Sets or removes a consumer's restriction."""
        self.consumers[consumer].restriction = restriction

    def filter_replaced(self) -> None:
        """Forgets what depends on the subscription's filter. Batches are read again, so that the new one is applied."""
        self.batches.clear()

    def prioritize(self, consumer: int, priority: int) -> None:
        """Sets `DispatchConsumer.priority`. It must be called before the consumer's first credit."""
        self.consumers[consumer].priority = priority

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
        self._runs_from = 0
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

    def _take_run(self, consumer: DispatchConsumer, end_offset: int, bytes_max: int) -> LoadedRun | None:
        """Removes and returns the run at the position, if the consumer can receive all of it and none is special."""
        if self.position < self._runs_from or consumer.restriction is not None or consumer.pacer.is_limiting:
            return None
        if self.gate is not None:
            return None
        run = self.batches.run_at(self.position, end_offset, min(bytes_max, consumer.credits.size_bytes, RUN_BYTES_MAX))
        if run is None:
            return None
        if not self._is_plain(consumer, run):
            self._runs_from = run.end_offset
            return None
        self.batches.discard_run(run)
        return run

    def _is_plain(self, consumer: DispatchConsumer, run: LoadedRun) -> bool:
        """Returns whether each message of the run is due for its first delivery."""
        return self._unseen(run) == ones(run.count)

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
        selection = b"" if messages == batch.count else bits.to_bytes((batch.count + 7) >> 3, "little")
        return Deliver(consumer.id, self.cursor_epoch, batch, selection, messages, redeliveries)
