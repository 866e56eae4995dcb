"""One producer of a Pulsar client, open at one shard.

1. Each Send becomes one batch. The listener numbers the batches itself, because a client's sequence ids may restart,
   repeat or interleave, and the shard would take such batches for duplicates.
2. Receipts follow the order of the Sends, and each is sent once its Send and all earlier ones are durable.
3. With deduplication, a Send is dropped if neither its first nor its highest sequence id exceeds the producer's marks
   (`wire/pulsar/extension.py`). The marks of a new opening come only from durable batches.
4. Once a Send is refused or the shard stops accepting, later Sends are dropped. The client gets its outstanding
   receipts, and is then told to close the producer. It opens the producer again, and resends the rest in order.
5. The chunks of a message are stored together, and count as one Send for deduplication. See `chunks.py`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from hashlib import blake2b
from itertools import takewhile

from magnetar.broker_api.admission import Permit
from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.policy import policy_of
from magnetar.node.rpc import RpcError, unavailable
from magnetar.pulsar.ids import ledger_id, whole_entry
from magnetar.pulsar.producers import mixed_keys
from magnetar.pulsar.producers.chunks import HeldBytes, HeldSends
from magnetar.pulsar.protocol.client import NO_REQUEST, PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import FRAME_PADDING_BYTES, frame
from magnetar.pulsar.topics import Partition
from magnetar.pulsar.translation.inward import Incoming
from magnetar.pulsar.unloading import closers_at
from magnetar.rpc.message_sizes import ORDINARY_BATCH_BYTES, ORDINARY_BODY_BYTES
from magnetar.shard.limits.accounts import UNLIMITED
from magnetar.shard.producers.dedup import NO_SEQUENCE, PRODUCER_ID_BYTES, LastStored
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import PULSAR, BatchHeader, encode_batch, parse_header
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import encode_details, mark_ids

WAITING_MAX = 10_000
"""With this many Sends of a producer awaiting their receipts, its connection is not read."""
CHUNK_WAIT_S = 60.0
"""How long Sends are held without a further chunk. A client that has given up a message does not say so."""

_SLOT_STEP = 40_503
"""Spreads consecutive batches without keys over the slots. It is the number of slots divided by the golden ratio."""
_DUPLICATE = pb.MessageId(ledger=-1, entry=-1)


def table_id(name: str) -> bytes:
    """Returns the id under which shards know the producer with this name."""
    return blake2b(name.encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-pulsar").digest()


class _Waiting:
    """A Send that has no receipt yet.

    Attributes:
        marks: Its own sequence marks, if it was deduplicated.
        is_held: Whether it has been neither passed to the log nor dropped as a duplicate.
        id: The id in its receipt, once it is known.
        last: The Send with the last chunk of its message, if it is an earlier chunk.
    """

    __slots__ = ("highest_sequence", "id", "is_held", "last", "marks", "sequence")

    def __init__(self, send: pb.Send) -> None:
        self.sequence, self.highest_sequence, self.is_held = send.sequence, send.highest_sequence, True
        self.marks: tuple[int, int] | None = None
        self.id: pb.MessageId | None = None
        self.last: _Waiting | None = None


class Producer:
    """Implements `ProducerPort`, with the rules in the module docstring.

    Attributes:
        accepts: Whether `append` may be called.
        failure: Why the shard has stopped the producer.
        on_close: Called once, when the producer has left the shard.
    """

    epoch = 0
    is_scheduler = False

    def __init__(
        self,
        broker: BrokerApi,
        client: PulsarClient,
        request: pb.OpenProducer,
        partition: Partition,
        shard: ServedShard,
        held_bytes: HeldBytes,
    ) -> None:
        self.request, self.name, self.shard, self.client = request, request.name, shard, client
        self.software, self.labels = client.software, dict[str, str]()
        self.producer_id = table_id(request.name)
        self.opening = broker.publishing.next_opening()
        self.throttle = UNLIMITED
        self.accepts = False
        self.failure: RpcError | None = None
        self.on_close: list[Callable[[], None]] = []
        self._broker, self._record = broker, partition.record
        self._marks_keys = mixed_keys.needs_mark(partition.record)
        self._ledger = ledger_id(shard.log.record)
        self._mark_ids = mark_ids(self.producer_id)
        self._marks = NO_SEQUENCE, NO_SEQUENCE
        self._waiting: deque[_Waiting] = deque()
        self._storing: deque[_Waiting] = deque()
        """The Sends that were passed to the log, in its order."""
        self._held = HeldSends[_Waiting](held_bytes)
        self._chunk_timer: asyncio.TimerHandle | None = None
        self._opened = asyncio.Event()
        self._last_frames = b""
        self._is_closed = False
        self._policies: object = None
        self._deduplicates = False

    @property
    def is_full(self) -> bool:
        return len(self._waiting) >= WAITING_MAX

    @property
    def deduplicates(self) -> bool:
        topics = self._broker.topics
        record, policies = topics.known_layout(self.shard.topic) or self._record, topics.policies.known
        if record is not self._record or policies is not self._policies:
            self._record, self._policies = record, policies
            self._deduplicates = bool(policy_of(record, policies).keeping.pulsar_deduplication)
        return self._deduplicates

    async def open(self) -> int:
        """Waits until no earlier Send can still be stored, and returns the last sequence id. Raises RpcError."""
        self.throttle = self._broker.accounts.connect(self.client.caller, self.shard.topic)
        self.shard.open_producer(self)
        await self._opened.wait()
        if self.deduplicates and self.request.named_by_user:
            # A replaced owner would report too low an id, and the new owner would drop the messages that follow it.
            await self.shard.check_owned()
        if self.failure is not None:
            raise self.failure
        first, highest = map(self.shard.producers.last_pushed, self._mark_ids)
        self._marks, self.accepts = (first, highest), True
        closers_at(self.shard)[self] = lambda: self.fail(unavailable("the topic was unloaded"))
        return highest if self.deduplicates else NO_SEQUENCE

    def append(self, send: pb.Send, incoming: Incoming, permit: Permit) -> None:
        """Passes a Send to the log, unless it is a duplicate or must wait. Raises Refusal if it can never be stored."""
        self._waiting.append(waiting := _Waiting(send))
        if self._marks_keys and incoming.columns.keys:
            self._marks_keys = False
            self.client.hold(mixed_keys.mark(self._broker, self.shard.topic))
        if incoming.chunk is None and not self._held:
            self._store([(waiting, incoming)], permit)
        elif not self._held.add(waiting, incoming):
            self.fail(unavailable("the broker holds too many incomplete messages"))
        else:
            for parts in self._held.take_complete():
                self._store(parts, permit)
            if incoming.chunk is not None:
                self._await_chunks()

    def _await_chunks(self) -> None:
        if self._chunk_timer is not None:
            self._chunk_timer.cancel()
        if self._held:
            missing = unavailable("a chunk of a message is missing")
            self._chunk_timer = asyncio.get_running_loop().call_later(CHUNK_WAIT_S, self.fail, missing)

    def _store(self, parts: Sequence[tuple[_Waiting, Incoming]], permit: Permit) -> None:
        """Stores one Send, or all chunks of a message. Only the last chunk raises the sequence marks."""
        (last, incoming), shard = parts[-1], self.shard
        details = incoming.details
        marks = (details.sequences[0], details.highest_sequence) if self.deduplicates else None
        if marks is not None and marks[0] < 0:
            raise Refusal(f"deduplication needs sequence ids from 0 to 2^63 - 1 (sequence=`{marks[0]}`)")
        previous, batches = shard.producers.last_pushed(self.producer_id), list[tuple[BatchHeader, bytes]]()
        for waiting, part in parts:
            own = details._replace(is_deduplicated=True) if marks is not None and waiting is last else part.details
            batches.append(self._checked(self._encode(part, encode_details(own), previous + len(batches))))
        if marks is not None and marks[0] <= self._marks[0] and marks[1] <= self._marks[1]:
            self._broker.metrics.duplicate_batches.inc()
            for waiting, _ in parts:
                waiting.is_held, waiting.id = False, _DUPLICATE
            self._confirm()
        elif (refused := self._broker.publishing.admit(shard, self.producer_id, b"")) is not None:
            self.fail(refused)
        else:
            if marks is not None:
                last.marks, self._marks = marks, (max(marks[0], self._marks[0]), max(marks[1], self._marks[1]))
            for (waiting, _), (header, data) in zip(parts, batches, strict=True):
                waiting.is_held, waiting.last = False, None if waiting is last else last
                self._storing.append(waiting)
                shard.push(self, header, data, permit=permit)

    def _checked(self, data: bytes) -> tuple[BatchHeader, bytes]:
        """The client's limit applies to the Send, which was checked. Translation may have added some bytes."""
        checked = header = parse_header(data, check=False)
        limit = self._broker.publishing.max_message_bytes
        if limit < len(data) <= ORDINARY_BATCH_BYTES:
            checked = checked._replace(length=0)
        if limit < header.body_size <= ORDINARY_BODY_BYTES and len(data) <= limit + FRAME_PADDING_BYTES // 2:
            checked = checked._replace(body_size=0)  # It fits into a delivery when it is compressed again.
        if (invalid := self._broker.publishing.check_batch(self.shard, checked, data)) is not None:
            raise Refusal(invalid.message)
        return header, data

    def _encode(self, incoming: Incoming, details: bytes, previous: int) -> bytes:
        first_slot, last_slot = self.shard.first_slot, self.shard.last_slot
        try:
            return encode_batch(
                incoming.columns,
                producer_id=self.producer_id,
                epoch=self.epoch,
                previous=previous,
                last=previous + len(incoming.columns.payloads),
                slots=incoming.slots(first_slot, last_slot),
                slot=first_slot + (self.opening + previous) * _SLOT_STEP % (last_slot - first_slot + 1),
                codec=incoming.codec,
                extensions=[*incoming.extensions, (PULSAR, details)],
            )
        except ValueError as error:
            raise Refusal(str(error)) from None

    def finish(self, last_frames: bytes) -> None:
        """Takes no more Sends. After the outstanding receipts, the producer closes and the client gets the frames."""
        self.accepts, self._last_frames = False, last_frames
        self._drop_held()
        if not self._waiting:
            self.close()

    def restart(self, error_frame: bytes = b"") -> None:
        """Follows rule 4."""
        request = pb.ProducerRequest(request_id=NO_REQUEST, producer_id=self.request.producer_id)
        self.finish(error_frame + frame("close_producer", request))

    def close(self) -> None:
        """Leaves the shard at once. Batches in flight are still stored, but get no receipts."""
        if self._is_closed:
            return
        self._is_closed, self.accepts = True, False
        self._opened.set()
        self._drop_held()
        closers_at(self.shard).pop(self, None)
        self.shard.close_producer(self)
        self._broker.accounts.disconnect(self.throttle)
        self.client.write(self._last_frames)
        for callback in self.on_close:
            callback()

    def _drop_held(self) -> None:
        """Drops the held Sends, and with them the receipts that would have to follow theirs."""
        self._held.clear()
        self._await_chunks()
        self._waiting = deque(takewhile(lambda one: not one.is_held, self._waiting))

    def _confirm(self) -> None:
        while self._waiting and ((sent := self._waiting[0]).last or sent).id is not None:
            self._waiting.popleft()
            if not self._is_closed:
                receipt = pb.Receipt(
                    producer_id=self.request.producer_id,
                    sequence=sent.sequence,
                    highest_sequence=sent.highest_sequence,
                    id=sent.id,
                )
                self.client.send("receipt", receipt)

    # --- called by the shard ---

    def opened(self, stored: LastStored) -> None:
        self._opened.set()

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, size_bytes: int) -> None:
        sent = self._storing.popleft()
        if sent.marks is not None:
            for mark_id, mark in zip(self._mark_ids, sent.marks, strict=True):
                self.shard.producers.stored_elsewhere(mark_id, mark, self._broker.now_us())
        sent.id = pb.MessageId(ledger=self._ledger, entry=whole_entry(first_offset))
        self._confirm()
        if not self.accepts and not self._waiting:
            self.close()

    def pause(self) -> None:
        self.fail(self.shard.not_owner_error())

    def fail(self, refused: RpcError) -> None:
        self.failure = refused
        if self.accepts:
            self._broker.metrics.refused(refused.reason)
            self.restart()

    def end(self, refused: RpcError) -> None:
        self.fail(refused)
        self.close()
