"""Deduplication: decides which batches from a shard's producers are new.

Each shard has one table, rebuilt from its log.

Each message has a sequence number, and the `previous` field of each batch holds the last sequence that its producer
sent to the shard before that batch. A batch is *pushed* once it is queued in the log, and *persisted* once it is
durable. A producer *opens* the shard before it sends batches, and again after each reconnect. Each such request is an
*opening*. A named producer gets a higher *epoch* each time its name is registered.

Rules:

1. A producer's batches form a chain. A batch is appended only if its `previous` is the last sequence pushed to the log.
2. A batch whose last sequence is already persisted is a duplicate. A batch that has been pushed but not yet persisted
   is pending, and gets its response once it is persisted. Any other batch is out of order.
3. Opening a producer is a barrier. From then on, batches from lower epochs and from earlier openings are rejected. The
   broker responds to the opening only when all of the producer's pushed batches are persisted. The response is
   therefore final: no batch that was sent earlier can be stored afterwards.
4. The table's stored state depends only on the batches in the log, up to the offset `covered_offset`. It is rebuilt
   from a snapshot and the headers of the batches stored since, so the next owner recognises the same duplicates.
5. Producers that have been idle for a long time are forgotten, but never while a stream has them open or a batch is in
   flight. To continue a forgotten chain, a client must open the producer again.
6. A shard created by a split or merge starts with the sequences that its ancestors stored for each producer (see
   `inherited.py`). A client receives these sequences when it opens the producer, and does not resend the messages that
   they cover. Sequences that the child shard stores itself supersede the inherited ones.
7. A sequence between two remembered batches was never stored, unless an ancestor or another cluster may have stored it.
   The client refuses such a message, which would otherwise be taken for a duplicate.

Pure: this module does no I/O.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import pairwise
from typing import NamedTuple, Protocol

from magnetar.shard.producers.frontier import Frontiers
from magnetar.shard.producers.idempotency import KeyTable

NO_SEQUENCE = -1
NO_OFFSET = -1
PRODUCER_ID_BYTES = 16
KAFKA_ID_PREFIX = b"kafka\0\0\0"
"""Begins the id of a Kafka client's producer."""

BATCHES_REMEMBERED = 16
"""The number of most recent batches per producer whose offsets the table remembers."""

PRODUCERS_MAX = 100_000
"""Maximum number of producers per shard. Above it, the longest idle ones are forgotten early, unnamed producers first.
"""

UNNAMED_IDLE_US = 3_600 * 1_000_000
NAMED_IDLE_US = 7 * 24 * 3_600 * 1_000_000

FORGET_INTERVAL_US = 60 * 1_000_000
"""How often the whole table is searched for idle producers. A table with too many producers is searched sooner."""

_FIELDS = 3  # Fields per remembered batch: first sequence, last sequence, first offset.


class Verdict(Enum):
    APPEND = "append"
    DUPLICATE = "duplicate"
    PENDING = "pending"
    OUT_OF_ORDER = "out of order"
    FENCED = "fenced"
    """A higher epoch of this producer was opened."""
    SUPERSEDED = "superseded"
    """The same epoch was opened again on another handle or stream.

    Unlike FENCED, this is not final, and the client may open the producer again. The newer opening may be only a
    delayed request from a connection that has since died, which must not terminate the producer.
    """
    MUST_OPEN = "must open"


_APPEND = Verdict.APPEND


class ChainLink(Protocol):
    """A batch's sequence numbers and the last sequence of the producer's previous batch, from the batch's header."""

    @property
    def producer_id(self) -> bytes: ...
    @property
    def previous(self) -> int: ...
    @property
    def last(self) -> int: ...


class StoredBatch(NamedTuple):
    """A stored batch: its first and last sequence, and the offset of its first message."""

    first_sequence: int
    last_sequence: int
    first_offset: int


class InheritedSequence(NamedTuple):
    """The last sequence that a shard's ancestors stored for a producer in these slots, and that sequence's epoch."""

    first_slot: int
    last_slot: int
    last_sequence: int
    stored_epoch: int


