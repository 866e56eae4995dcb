"""Producers: from `send` to a message id.

Rules:

1. A message costs two list appends and a receipt. All other work is done for whole batches, when a stream pulls them.
2. Messages with the same key go through one lane (a shard), in the order of the calls. So do keyless messages of a
   batch.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import groupby
from threading import get_ident
from types import TracebackType
from typing import Literal, Self, TypeAlias

from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._producer.batching import (
    MESSAGE_OVERHEAD,
    Batch,
    Batching,
    PendingBatches,
    cost_of,
    properties_size,
    sealed_batch,
    total_cost,
)
from magnetar.client._producer.receipts import MessageIds, Receipt, SpanEnded
from magnetar.client._producer.router import Router
from magnetar.client._producer.scheduled import ScheduledSends, due_time_us
from magnetar.client._producer.sequences import Numbering
from magnetar.client._producer.validation import (
    MESSAGE_BYTES_MAX,
    check_sizes,
    checked_properties,
    key_column,
    key_to_bytes,
    payload_bytes,
    payload_column,
    too_large,
)
from magnetar.client._schema.serializer import SchemaWriter
from magnetar.client._transport.connection import ProduceStream
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import (
    InvalidArgument,
    MagnetarError,
    QueueFull,
)
from magnetar.client.message import to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.schema import Value
from magnetar.runtime.clock import wall_clock_us
from magnetar.wire import names
from magnetar.wire.batch import FOR_SUBSCRIPTION
from magnetar.wire.compression import Codec
from magnetar.wire.slots import slot_of, slots_of

PENDING_BYTES_DEFAULT = 64 << 20
SEQUENCE_MAX = (1 << 62) - 1
ROUTES_MAX = 65_536
"""Keys whose lane is remembered. Above this number all are forgotten."""

ROUTED_KEY_BYTES_MAX = 64
"""Longer keys are hashed each time, which limits the bytes that are remembered."""

SEND_MANY_CHUNK = 4096
"""Messages that `send_many` adds before it checks the budget again."""

Compression: TypeAlias = Literal["none", "lz4", "zstd"]
Access: TypeAlias = Literal["shared"]

_CODECS: Mapping[str, Codec] = {"none": Codec.NONE, "lz4": Codec.LZ4, "zstd": Codec.ZSTD}
_new = object.__new__

Span: TypeAlias = tuple[Batch, int, int]
"""Batch, first index, count: where messages that were sent together are."""

Route: TypeAlias = tuple[bytes, int, PendingBatches]
"""The bytes of a key, its slot, and the outbox for its messages."""


OutgoingMessage: TypeAlias = tuple[bytes, bytes | None, int, Mapping[str, str] | None, int | None, int | None]
"""Payload, key, slot of the key (-1 without one), properties, event time, sequence."""

_Chunk: TypeAlias = tuple[Sequence[bytes], "Sequence[bytes | None] | None", int]
"""Payloads, their keys, and their cost together."""


def _chunks(payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, size: int) -> Iterator[_Chunk]:
    for start in range(0, len(payloads), size):
        stop = start + size
        chunk, chunk_keys = payloads[start:stop], None if keys is None else keys[start:stop]
        yield chunk, chunk_keys, total_cost(chunk, chunk_keys)


def _check_sequence(first: int, count: int = 1) -> None:
    """Raises InvalidArgument."""
    if not isinstance(first, int) or not 0 <= first <= SEQUENCE_MAX + 1 - count:
        raise InvalidArgument(f"a sequence is 0 to {SEQUENCE_MAX}: sequence=`{first}`")


class Producer(OnlyAsync):
    """Sends messages to one topic. Create it with `Client.producer`, and use it with `async with`. Leaving the block
    waits until everything is confirmed, at most the client's timeout.

    A confirmed message is durable and stored once. Retries and reconnects neither duplicate nor reorder messages; with
    a name and `sequence=` this holds across restarts. The next call raises the failure of a receipt that was not
    awaited.
    """

    def __init__(
        self,
        cluster: LinkContext[ProduceStream],
        lifetime: Lifetime,
        topic: str,
        *,
        name: str | None,
        batching: Batching,
        compression: Compression,
        max_pending_bytes: int,
        access: Access,
        create: bool,
        schedule_of: str = "",
        only_subscription: str | None = None,
        schema: SchemaWriter | None = None,
    ) -> None:
        """only_subscription   of the topic's subscriptions, this one alone gets the messages
        schema   turns what the user sends into payloads
        """
        if not isinstance(batching, Batching):
            raise InvalidArgument(f"batching must be a Batching, such as Batching(linger=0.005): `{batching}`")
        if compression not in _CODECS:
            raise InvalidArgument(f"compression must be none, lz4 or zstd: compression=`{compression}`")
        if access != "shared":
            raise InvalidArgument(f"access must be shared: access=`{access}`")
        if max_pending_bytes < 1:
            raise InvalidArgument(f"max_pending_bytes must be at least 1: max_pending_bytes=`{max_pending_bytes}`")
        self.topic = full_topic(topic)
        self.name = "" if name is None else checked_name("producer", name)
        self._lifetime = lifetime
        self._turn = lifetime.turn
        self._timeout_s = cluster.timeout_s
        self._router = Router(
            cluster,
            lifetime,
            self.topic,
            name=self.name,
            batching=batching,
            codec=_CODECS[compression],
            max_pending=max_pending_bytes,
            rerouted=self._forget_routes,
            create=create,
            extensions=[(FOR_SUBSCRIPTION, only_subscription.encode())] if only_subscription else (),
            schedule_of=schedule_of,
        )
        self._scheduled = ScheduledSends(
            self.topic,
            cluster.brokers,
            lambda: Producer(
                cluster,
                lifetime.beside(),
                names.schedule_of(self.topic),
                name=name,
                batching=batching,
                compression=compression,
                max_pending_bytes=max_pending_bytes,
                access=access,
                create=True,
                schedule_of=self.topic,
            ),
        )
        self._lingers = batching.linger > 0.0
        self._max_messages = batching.max_messages - self._lingers
        """Messages of a batch. It may have room for one more, which ends its linger, and goes through `batch_for`."""
        self._numbering: Numbering | None = None
        self._schema = schema
        self._checks_each = schema is not None
        """Messages have more than a payload and a key, or the payload is not what the user gives."""
        self._keyless = sealed_batch()
        self._routes: dict[str | bytes, Route] = {}

    # --- life ---

    async def __aenter__(self) -> Self:
        """On return the topic exists, and brokers refuse older producers of the name. Raises MagnetarError."""
        self._lifetime.begin()
        try:
            await self._router.open()
            if self._schema is not None:
                await self._schema.register(self.topic)
        except BaseException:
            await self._router.stop()
            self._lifetime.end()
            raise
        self._lifetime.opened()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is None:
            await self.close()
        else:
            # The error of the block is raised. Failures of messages are in their receipts.
            try:
                await self.close()
            except MagnetarError:
                return

    async def close(self) -> None:
        """Wait until everything is confirmed, at most the client's timeout, and close. A second call does nothing.

        Raises the failure of a message whose receipt was not awaited.
        """
        if not self._lifetime.close():
            return
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._drain()
        except TimeoutError:
            pass  # `stop` fails what has not ended.
        finally:
            await self._stop()
        if (error := self._unseen()) is not None:
            raise error

    async def _stop(self) -> None:
        """What is not confirmed fails, and later calls raise ClientClosed."""
        self._lifetime.close()
        try:
            await self._scheduled.stop()
        finally:
            try:
                await self._router.stop()
            finally:
                self._lifetime.end()

    # --- sending ---

    def send_nowait(
        self,
        payload: Value,
        *,
        key: str | bytes | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
    ) -> Receipt:
        """Add one message to a batch, without waiting. `await` the receipt to get its id when it is durable.

        No further call is needed to send the batch: the connection to the shard's broker pulls it as soon as it can
        send more. Messages that are added until then travel in the same batch.

        Raises QueueFull while `max_pending_bytes` are unconfirmed, MessageTooLarge, InvalidArgument, ProducerFenced,
        ClientClosed, or the failure of an earlier message whose receipt was never awaited. Then this one is not sent.
        """
        shard_producers = self._router
        if self._lifetime.over is not None or shard_producers.failed or get_ident() != self._turn.thread:
            self._raise_failure()
        if (
            properties is not None
            or event_time is not None
            or sequence is not None
            or self._checks_each
            or shard_producers.waiting
            or type(payload) is not bytes
        ):
            return self._send_checked(payload, key, properties, event_time, sequence)
        # Payload and key alone, with room for them: `_checked`, `_enqueue` and `Receipt.__init__` written out, because
        # calls cost as much as all the rest.
        if key is None:
            cost = len(payload) + MESSAGE_OVERHEAD
            if (pending := shard_producers.pending + cost) > shard_producers.max_pending or cost > MESSAGE_BYTES_MAX:
                return self._send_checked(payload, key)
            batch = self._keyless
            if (index := len(batch.payloads)) >= self._max_messages or (size := batch.size + cost) > batch.limit:
                batch = self._keyless_batch(cost)
                index, size, pending = len(batch.payloads), batch.size + cost, shard_producers.pending + cost
        else:
            key_bytes, slot, outbox = self._route(key)
            cost = len(payload) + len(key_bytes) + MESSAGE_OVERHEAD
            if (pending := shard_producers.pending + cost) > shard_producers.max_pending or cost > MESSAGE_BYTES_MAX:
                return self._send_checked(payload, key)
            batch = outbox.open
            if (index := len(batch.payloads)) >= self._max_messages or (size := batch.size + cost) > batch.limit:
                batch = outbox.batch_for(cost, slot) if self._lingers else outbox.begin(slot)
                index, size, pending = len(batch.payloads), batch.size + cost, shard_producers.pending + cost
            if len(keys := batch.keys) != index:
                batch.pad_keys(index)
            keys.append(key_bytes)
            batch.slots.append(slot)
        batch.payloads.append(payload)
        batch.size = size
        shard_producers.pending = pending
        receipt = _new(Receipt)
        receipt._batch, receipt._index, receipt._seen = batch, index, None
        return receipt

    async def send(
        self,
        payload: Value,
        *,
        key: str | bytes | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        deliver_at: datetime | None = None,
        deliver_after: timedelta | None = None,
    ) -> MessageId:
        """Send one message, waiting for room in the budget; it is durable on return.

        payload     bytes, at most 5 MiB together with key and properties; with a `schema`, an object of its model or a
                    dict
        key         messages with the same key are delivered in the order in which they were sent
        event_time  with a timezone
        sequence    your own number of the message, for a producer with a name; see below
        deliver_at, deliver_after   when consumers get the message: at a time with a timezone, or so long after now, at
                    most 366 days ahead. Until then it waits in another topic, `orders.later` for `orders`, and the
                    returned id is of a message there

        Sequences grow, and every message of the name has one. A message whose sequence is stored already is not stored
        again; its id has no offset if more than 16 batches of its shard followed. When a message with a sequence fails,
        its producer ends: open the name again, and send again from the first unconfirmed message on.

        Raises as `send_nowait`, but never QueueFull. Raises ClusterUnavailable after the client's timeout: then the
        message may or may not be stored. The same holds if the call is cancelled.
        """
        if deliver_at is not None or deliver_after is not None:
            due_us = due_time_us(deliver_at, deliver_after)
            # A message with a sequence may be sent again after its time, and must be recognised in the schedule.
            if due_us > wall_clock_us() or sequence is not None:
                self._raise_failure()
                if sequence is not None:
                    _check_sequence(sequence)
                return await self._scheduled.send(
                    self._payload_of(payload),
                    due_us,
                    key=key,
                    properties=properties,
                    event_time=event_time,
                    sequence=sequence,
                )
        try:
            receipt = self.send_nowait(
                payload, key=key, properties=properties, event_time=event_time, sequence=sequence
            )
        except QueueFull:
            message, cost = self._checked(payload, key, properties, event_time, sequence)
            await self._take_capacity(cost, sequence)
            receipt = self._enqueue(message, cost)
        return await receipt

    async def send_many(
        self,
        payloads: Iterable[Value],
        keys: Iterable[str | bytes | None] | None = None,
        *,
        sequence: int | None = None,
    ) -> Sequence[MessageId]:
        """Send many messages, faster than one by one, waiting for room in the budget. All are durable on return.

        keys      one for each payload
        sequence  your own number of the first message, as for `send`; the others have the numbers that follow. They
                  are sent together, when there is room for all of them

        Returns their ids in order. Raises the first failure, as `send`; its `ids` has None for each message that is not
        confirmed. Invalid arguments are found before anything is sent.
        """
        self._raise_failure()
        values = payload_column(payloads if self._schema is None else map(self._schema.payload, payloads))
        encoded = None if keys is None else key_column(keys, values)
        if sequence is not None:
            _check_sequence(sequence, len(values))
        # In several parts, another call could send higher sequences between them.
        chunks = list(_chunks(values, encoded, SEND_MANY_CHUNK if sequence is None else max(1, len(values))))
        try:
            if any(cost > MESSAGE_BYTES_MAX for _, _, cost in chunks):
                check_sizes(values, encoded)
        except MagnetarError as error:
            error.ids = [None] * len(values)
            raise
        if self._numbering is not None and sequence is None:
            raise InvalidArgument("this producer numbers its messages: pass sequence=, the number of the first one")
        spans: list[Span] = []
        order = array("Q")
        failure: MagnetarError | None = None
        try:
            await self._enqueue_many(chunks, spans, order, sequence)
        except MagnetarError as error:
            failure = error
        for span in spans:
            of_these = await SpanEnded(*span)
            failure = failure or of_these
        ids = MessageIds(spans, order or None)
        if failure is None:
            return ids
        failure = failure.again()
        confirmed = ids.confirmed()
        failure.ids = confirmed + [None] * (len(values) - len(confirmed))
        raise failure

    async def flush(self) -> None:
        """Wait until everything that was sent before this call is confirmed.

        Raises the failure of a message whose receipt was not awaited.
        """
        self._lifetime.check()
        await self._drain()
        if (error := self._unseen()) is not None:
            raise error

    async def _drain(self) -> None:
        """Wait until everything that was sent before this call is confirmed, or has failed."""
        self._scheduled.end_linger()  # It waits for no other shard.
        await self._router.drain()
        await self._scheduled.drain()

    def _unseen(self) -> MagnetarError | None:
        """The failure of a message whose receipt was not awaited, once."""
        return self._router.unseen() or self._scheduled.unseen()

    # --- into batches ---

    def _send_checked(
        self,
        payload: Value,
        key: str | bytes | None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
    ) -> Receipt:
        message, cost = self._checked(payload, key, properties, event_time, sequence)
        shard_producers = self._router
        if shard_producers.waiting or shard_producers.pending + cost > shard_producers.max_pending:
            shard_producers.check_capacity(cost)
        shard_producers.pending += cost
        return self._enqueue(message, cost)

    def _send_without_capacity(
        self,
        payload: Value,
        key: str | bytes | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
    ) -> Receipt:
        """For a blocking producer, when `send_nowait` raises QueueFull: it has accepted the message, and then another
        thread was faster."""
        message, cost = self._checked(payload, key, properties, event_time, sequence)
        self._router.pending += cost
        return self._enqueue(message, cost)

    def _checked(
        self,
        payload: Value,
        key: str | bytes | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
    ) -> tuple[OutgoingMessage, int]:
        """The message as it is sent, and what it costs. Raises InvalidArgument, MessageTooLarge."""
        data = payload if type(payload) is bytes and self._schema is None else self._payload_of(payload)
        pairs = None if properties is None else checked_properties(properties)
        time_us = None if event_time is None else to_microseconds(event_time)
        key_bytes, slot, _ = (None, -1, None) if key is None else self._route(key)
        extra = properties_size(pairs) if pairs else 0
        size = len(data) + extra + (len(key_bytes) if key_bytes else 0)
        if size > MESSAGE_BYTES_MAX:
            raise too_large(size)
        if sequence is not None:
            _check_sequence(sequence)
        return (data, key_bytes, slot, pairs, time_us, sequence), cost_of(len(data), key_bytes, extra, time_us)

    def _payload_of(self, value: Value) -> bytes:
        """What is sent for it. Raises InvalidArgument, SchemaMismatch."""
        return payload_bytes(value) if self._schema is None else self._schema.payload(value)

    def _enqueue(self, message: OutgoingMessage, cost: int) -> Receipt:
        """Put a message into the batch of its shard. Its room is taken already. Raises InvalidArgument for a sequence
        that cannot follow the others."""
        payload, key, slot, properties, event_time_us, sequence = message
        if sequence is not None or self._numbering is not None:
            try:
                self._number(sequence)
            except InvalidArgument:
                self._router.release_capacity(cost)
                raise
        if sequence is not None:
            if key is None:
                slot = self._router.slot_for_keyless()
            batch = self._router.outbox_for(slot).numbered_batch_for(cost, sequence, slot)
        elif key is not None:
            batch = self._router.outbox_for(slot).batch_for(cost, slot)
        else:
            batch = self._keyless
            if batch.size + cost > batch.limit or len(batch.payloads) >= self._max_messages:
                batch = self._keyless_batch(cost)
        return Receipt(batch, batch.append(cost, payload, key, slot, properties, event_time_us))

    async def _take_capacity(self, cost: int, sequence: int | None = None) -> None:
        """Wait for room, and take it. Raises why the producer ended meanwhile."""
        if self._router.has_capacity(cost):
            self._router.pending += cost
            return
        try:
            await self._router.wait_for_capacity(cost)
        except asyncio.CancelledError:
            if self._numbering is not None and sequence is not None:
                self._numbering.cancelled(sequence)
            raise

    def _number(self, sequence: int | None, count: int = 1) -> None:
        """Messages are sent now, with sequences from this one on. Raises InvalidArgument."""
        if self._numbering is None:
            if not self.name:
                raise InvalidArgument("sequence= needs a producer with a name: producer(topic, name=...)")
            if self._router.has_counted():
                raise InvalidArgument(
                    "this producer has sent messages without a sequence: pass sequence= with every message of the name"
                )
            self._numbering, self._checks_each = Numbering(), True
        if sequence is None:
            raise InvalidArgument("this producer numbers its messages: pass sequence= with each")
        self._numbering.send(sequence, count)

    async def _enqueue_many(
        self, chunks: Iterable[_Chunk], spans: list[Span], order: array[int], sequence: int | None
    ) -> None:
        """Add messages to batches, a chunk at a time when there is room. Records in `spans` where they are.

        order      for each message its number in the spans; empty as long as both have the same order
        sequence   the user's, of the first message: then there is one chunk
        """
        base = 0
        for payloads, keys, cost in chunks:
            await self._take_capacity(cost, sequence)
            if sequence is not None:
                spans += self._put_numbered(payloads, keys, cost, sequence)
            elif keys is None:
                spans += self._put_keyless(payloads, cost)
            elif len(self._router.outboxes) == 1:
                slots = self._slots_of(keys)
                spans += self._router.outboxes[0].put_many(payloads, keys, slots, slots[0], cost)
                if order:
                    order.extend(range(base, base + len(payloads)))
            else:
                order.extend(range(len(order), base))
                order.extend(self._put_keyed(payloads, keys, spans, base))
            base += len(payloads)

    def _put_keyless(self, payloads: Sequence[bytes], cost: int) -> list[Span]:
        batch = self._keyless
        if batch.limit < 0:
            slot = self._router.slot_for_keyless()
            outbox = self._router.outbox_for(slot)
        else:
            slot, outbox = batch.slot, self._router.outbox_of(batch.shard)
        spans = outbox.put_many(payloads, None, (), slot, cost)
        # A keyless batch has one slot. The next message begins another batch unless this one still has room.
        self._keyless = outbox.open if spans[0][0] is outbox.open else sealed_batch()
        return spans

    def _put_numbered(
        self, payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, cost: int, sequence: int
    ) -> list[Span]:
        """Add messages with consecutive sequences. Neighbours for the same shard share batches."""
        try:
            self._number(sequence, len(payloads))
        except InvalidArgument:
            self._router.release_capacity(cost)
            raise
        if keys is None:
            slot = self._router.slot_for_keyless()
            return self._router.outbox_for(slot).put_many(payloads, None, (), slot, cost, sequence)
        slots, outboxes = self._slots_of(keys), self._router.outboxes
        spans: list[Span] = []
        start = 0
        for outbox, neighbours in groupby(self._router.numbers_of(slots)):
            stop = start + sum(1 for _ in neighbours)
            some, their_keys = payloads[start:stop], keys[start:stop]
            their_cost = total_cost(some, their_keys)
            spans += outboxes[outbox].put_many(
                some, their_keys, slots[start:stop], slots[start], their_cost, sequence + start
            )
            start = stop
        return spans

    def _put_keyed(
        self, payloads: Sequence[bytes], keys: Sequence[bytes | None], spans: list[Span], base: int
    ) -> array[int]:
        """Add each message to the outbox of its shard. Returns its number in the spans, where `base` came before."""
        slots = self._slots_of(keys)
        outboxes = self._router.outboxes
        indices: list[list[int]] = [[] for _ in outboxes]
        for index, outbox in enumerate(self._router.numbers_of(slots)):
            indices[outbox].append(index)
        numbers = array("Q", bytes(8 * len(payloads)))
        number = base
        for outbox_of_these, chosen in zip(outboxes, indices, strict=True):
            if chosen:
                chosen_payloads = [payloads[i] for i in chosen]
                chosen_keys = [keys[i] for i in chosen]
                cost = total_cost(chosen_payloads, chosen_keys)
                spans += outbox_of_these.put_many(
                    chosen_payloads, chosen_keys, [slots[i] for i in chosen], slots[chosen[0]], cost
                )
            for index in chosen:
                numbers[index] = number
                number += 1
        return numbers

    def _slots_of(self, keys: Sequence[bytes | None]) -> array[int]:
        if None not in keys:
            return slots_of(keys)  # type: ignore[arg-type]  # there is no None
        keyless = self._router.slot_for_keyless()
        return array("H", [keyless if key is None else slot_of(key) for key in keys])

    # --- where messages go ---

    def _route(self, key: str | bytes) -> Route:
        try:
            route = self._routes.get(key)
        except TypeError:
            route = None
        if route is None:
            key_bytes = key_to_bytes(key)
            slot = slot_of(key_bytes)
            route = key_bytes, slot, self._router.outbox_for(slot)
            if len(key_bytes) > MESSAGE_BYTES_MAX:
                raise too_large(len(key_bytes))
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            if len(key_bytes) <= ROUTED_KEY_BYTES_MAX:
                self._routes[key if isinstance(key, str) else key_bytes] = route
        return route

    def _keyless_batch(self, cost: int) -> Batch:
        """A batch for the next keyless message, if the present one is sent, or has room for one more at most."""
        batch, shard_producers = self._keyless, self._router
        if batch.size + cost <= batch.limit and len(batch.payloads) < shard_producers.batching.max_messages:
            return shard_producers.outbox_of(batch.shard).batch_for(cost, batch.slot)
        slot = shard_producers.slot_for_keyless()
        self._keyless = shard_producers.outbox_for(slot).batch_for(cost, slot)
        return self._keyless

    def _forget_routes(self) -> None:
        """The topic has other shards now."""
        self._routes.clear()
        self._keyless = sealed_batch()

    # --- state ---

    @property
    def pending_bytes(self) -> int:
        """Unconfirmed bytes, as they count against `max_pending_bytes`."""
        return self._router.pending

    @property
    def max_pending_bytes(self) -> int:
        """The limit of unconfirmed bytes."""
        return self._router.max_pending

    def _raise_failure(self) -> None:
        self._lifetime.check()
        if (error := self._router.unseen()) is not None:
            raise error
