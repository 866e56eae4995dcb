"""Produces to one shard: queues batches, sends them to the shard's broker, and resends them if necessary.

A batch waits in the *outbox* (`batching.py`) until it is sent, and then in the *chain* (`inflight.py`) until it is
stored. It never moves back. When a split or merge replaces the shard, its batches move, in order, to the outboxes of
other shard producers. Batches are encoded when the connection is ready to send them.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Protocol

from magnetar.client._core.stored_sequences import StoredSequences
from magnetar.client._producer.batching import Batch, Batching, PendingBatches
from magnetar.client._producer.inflight import Known, ParentRange, ProducerChain, covered_by_parents
from magnetar.client._producer.repeats import without_repeats
from magnetar.client._producer.sequences import left_out
from magnetar.client._producer.topic_rules import without_mixed_keys
from magnetar.client._transport.broker_error import (
    OF_ONE_BATCH,
    QUOTA_EXCEEDED,
    REPEATED,
    BrokerError,
    unavailable,
)
from magnetar.client._transport.connection import ProduceStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext, ShardLink
from magnetar.client.errors import ClusterUnavailable, MagnetarError, MessageTooLarge, QuotaExceeded
from magnetar.v1 import broker_pb2
from magnetar.v1.common_pb2 import ERROR_REASON_INVALID_ARGUMENT

BATCHES_IN_FLIGHT = 4
"""With this many batches in flight, a batch that is not full keeps accepting messages until a response arrives."""


class ShardProducerOwner(Protocol):
    """The interface that a producer provides to its shard producers.

    Attributes:
        next_sequence: The next sequence number for messages that the application does not number. All shards share this
            counter.
        counted: Whether a message that the application did not number has been sent.
        keyless_slot: The slot of all keyless messages, or None if each batch has its own.
        waiting: The number of senders that wait for capacity.
        throttled_at: The event loop time at which a broker last reported that a rate limit delays its responses.
    """

    producer_id: bytes
    epoch: int
    exclusive_epoch: int
    name: str
    codec: int
    extensions: Sequence[tuple[int, bytes]]
    batching: Batching
    next_sequence: int
    counted: bool
    keyless_slot: int | None
    waiting: int
    throttled_at: float

    def batches_ended(self, batches: Sequence[Batch]) -> None:
        """Reports that these batches were stored or have failed."""

    def replaced(self, batch: Batch, parts: Sequence[Batch]) -> None:
        """Reports that a batch was divided into these parts."""

    def remembers(self, sequence: int) -> bool:
        """Returns whether some shard has recently stored a message with this sequence number."""

    def sends_keys(self) -> None:
        """Reports that a batch has keys."""

    def shard_lost(self) -> None:
        """Reports that a shard producer lost its handle."""

    def shard_responded(self) -> None:
        """Reports that a closing shard producer has received responses for everything that it sent."""

    def shard_failed(self, refused: BrokerError) -> None:
        """Reports a permanent failure, which ends the producer."""


class ShardProducer(ShardLink[ProduceStream]):
    """Sends one producer's batches to the owner of one shard, and resends unconfirmed batches after a reconnect."""

    publishes = True

    def __init__(
        self, cluster: LinkContext[ProduceStream], topic: str, location: ShardLocation, owner: ShardProducerOwner
    ) -> None:
        super().__init__(cluster, topic, location.shard_id, location.owner)
        self.chain = ProducerChain()
        self.outbox = PendingBatches(location.shard_id, owner.batching, self._begun)
        self.was_opened = asyncio.Event()
        """Set when the broker has responded to an open request, or the shard producer has ended."""
        self.closing = False
        """Whether the shard was split or merged, so that this object only waits for outstanding responses."""
        self.quota: BrokerError | None = None
        """The quota error for which the broker is holding producers back, or None if none is known."""
        self.sent_tag = b""
        self._producer = owner
        self._batches_max = math.inf
        """The limit on batches in flight. A repeated idempotency key lowers it, and each stored batch raises it.

        The broker drops all batches behind a repeat, so without this limit every repeat would resend a whole window.
        """

    @property
    def serves(self) -> bool:
        """Whether the handle is open and the broker is not known to be unresponsive."""
        return self.chain.open and not self.closing and not self.silent

    @property
    def unanswered(self) -> bool:
        """Whether the handle is open and has batches that await a response."""
        return self.chain.open and self.chain.batches > 0

    # --- sending ---

    def wake(self, *, at_once: bool = False) -> None:
        """Notifies the stream that there may be a batch to send."""
        self._expect_progress()
        if self._task is None:
            self.start()
        if self.chain.open and isinstance(self._stream, ProduceStream):
            self._stream.wake(self._number, at_once=at_once)

    def _begun(self, batch: Batch) -> None:
        if self._producer.keyless_slot is not None:
            batch.slot = self._producer.keyless_slot  # Applies even if the batch's first message has a key.
        if self._producer.waiting:
            batch.due = True  # Lingering is pointless, because the budget is used up and no more messages can be added.
        if batch.due or self.outbox.next_size():  # Either this batch or an earlier one is ready to send.
            self.wake()
        if not batch.due:
            self._loop.call_later(self._producer.batching.linger, self._linger_over, batch)

    def _linger_over(self, batch: Batch) -> None:
        if not batch.due:
            batch.due = True
            self.wake()

    def flush(self) -> None:
        """Sends the open batch without waiting for more messages from this or other producers."""
        if self.outbox:
            self.outbox.open.due = True
            self.wake(at_once=True)

    def next_size(self) -> int:
        if not self.chain.open or self.closing or self.chain.batches >= self._batches_max:
            return 0
        size = self.chain.resend_size() or self.outbox.next_size(full=self.chain.batches >= BATCHES_IN_FLIGHT)
        return size if size and self.chain.fits(size) else 0

    @property
    def is_awaited(self) -> bool:
        return self.outbox.is_awaited

    def next_batch(self) -> bytes | None:
        if self.chain.resend_size():
            return self._sending(self.chain.resend())
        while self.outbox.next_size():
            batch = self._new_part(self.outbox.take())
            if batch is not None and self._encoded(batch):
                self.chain.sent(batch)
                return self._sending(batch)
        return None

    def _sending(self, batch: Batch) -> bytes:
        """Returns the data of the chain's newest batch."""
        self.sent_tag = batch.tag
        return batch.data

    def _encoded(self, batch: Batch) -> bool:
        producer = self._producer
        if not batch.numbered:
            batch.first = producer.next_sequence
            producer.counted = True
        producer.next_sequence = max(producer.next_sequence, batch.first + batch.count)
        try:
            self._encode(batch, self.chain.sent_last)
        except ValueError as error:
            batch.failed(MessageTooLarge(f"a batch cannot be encoded: {error}"))
            producer.batches_ended([batch])
            return False
        return True

    def _encode(self, batch: Batch, previous: int) -> None:
        producer = self._producer
        if batch.keys:
            producer.sends_keys()
        batch.encode(
            producer_id=producer.producer_id,
            epoch=producer.epoch,
            previous=previous,
            codec=producer.codec,
            extensions=producer.extensions,
        )

    def _new_part(self, batch: Batch) -> Batch | None:
        """Returns the batch if all its messages are new.

        Otherwise divides it and returns None: the new parts go back to the outbox, and the other parts are not sent.
        """
        runs = self.chain.runs(batch, self._producer.remembers)
        if len(runs) == 1 and runs[0][0] is Known.NEW:
            return batch
        parts = batch.divide([(self.shard_id, indices) for _, indices in runs])
        self._producer.replaced(batch, parts)
        for (known, _), part in zip(runs, parts, strict=True):
            match known:
                case Known.SENT:
                    self._producer.batches_ended(self.chain.respond_later(part))
                case Known.IN_PARENT:
                    part.stored(None)
                    self._producer.batches_ended([part])
                case Known.LEFT_OUT:
                    part.failed(left_out(part.first, self.chain.sent_last))
                    part.numbered = False  # No later message can make this failure worse, so the producer continues.
                    self._producer.batches_ended([part])
        new = [part for (known, _), part in zip(runs, parts, strict=True) if known is Known.NEW]
        self.outbox.put_first(new)
        return None

    # --- what the broker sends ---

    def opened(self, opened: broker_pb2.ProducerOpened) -> None:
        recent = [StoredSequences(s.first_sequence, s.last_sequence, s.first_offset) for s in opened.recent]
        parents = [ParentRange(p.first_slot, p.last_slot, p.last_sequence, p.stored_epoch) for p in opened.parents]
        producer = self._producer
        producer.next_sequence = max(producer.next_sequence, opened.last_sequence + 1)
        for parent in parents:
            producer.next_sequence = max(producer.next_sequence, parent.last + 1)
        if 0 < opened.stored_epoch < producer.epoch:
            # The shard's last messages come from an earlier producer with the same name. This producer may have got its
            # first sequence number from a former owner of the shard, which did not know of those messages. Both
            # producers would then use the same numbers, so renumber this producer's batches.
            producer.next_sequence = self.chain.renumber(opened.last_sequence, producer.next_sequence)
        self.chain.gaps_above = opened.gaps_above if opened.HasField("gaps_above") else None
        ended = self.chain.opened(opened.last_sequence, recent, opened.window_bytes, parents)
        ended += self._end_covered(opened, parents)
        if ended:
            self._progressed()
        producer.batches_ended(ended)
        self._cluster.admitted.set()
        self.was_opened.set()
        self.wake()

    def _end_covered(self, opened: broker_pb2.ProducerOpened, parents: Sequence[ParentRange]) -> list[Batch]:
        """Completes the batches that moved here from a parent shard and are stored there. The rest are sent here.

        A batch may also have been sent to this shard itself, moved away, and moved back. That happens if a broker with
        stale metadata briefly reports the shards of a deleted topic with the same name.
        """
        epoch = self._producer.epoch

        def is_stored(batch: Batch) -> bool:
            if batch.sent_to == self.shard_id:
                return batch.parent_last <= opened.last_sequence and opened.stored_epoch == epoch
            return covered_by_parents(batch, parents, epoch)

        covered = self.outbox.remove_stored(is_stored)
        for batch in covered:
            batch.stored(None)
        return covered

    def stored(self, stored: StoredSequences) -> None:
        ended = self.chain.store(stored)
        if ended:
            self._batches_max += len(ended)
            self._progressed()
            self._producer.batches_ended(ended)
        if self.closing and not self.unanswered:
            self._producer.shard_responded()
        elif self.outbox or self.chain.resend_size():
            self.wake()

    def queue_advanced(self) -> None:
        """Treats the wait for a batch's turn like a rate limit, during which the timeout does not run."""
        self.windowed(self.chain.window, throttled=True)

    def windowed(self, window_bytes: int, *, throttled: bool) -> None:
        if throttled:
            self._producer.throttled_at = self._loop.time()
            self._progressed()
        self.chain.window = window_bytes
        self.wake()

    def ended(self, refused: BrokerError, sequence: int = -1) -> None:
        rejected: list[Batch] = []
        if refused.reason == REPEATED:
            self._batches_max = BATCHES_IN_FLIGHT
            refused.one_batch = True
            if refused.repeats:
                rejected = self._replace(sequence, lambda batch: without_repeats(batch, refused.repeats, self.topic))
        elif refused.reason == ERROR_REASON_INVALID_ARGUMENT and self.chain.replace(sequence, self._separated):
            refused.one_batch = True
        elif sequence >= 0 and refused.reason in OF_ONE_BATCH:
            rejected = self.chain.reject(sequence, refused.public())
            refused.one_batch = bool(rejected)
        if refused.reason == QUOTA_EXCEEDED:
            self.quota = refused
        super().ended(refused, sequence)
        if rejected:
            self._progressed()
            self._producer.batches_ended(rejected)

    def _replace(self, sequence: int, divide: Callable[[Batch], list[Batch]]) -> list[Batch]:
        """Divides the rejected batch that starts at `sequence`, and returns the parts that are not resent."""
        parts: list[Batch] = []

        def encoded(batch: Batch) -> list[Batch]:
            parts.extend(divide(batch))
            if not parts[-1].ended:
                self._encode(parts[-1], parts[-1].first - 1)
            self._producer.replaced(batch, parts)
            return parts

        self.chain.replace(sequence, encoded)
        return [part for part in parts if part.ended]

    def _separated(self, batch: Batch) -> list[Batch]:
        """Returns the parts in which to resend a rejected batch, so that a keyless message fails no other message."""
        parts = without_mixed_keys(batch)
        for part in parts:
            self._encode(part, part.first - 1)
        if parts:
            self._producer.replaced(batch, parts)
        return parts

    # --- the connection ---

    def _open(self, stream: ProduceStream) -> int:
        number = stream.add(self)
        stream.open(
            broker_pb2.OpenProducer(
                handle=number,
                topic=self.topic,
                shard_id=self.shard_id,
                producer_id=self._producer.producer_id,
                epoch=self._producer.epoch,
                name=self._producer.name,
                exclusive_epoch=self._producer.exclusive_epoch,
                knows_refused_repeats=True,
                knows_key_partitions=True,
            )
        )
        return number

    def _close(self, stream: ProduceStream, *, opens_again: bool) -> None:
        stream.close(self._number)

    def _lost(self) -> None:
        self.chain.lost()
        self._producer.shard_lost()

    def _failed(self, refused: BrokerError) -> None:
        self._producer.shard_failed(refused)

    def _waiting(self) -> bool:
        """Returns whether the shard producer is waiting for the broker. A lingering batch does not count."""
        return bool(self.chain) or self.outbox.next_size() > 0

    def _may_reconnect_later(self) -> bool:
        return self.was_opened.is_set() and not (self.chain or self.outbox or self._producer.exclusive_epoch)

    def _progressed(self) -> None:
        self.quota = None
        super()._progressed()

    def _cause(self) -> BrokerError:
        if self._stream is not None and self._stream.waits_for_turn(self._number):
            return unavailable(
                "a batch waits for its turn behind others that the broker has not stored: see `magnetar cluster "
                f"health` (broker=`{self._stream.address}`)"
            )
        return super()._cause()

    def _timed_out(self, refused: BrokerError) -> None:
        """Fails all batches for this shard. Failing only the first batch would let later batches overtake it."""
        in_flight = bool(self.chain)
        outcome = (
            "the outcome is unknown: messages may or may not be stored" if in_flight else "the messages are not stored"
        )
        waited = f"nothing was confirmed within {self._cluster.timeout_s:g} s, {outcome}"
        error: MagnetarError
        if self.quota is not None:
            error = QuotaExceeded(f"{waited}: {self.quota.message}")
        else:
            error = ClusterUnavailable(
                f"{waited} (topic=`{self.topic}` shard=`{self.shard_id}` last_error=`{refused.message}`)"
            )
        self.fail(error)
        self._reopen(unavailable("the client's timeout has passed"))

    # --- shutdown ---

    def abandon(self) -> None:
        super().abandon()
        self.was_opened.set()

    def fail(self, error: MagnetarError) -> None:
        """Fails all batches, oldest first."""
        batches = self.take_all()
        for batch in batches:
            batch.failed(error)
        self._producer.batches_ended(batches)

    def take_all(self) -> list[Batch]:
        """Removes and returns all batches, oldest first."""
        return [*self.chain.take_all(), *self.outbox.take_all()]

    def pending(self) -> list[Batch]:
        """Returns all batches, oldest first."""
        return [*self.chain.pending(), *self.outbox.pending()]