class LastStored(NamedTuple):
    """What has been stored for a producer. This is the response to opening the producer.

    Attributes:
        sequence: The last sequence stored in this shard, or -1 if there is none.
        recent: The most recent batches in this shard, newest last.
        epoch: The epoch under which `sequence` was stored, or 0 if there is none.
        inherited: The sequences beyond `sequence` that the shard's ancestors stored.
    """

    sequence: int
    recent: list[StoredBatch]
    epoch: int
    inherited: tuple[InheritedSequence, ...] = ()


class PersistedBatch(NamedTuple):
    """A batch that became durable, or was found in the log."""

    producer_id: bytes
    epoch: int
    first_sequence: int
    last_sequence: int
    first_offset: int


@dataclass(frozen=True, slots=True)
class ProducerState:
    """A producer in a snapshot."""

    producer_id: bytes
    epoch: int
    last_sequence: int
    last_time_us: int
    recent: tuple[StoredBatch, ...]
    stored_epoch: int
    """The epoch under which `last_sequence` was stored. `epoch` may belong to a later opening."""
    inherited: tuple[InheritedSequence, ...] = ()
    """The inherited sequences beyond `last_sequence`, in ascending slot order."""
    inherited_last: int = 0
    """The highest inherited sequence, if it may lie between two batches of `recent`. Otherwise 0."""

    @property
    def named(self) -> bool:
        return self.epoch > 0


@dataclass(frozen=True, slots=True)
class ProducerOpened:
    """The result of opening a producer.

    Attributes:
        ready: Whether the broker may respond now. If not, `ProducerTable.persisted` returns the opening when the
            response is due.
        superseded: An earlier opening that was waiting for its response and will not get one, or 0 if there is none.
    """

    ready: bool
    superseded: int = 0


class StaleOpening(Exception):
    """The producer was opened with a higher epoch, or again with the same epoch."""

    def __init__(self, epoch: int, known_epoch: int) -> None:
        super().__init__(f"a newer connection uses this producer (epoch=`{known_epoch}` refused=`{epoch}`)")
        self.fenced = known_epoch > epoch


class _Producer:
    """The table's state for one producer.

    Attributes:
        opening: The newest opening, or 0 if there has been none since this table was built.
        waiting: Whether the newest opening is still waiting for its response.
        attached: Whether the newest opening's handle is still open.
        pushed: The last sequence appended to the log. `persisted <= pushed` always holds.
        in_flight: The number of batches that are pushed but not yet persisted.
        stored_epoch: The epoch under which `persisted` was stored.
        recent: The most recently persisted batches as a flat array of triples, oldest first.
        inherited: The sequences inherited when the shard was created. `still_inherited` drops the entries that
            `persisted` has reached.
        inherited_last: The highest sequence that `inherited` ever had, or 0.
    """

    __slots__ = (
        "attached",
        "epoch",
        "in_flight",
        "inherited",
        "inherited_last",
        "last_time_us",
        "opening",
        "persisted",
        "pushed",
        "recent",
        "stored_epoch",
        "waiting",
    )

    def __init__(self, epoch: int, now_us: int) -> None:
        self.epoch = epoch
        self.stored_epoch = 0
        self.opening = 0
        self.waiting = False
        self.attached = False
        self.pushed = NO_SEQUENCE
        self.persisted = NO_SEQUENCE
        self.in_flight = 0
        self.recent = array("q")
        self.inherited: tuple[InheritedSequence, ...] = ()
        self.inherited_last = 0
        self.last_time_us = now_us

    @property
    def forgettable(self) -> bool:
        return not self.attached and not self.waiting and self.in_flight == 0

    def remember(self, first_sequence: int, last_sequence: int, first_offset: int) -> None:
        self.persisted = last_sequence
        recent = self.recent
        recent.extend((first_sequence, last_sequence, first_offset))
        if len(recent) > BATCHES_REMEMBERED * _FIELDS:
            del recent[:_FIELDS]

    def still_inherited(self) -> tuple[InheritedSequence, ...]:
        if self.inherited:
            self.inherited = tuple(part for part in self.inherited if part.last_sequence > self.persisted)
        return self.inherited

    def inherited_in_gaps(self) -> int:
        return self.inherited_last if self.recent and self.inherited_last > self.recent[1] else 0

    def batches(self) -> Iterator[StoredBatch]:
        return _batches(self.recent)


