"""One producer of a Pulsar client, open at one shard.

1. Each Send becomes one batch. The listener numbers the batches itself, because a client's sequence ids may restart,
   repeat or interleave, and the shard would take such batches for duplicates.
2. Receipts follow the order of the Sends, and each is sent once its Send and all earlier ones are durable.
3. With deduplication, a Send is dropped if neither its first nor its highest sequence id exceeds the producer's marks
   (`wire/pulsar/extension.py`). The marks of a new opening come only from durable batches.
4. Once a Send is refused or the shard stops accepting, later Sends are dropped. The client gets its outstanding
   receipts, and is then told to close the producer. It opens the producer again, and resends the rest in order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from hashlib import blake2b
from typing import NamedTuple

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.publishing import BATCH_BYTES_MAX
from magnetar.catalog.policy import policy_of
from magnetar.node.rpc import RpcError
from magnetar.pulsar.ids import ledger_id, whole_entry
from magnetar.pulsar.protocol.client import NO_REQUEST, PulsarClient
from magnetar.pulsar.protocol.errors import Refusal
from magnetar.pulsar.protocol.frames import frame
from magnetar.pulsar.topics import Partition
from magnetar.pulsar.translation.inward import Incoming
from magnetar.shard.limits.accounts import UNLIMITED
from magnetar.shard.limits.fair_share import TenantShare
from magnetar.shard.producers.dedup import NO_SEQUENCE, PRODUCER_ID_BYTES, LastStored
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import PULSAR, encode_batch, parse_header
from magnetar.wire.pulsar import commands_pb2 as pb
from magnetar.wire.pulsar.extension import encode_details, mark_ids

WAITING_MAX = 10_000
"""With this many Sends of a producer awaiting their receipts, its connection is not read."""

_SLOT_STEP = 40_503
"""Spreads consecutive batches without keys over the slots. It is the number of slots divided by the golden ratio."""
_DUPLICATE = pb.MessageId(ledger=-1, entry=-1)


def table_id(name: str) -> bytes:
    """Returns the id under which shards know the producer with this name."""
    return blake2b(name.encode(), digest_size=PRODUCER_ID_BYTES, person=b"magnetar-pulsar").digest()


class _Waiting(NamedTuple):
    """A Send that has no receipt yet. `marks` are its own sequence marks, if it was deduplicated."""

    sequence: int
    highest_sequence: int
    marks: tuple[int, int] | None
    is_duplicate: bool = False


class Producer:
    """Implements `ProducerPort`, with the rules in the module docstring.

    Attributes:
        accepts: Whether `append` may be called.
        failure: Why the shard has stopped the producer.
        on_close: Called once, when the producer has left the shard.
    """

    epoch = 0
    older_client = ""
    is_scheduler = False

    def __init__(
        self,
        broker: BrokerApi,
        client: PulsarClient,
        request: pb.OpenProducer,
        partition: Partition,
        shard: ServedShard,
    ) -> None:
        self.request, self.shard = request, shard
        self.producer_id = table_id(request.name)
        self.opening = broker.publishing.next_opening()
        self.tenant = shard.topic.partition("/")[0]
        self.throttle = UNLIMITED
        self.accepts = False
        self.failure: RpcError | None = None
        self.on_close: list[Callable[[], None]] = []
        self._broker, self._client, self._record = broker, client, partition.record
        self._ledger = ledger_id(shard.log.record)
        self._mark_ids = mark_ids(self.producer_id)
        self._marks = NO_SEQUENCE, NO_SEQUENCE
        self._waiting: deque[_Waiting] = deque()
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
        self.throttle = self._broker.accounts.connect(self._client.caller, self.shard.topic)
        self.shard.open_producer(self)
        await self._opened.wait()
        if self.deduplicates and self.request.named_by_user:
            # A replaced owner would report too low an id, and the new owner would drop the messages that follow it.
            await self.shard.check_owned()
        if self.failure is not None:
            raise self.failure
        first, highest = map(self.shard.producers.last_pushed, self._mark_ids)
        self._marks, self.accepts = (first, highest), True
        return highest if self.deduplicates else NO_SEQUENCE

    def append(self, send: pb.Send, incoming: Incoming, share: TenantShare | None) -> None:
        """Passes a Send to the log, unless it is a duplicate. Raises Refusal if it can never be stored."""
        details, shard, publishing = incoming.details, self.shard, self._broker.publishing
        marks = (details.sequences[0], details.highest_sequence) if self.deduplicates else None
        if marks is not None:
            if marks[0] < 0:
                raise Refusal(f"deduplication needs sequence ids from 0 to 2^63 - 1 (sequence=`{marks[0]}`)")
            details = details._replace(is_deduplicated=True)
        data = self._encode(incoming, encode_details(details))
        header = parse_header(data, check=False)
        # The client's limit applies to the Send, which was checked. Translation may have added some bytes.
        checked = header._replace(length=0) if publishing.max_message_bytes < len(data) <= BATCH_BYTES_MAX else header
        if (invalid := publishing.check_batch(shard, checked, data)) is not None:
            raise Refusal(invalid.message)
        if marks is not None and marks[0] <= self._marks[0] and marks[1] <= self._marks[1]:
            self._broker.metrics.duplicate_batches.inc()
            self._waiting.append(_Waiting(send.sequence, send.highest_sequence, None, is_duplicate=True))
            self._confirm_duplicates()
        elif (refused := publishing.admit(shard, self.producer_id, b"")) is not None:
            self.fail(refused)
        else:
            if marks is not None:
                self._marks = max(marks[0], self._marks[0]), max(marks[1], self._marks[1])
            self._waiting.append(_Waiting(send.sequence, send.highest_sequence, marks))
            shard.push(self, header, data, share=share)

    def _encode(self, incoming: Incoming, details: bytes) -> bytes:
        shard = self.shard
        previous, first_slot, last_slot = (
            shard.producers.last_pushed(self.producer_id),
            shard.first_slot,
            shard.last_slot,
        )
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
        self.shard.close_producer(self)
        self._broker.accounts.disconnect(self.throttle)
        self._client.write(self._last_frames)
        for callback in self.on_close:
            callback()

    def _confirm(self, sent: _Waiting, message_id: pb.MessageId) -> None:
        if not self._is_closed:
            receipt = pb.Receipt(
                producer_id=self.request.producer_id,
                sequence=sent.sequence,
                highest_sequence=sent.highest_sequence,
                id=message_id,
            )
            self._client.send("receipt", receipt)

    def _confirm_duplicates(self) -> None:
        while self._waiting and self._waiting[0].is_duplicate:
            self._confirm(self._waiting.popleft(), _DUPLICATE)

    # --- called by the shard ---

    def opened(self, stored: LastStored) -> None:
        self._opened.set()

    def stored(self, first_sequence: int, last_sequence: int, first_offset: int, size_bytes: int) -> None:
        sent = self._waiting.popleft()
        if sent.marks is not None:
            for mark_id, mark in zip(self._mark_ids, sent.marks, strict=True):
                self.shard.producers.stored_elsewhere(mark_id, mark, self._broker.now_us())
        self._confirm(sent, pb.MessageId(ledger=self._ledger, entry=whole_entry(first_offset)))
        self._confirm_duplicates()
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