def _batches(recent: Sequence[int]) -> Iterator[StoredBatch]:
    for at in range(0, len(recent), _FIELDS):
        yield StoredBatch(recent[at], recent[at + 1], recent[at + 2])


class ProducerTable:
    """The deduplication state of one shard's producers. Implements the rules in the module docstring."""

    def __init__(self, covered_offset: int = 0, producers_max: int = PRODUCERS_MAX) -> None:
        self._producers: dict[bytes, _Producer] = {}
        self._producers_max = producers_max
        self._opened_at_parents: dict[bytes, int] = {}
        self._next_forget_us = 0
        self.covered_offset = covered_offset
        """`states` includes every batch below this offset, and none above it."""
        self.frontiers = Frontiers()
        """The deduplication state of the replicated batches below `covered_offset`."""
        self.keys: KeyTable | None = None
        """The idempotency keys, if the shard has seen any."""

    def __len__(self) -> int:
        return len(self._producers)

    # --- opening ---

    def open(self, producer_id: bytes, epoch: int, opening: int, now_us: int) -> ProducerOpened:
        """Opens a producer and begins a new chain. `opening` increases with each Open request that the broker receives.

        Raises StaleOpening if a higher epoch, or a later opening of the same epoch, came first.
        """
        self._opened_at_parents.pop(producer_id, None)
        producer = self._producers.get(producer_id)
        if producer is None:
            producer = self._producers[producer_id] = _Producer(epoch, now_us)
        if (epoch, opening) < (producer.epoch, producer.opening):
            raise StaleOpening(epoch, producer.epoch)
        superseded = producer.opening if producer.waiting else 0
        producer.epoch = epoch
        producer.opening = opening
        producer.attached = True
        producer.waiting = producer.in_flight > 0
        producer.last_time_us = max(producer.last_time_us, now_us)
        return ProducerOpened(ready=not producer.waiting, superseded=superseded)

    def knows(self, producer_id: bytes, epoch: int) -> bool:
        """Returns whether this exact epoch was already opened in this table or in a parent table that it continues."""
        producer = self._producers.get(producer_id)
        is_opened = producer is not None and producer.epoch == epoch and producer.opening > 0
        return is_opened or self._opened_at_parents.get(producer_id) == epoch

    def continue_from(self, parents: Iterable[ProducerTable]) -> None:
        """Takes over the opened epochs from the tables of the parent shards. Must be called before the first opening.

        This applies when the broker that owned the parents has split or merged them and now serves this child. A table
        normally has to check each epoch in the metadata store, in case a newer connection was opened on another broker.
        Here no other broker owned the parents in between. A newer connection for a producer name was therefore either
        opened in the parent tables, or has yet to open the child, and will fence the older connection when it does.
        """
        for parent in parents:
            for producer_id, producer in parent._producers.items():
                if producer.opening and producer.epoch > self._opened_at_parents.get(producer_id, 0):
                    self._opened_at_parents[producer_id] = producer.epoch

    def last_stored(self, producer_id: bytes) -> LastStored:
        """Returns the response to an opening that is ready."""
        producer = self._producers.get(producer_id)
        if producer is None:
            return LastStored(NO_SEQUENCE, [], 0)
        inherited = producer.still_inherited()
        return LastStored(producer.persisted, list(producer.batches()), producer.stored_epoch, inherited)

    def gaps_above(self, producer_id: bytes) -> int | None:
        """Returns the sequence above which rule 7 applies, or None if the shard has messages from another cluster."""
        producer = self._producers.get(producer_id)
        return None if producer is None or self.frontiers.steps() else producer.inherited_last

    def close(self, producer_id: bytes, opening: int) -> None:
        """Records that the handle of this opening is closed. A later opening is not affected."""
        producer = self._producers.get(producer_id)
        if producer is not None and producer.opening == opening:
            producer.attached = False
            producer.waiting = False

    # --- batches ---

    def decide(self, header: ChainLink, epoch: int, opening: int) -> Verdict:
        """Decides what to do with a batch sent through this opening. Only `push` changes the table."""
        producer = self._producers.get(header.producer_id)
        if producer is None:
            return Verdict.MUST_OPEN
        if opening != producer.opening:
            return self._stale(producer, epoch)
        if header.last <= producer.persisted:
            return Verdict.DUPLICATE
        if header.last <= producer.pushed:
            return Verdict.PENDING
        if header.previous == producer.pushed:
            return _APPEND
        # If no sequence is known, the producer was dropped from the table, by this owner or by an earlier one.
        return Verdict.MUST_OPEN if producer.pushed == NO_SEQUENCE else Verdict.OUT_OF_ORDER

    def _stale(self, producer: _Producer, epoch: int) -> Verdict:
        if producer.opening == 0:
            return Verdict.MUST_OPEN
        return Verdict.FENCED if epoch < producer.epoch else Verdict.SUPERSEDED

    def last_pushed(self, producer_id: bytes) -> int:
        """The last sequence appended to the log; it may not be persisted yet."""
        producer = self._producers.get(producer_id)
        return NO_SEQUENCE if producer is None else producer.pushed

    def push(self, header: ChainLink) -> None:
        """Records that the batch is appended to the log. Call this directly after `decide` has returned APPEND."""
        producer = self._producers[header.producer_id]
        assert header.previous == producer.pushed < header.last
        producer.pushed = header.last
        producer.in_flight += 1

    def persisted(self, batches: Sequence[PersistedBatch], end_offset: int, now_us: int) -> list[int]:
        """Records that pushed batches, given in log order, are durable and that the log now ends at `end_offset`.

        Returns the openings to which the broker may now respond.
        """
        ready = []
        producers = self._producers
        for producer_id, epoch, first_sequence, last_sequence, first_offset in batches:
            producer = producers[producer_id]
            producer.remember(first_sequence, last_sequence, first_offset)
            producer.stored_epoch = epoch
            producer.last_time_us = now_us
            producer.in_flight -= 1
            if producer.waiting and producer.in_flight == 0:
                producer.waiting = False
                ready.append(producer.opening)
        self.covered_offset = end_offset
        return ready

    def stored_elsewhere(self, producer_id: bytes, sequence: int, time_us: int) -> None:
        """Records that the log has the copy of a message that this named producer has published in another cluster.

        The sequence marks of Pulsar's producers, which likewise have no batches of their own, also rise in this way.
        """
        producer = self._producers.setdefault(producer_id, _Producer(1, time_us))
        if not producer.in_flight and sequence > producer.persisted:
            producer.persisted = producer.pushed = sequence
            producer.stored_epoch = producer.stored_epoch or 1
            producer.last_time_us = max(producer.last_time_us, time_us)

    def note(self, note_id: bytes, number: int, now_us: int, *, is_held: bool) -> None:
        """Keeps a number like the sequence of an unnamed producer, until it has not been held for UNNAMED_IDLE_US.

        `last_pushed` returns it, and NO_SEQUENCE removes it. Only the next snapshot makes the change durable.
        """
        if number == NO_SEQUENCE:
            self._producers.pop(note_id, None)
            return
        producer = self._producers.get(note_id) or self._producers.setdefault(note_id, _Producer(0, now_us))
        producer.persisted = producer.pushed = number
        producer.attached, producer.last_time_us = is_held, now_us

    def first_offset(self, producer_id: bytes, first_sequence: int, last_sequence: int) -> int:
        """Returns the offset of `first_sequence` if one remembered batch contains the whole range, otherwise -1."""
        producer = self._producers.get(producer_id)
        if producer is not None:
            for batch in producer.batches():
                if batch.first_sequence <= first_sequence and last_sequence <= batch.last_sequence:
                    return batch.first_offset + first_sequence - batch.first_sequence
        return NO_OFFSET

    # --- rebuilding ---

    def restore(self, states: Iterable[ProducerState]) -> None:
        """Loads producers from a snapshot that covers the log up to `covered_offset`."""
        for state in states:
            producer = self._producers[state.producer_id] = _Producer(state.epoch, state.last_time_us)
            for batch in state.recent:
                producer.remember(*batch)
            producer.persisted = producer.pushed = state.last_sequence
            producer.stored_epoch = state.stored_epoch
            producer.inherited = state.inherited
            producer.inherited_last = max([state.inherited_last, *(part.last_sequence for part in state.inherited)])

    def replay(self, batch: PersistedBatch, end_offset: int, time_us: int) -> None:
        """Applies a batch from the log that ends at `end_offset`. A batch below `covered_offset` is ignored."""
        if batch.first_offset < self.covered_offset:
            return
        producer = self._producers.get(batch.producer_id)
        if producer is None:
            producer = self._producers[batch.producer_id] = _Producer(batch.epoch, time_us)
        if batch.first_sequence <= producer.persisted:
            del producer.recent[:]  # The producer was forgotten and then continued at a lower sequence.
        producer.epoch = max(producer.epoch, batch.epoch)
        producer.stored_epoch = batch.epoch
        producer.remember(batch.first_sequence, batch.last_sequence, batch.first_offset)
        producer.pushed = batch.last_sequence
        producer.last_time_us = max(producer.last_time_us, time_us)
        self.covered_offset = end_offset

    def states(self) -> Iterator[ProducerState]:
        """Returns the state of every producer that has batches in this shard or its ancestors.

        The result reflects `covered_offset` at the time of the call.
        """
        held = [
            (
                i,
                p.epoch,
                p.persisted,
                p.last_time_us,
                p.recent[:],
                p.stored_epoch,
                p.still_inherited(),
                p.inherited_in_gaps(),
            )
            for i, p in self._producers.items()
            if p.persisted != NO_SEQUENCE or p.inherited
        ]
        return (
            ProducerState(i, epoch, last, time_us, tuple(_batches(recent)), stored_epoch, inherited, in_gaps)
            for i, epoch, last, time_us, recent, stored_epoch, inherited, in_gaps in held
            if last != NO_SEQUENCE or inherited
        )

    # --- forgetting ---

    def forget(self, now_us: int) -> int:
        """Drops producers that were idle for too long, and the longest idle ones if there are too many.

        Returns how many it dropped.
        """
        excess = len(self._producers) - self._producers_max
        if now_us < self._next_forget_us and excess <= 0:
            return 0
        expired = [i for i, p in self._producers.items() if p.forgettable and now_us >= self._expires_us(p)]
        if excess > len(expired):
            expired = self._longest_idle(excess)
        for producer_id in expired:
            del self._producers[producer_id]
        self._next_forget_us = now_us + FORGET_INTERVAL_US
        return len(expired)

    def _longest_idle(self, count: int) -> list[bytes]:
        idle = [(p.epoch > 0, p.last_time_us, i) for i, p in self._producers.items() if p.forgettable]
        return [producer_id for _, _, producer_id in sorted(idle)[:count]]

    @staticmethod
    def _expires_us(producer: _Producer) -> int:
        return producer.last_time_us + (NAMED_IDLE_US if producer.epoch > 0 else UNNAMED_IDLE_US)

    def check(self) -> None:
        """Asserts the invariants."""
        for producer in self._producers.values():
            assert producer.persisted <= producer.pushed
            assert producer.in_flight >= 0
            assert (producer.in_flight == 0) == (producer.persisted == producer.pushed)
            assert not producer.waiting or producer.in_flight > 0
            batches = list(producer.batches())
            assert len(batches) <= BATCHES_REMEMBERED
            assert all(a.last_sequence < b.first_sequence for a, b in pairwise(batches))
            assert all(a.first_offset < b.first_offset < self.covered_offset for a, b in pairwise(batches))
