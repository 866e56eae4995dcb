"""The producer, which batches and sends messages and returns their ids.

Design rules:

1. The work per message is two list appends and a receipt. All other work is done per batch, when the connection sends
   the batch.
2. Messages with the same key go through one shard producer, in call order. The same holds for the keyless messages of
   one batch.
"""

import asyncio
from array import array
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import groupby, repeat
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeAlias, cast

from magnetar.client._core.lifetime import Lifetime, OnlyAsync
from magnetar.client._core.names import checked_name, full_topic
from magnetar.client._core.text_forms import Duration
from magnetar.client._producer.batching import (
    ENCODED_PROPERTIES_OVERHEAD,
    MESSAGE_OVERHEAD,
    TOMBSTONE,
    Batch,
    Batching,
    OutgoingMessage,
    PendingBatches,
    Properties,
    cost_of,
    properties_size,
    sealed_batch,
    total_cost,
)
from magnetar.client._producer.key_order import OUTAGES, KeyOrderedSend, OrderedMessage, OrderedOutcomes
from magnetar.client._producer.outcomes import Span, SpansEnded, failure_of_call
from magnetar.client._producer.pulsar_keys import HASHES
from magnetar.client._producer.receipts import MessageIds, Receipt
from magnetar.client._producer.router import Router
from magnetar.client._producer.scheduled import (
    SCHEDULED_BYTES_MAX,
    DueTime,
    ScheduledSends,
    due_time_us,
    scheduled_properties,
    with_due_time,
)
from magnetar.client._producer.sequences import GapCheck, Numbering
from magnetar.client._producer.throttled_timeout import wait_while_throttled
from magnetar.client._producer.validation import (
    MESSAGE_BYTES_MAX,
    IdempotencyKey,
    Key,
    check_sizes,
    checked_idempotency_key,
    copied_properties,
    encoded_properties,
    key_column,
    key_to_bytes,
    payload_bytes,
    payload_column,
    property_column,
    too_large,
)
from magnetar.client._transport.connection import ProduceStream
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import (
    InvalidArgument,
    MagnetarError,
    MessageTooLarge,
    QueueFull,
    TopicNotFound,
)
from magnetar.client.message import to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.schema import ValueT_contra
from magnetar.wire import names
from magnetar.wire.batch import FOR_SUBSCRIPTION
from magnetar.wire.compression import Codec
from magnetar.wire.idempotency import IDEMPOTENCY_KEY, fingerprint
from magnetar.wire.slots import slot_of_rare, slots_of

if TYPE_CHECKING:
    from magnetar.client._schema.serializer import SchemaWriter

PENDING_BYTES_DEFAULT = 64 << 20
SEQUENCE_MAX = (1 << 62) - 1
ROUTES_MAX = 65_536
"""The maximum number of keys in the route cache. The cache is cleared when it is full."""

ROUTED_KEY_BYTES_MAX = 64
"""Longer keys are not cached and are hashed each time, which bounds the size of the route cache."""

SEND_MANY_CHUNK = 4096
"""Messages that `send_many` adds before it checks the budget again."""

Compression: TypeAlias = Literal["none", "lz4", "zstd"]
Access: TypeAlias = Literal["shared", "exclusive"]
KeyHash: TypeAlias = Literal["pulsar-java", "pulsar-murmur3", "pulsar-boost"]

_CODECS: Mapping[str, Codec] = {"none": Codec.NONE, "lz4": Codec.LZ4, "zstd": Codec.ZSTD}
_new = object.__new__

Route: TypeAlias = tuple[bytes, int, PendingBatches]
"""A key's bytes, its slot, and the pending batches to which its messages are added."""


Chunk: TypeAlias = tuple[Sequence[bytes], "Sequence[bytes | None] | None", int]
"""Payloads, their keys, and their cost together."""


def _chunks(payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, size: int) -> Iterator[Chunk]:
    for start in range(0, len(payloads), size):
        stop = start + size
        chunk, chunk_keys = payloads[start:stop], None if keys is None else keys[start:stop]
        yield chunk, chunk_keys, total_cost(chunk, chunk_keys)


def with_properties(
    payloads: Sequence[bytes],
    keys: Sequence[bytes | None] | None,
    properties: Sequence[Properties | None] | None,
    event_times: Sequence[datetime | None] | None,
    first_sequence: int | None,
    router: Router,
) -> list[tuple[OutgoingMessage, int]]:
    """Returns each message with its cost. Raises InvalidArgument or MessageTooLarge."""
    messages: list[tuple[OutgoingMessage, int]] = []
    for index, pairs in enumerate(properties or repeat(None, len(payloads))):
        payload, key = payloads[index], None if keys is None else keys[index]
        extra = properties_size(pairs) if pairs else 0
        if (size := len(payload) + len(key or b"") + extra) > MESSAGE_BYTES_MAX:
            router.check_size(size)
        slot = -1 if key is None else router.slot_of(key)
        sequence = None if first_sequence is None else first_sequence + index
        time_us = None if event_times is None or (time := event_times[index]) is None else to_microseconds(time)
        messages.append(((payload, key, slot, pairs, time_us, sequence), cost_of(len(payload), key, extra, time_us)))
    return messages


def _check_sequence(first: int, count: int = 1) -> None:
    """Raises InvalidArgument."""
    if not isinstance(first, int) or not 0 <= first <= SEQUENCE_MAX + 1 - count:
        raise InvalidArgument(f"a sequence must be 0 to {SEQUENCE_MAX} (sequence=`{first}`)")


class Producer(OnlyAsync, Generic[ValueT_contra]):  # noqa: UP046
    """Sends messages to one topic. Create it with `Client.producer`, and use it with `async with`.

    Leaving the block waits up to the client's timeout for all messages to be confirmed.

    A confirmed message is durable and is stored once. Retries and reconnects neither duplicate nor reorder messages.
    With `idempotency_key=`, or a producer name and `sequence=`, this also holds across restarts. If a message fails and
    its receipt was not awaited, the next call on the producer raises the failure.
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
        schema: "SchemaWriter | None" = None,
        key_hash: KeyHash | None = None,
        sequence_gaps: bool = False,
    ) -> None:
        """Validates the options, which `Client.producer` describes.

        If `only_subscription` is set, only that subscription of the topic receives the messages.
        """
        _check_options(batching, compression, access, max_pending_bytes, key_hash)
        self.topic = full_topic(topic)
        self.name = "" if name is None else checked_name("producer", name)
        self._lifetime, self._time_slice = lifetime, lifetime.time_slice
        self._timeout_s, self._brokers = cluster.timeout_s, cluster.brokers
        self._is_exclusive = access == "exclusive"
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
            key_hash=key_hash or "",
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
                access="shared",
                create=True,
                schedule_of=self.topic,
                sequence_gaps=True,  # This producer checks the numbers of both topics together.
            ),
            self._router.check_name,
            lambda batch: self._router.failed.append(batch),
        )
        self._lingers = batching.linger > 0.0
        self._max_messages = batching.max_messages - self._lingers
        """The fast path's limit per batch. With linger, the last message must end the linger in `batch_for`."""
        self._numbering: Numbering | None = None
        self._allows_gaps, self._gaps = sequence_gaps, GapCheck()
        self._schema, self._checks_each = schema, schema is not None
        """`_checks_each` disables the fast path, for messages that need serializing or have more than a key."""
        self._keyless = sealed_batch()
        self._routes: dict[Key, Route] = {}

    # --- lifecycle ---

    async def __aenter__(self) -> Self:
        """Opens the producer. On return, the topic exists and brokers reject older producers with the same name.

        Raises:
            MagnetarError: The producer could not be opened.
        """
        self._lifetime.begin()
        try:
            await self._router.open(exclusive=self._is_exclusive)
            if self._schema is not None:
                await self._schema.register(self.topic)
            unused = self._router.next_sequence
            if self._router.has_scheduled:
                schedule = await self._scheduled.producer()  # This fences the older producers in the schedule too.
                unused = max(unused, schedule._router.next_sequence)
            self._gaps = GapCheck(unused, is_complete=not self._router.has_copies, allows_gaps=self._allows_gaps)
        except BaseException:
            await self._scheduled.stop()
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
            # The block's own exception takes precedence. Message failures remain available in the receipts.
            try:
                await self.close()
            except MagnetarError:
                return

    async def close(self) -> None:
        """Waits up to the client's timeout for all messages to be confirmed, then closes. A second call does nothing.

        The timeout does not run while a rate limit slows the producer down.

        Raises:
            MagnetarError: A message whose receipt was not awaited has failed.
        """
        if not self._lifetime.close():
            return
        try:
            await self._drain_within_timeout()
        finally:
            await self._stop()
        if (error := self._unseen()) is not None:
            raise error

    async def _drain_within_timeout(self) -> None:
        """Like `_drain`, but gives up once the timeout has passed without the producer being throttled."""
        with suppress(TimeoutError):
            await wait_while_throttled(
                self._drain, self._timeout_s, lambda: max(self._router.throttled_at, self._scheduled.throttled_at)
            )

    async def _stop(self) -> None:
        """Fails all unconfirmed messages. Later calls raise ClientClosed."""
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
        payload: ValueT_contra | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
    ) -> Receipt:
        """Adds one message to a batch without waiting. The connection sends the batch as soon as it can.

        The arguments are the same as for `send`. If this method raises, the message is not sent.

        Returns:
            A receipt. Await it to get the message id once the message is durable.

        Raises:
            QueueFull: The unconfirmed messages have reached `max_pending_bytes`.
            MessageTooLarge: The message exceeds the size limit.
            InvalidArgument: An argument is invalid.
            ProducerFenced: A newer producer has the same name, or another producer has exclusive access.
            ClientClosed: The producer is not open.
            MagnetarError: An earlier message whose receipt was never awaited has failed.
        """
        router = self._router
        if self._lifetime.over is not None or router.failed or get_ident() != self._time_slice.thread:
            self._raise_failure()
        if deliver_at is not None or deliver_after is not None:
            due = self._due_time(key, deliver_at, deliver_after)
            return self._send_when_due(due, payload, key, properties, event_time, sequence, idempotency_key)
        if (
            not (properties is None and event_time is None and sequence is None and idempotency_key is None)
            or self._checks_each
            or router.waiting
            or type(payload) is not bytes
        ):
            return self._send_checked(payload, key, properties, event_time, sequence, idempotency_key)
        # Fast path for a message with only a payload and a key that fits into the budget. `_checked`, `_enqueue` and
        # `Receipt.__init__` are inlined, because the calls would cost as much as all the other work.
        if key is None:
            cost = len(payload) + MESSAGE_OVERHEAD
            if (pending := router.pending + cost) > router.max_pending or cost > MESSAGE_BYTES_MAX:
                return self._send_checked(payload, key)
            batch = self._keyless
            if (index := len(batch.payloads)) >= self._max_messages or (size := batch.size + cost) > batch.limit:
                batch = self._keyless_batch(cost)
                index, size, pending = len(batch.payloads), batch.size + cost, router.pending + cost
        else:
            key_bytes, slot, outbox = self._route(key)
            cost = len(payload) + len(key_bytes) + MESSAGE_OVERHEAD
            if (pending := router.pending + cost) > router.max_pending or cost > MESSAGE_BYTES_MAX:
                return self._send_checked(payload, key)
            batch = outbox.open
            if (index := len(batch.payloads)) >= self._max_messages or (size := batch.size + cost) > batch.limit:
                batch = outbox.batch_for(cost, slot) if self._lingers else outbox.begin(slot)
                index, size, pending = len(batch.payloads), batch.size + cost, router.pending + cost
            if len(keys := batch.keys) != index:
                batch.pad_keys(index)
            keys.append(key_bytes)
            batch.slots.append(slot)
        batch.payloads.append(payload)
        batch.size = size
        router.pending = pending
        receipt = _new(Receipt)
        receipt._batch, receipt._index, receipt._seen = batch, index, None
        return receipt

    async def send(
        self,
        payload: ValueT_contra | Mapping[str, Any],
        *,
        key: Key | None = None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> MessageId:
        """Sends one message and waits until it is durable. If `max_pending_bytes` is reached, waits for capacity first.

        Sequence numbers must be consecutive, and once a message has one, all later messages must have one. A message
        whose sequence number is already stored is not stored again. The id returned for such a duplicate has no offset
        if more than 16 batches have followed the original in its shard. If a message with a sequence number fails, the
        producer stops: open a new producer with the same name, and resend from the first unconfirmed message.

        Args:
            payload: Bytes, by default at most 5 MiB with the key and properties. With a `schema`, a model instance or a
                dict.
            key: Messages with the same key are delivered in the order in which they were sent. An int or a UUID is sent
                as its text.
            properties: String key-value pairs to attach to the message.
            event_time: A timezone-aware time to attach to the message.
            sequence: The application's own sequence number for the message. Requires a producer name.
            deliver_at: The timezone-aware time at which consumers receive the message, at most 366 days ahead. Until
                then the message waits in another topic (`orders.later` for `orders`), and the returned id refers to
                that topic.
            deliver_after: Like `deliver_at`, but relative to now: a timedelta, seconds, or a text such as "36h".
            idempotency_key: A text of up to 255 bytes that identifies the message, such as the id of a request. If any
                producer has stored a message with the same `key` and idempotency key within the topic's
                `idempotency_window` (10 minutes by default), nothing is stored, and that message's id is returned. If
                that message has another payload, or was scheduled and cancelled, the call raises IdempotencyKeyReused.
                An int or a UUID is sent as its text. The key cannot be combined with `sequence`.

        Returns:
            The message id.

        Raises:
            ClusterUnavailable: The client's timeout expired. The message may or may not be stored. The same is true if
                the call is cancelled.
            MagnetarError: Any error that `send_nowait` raises, except QueueFull.
        """
        if deliver_at is not None or deliver_after is not None:
            due = self._due_time(key, deliver_at, deliver_after)
            if self._is_for_schedule(due, sequence, idempotency_key):
                return await self._schedule(payload, key, properties, event_time, sequence, idempotency_key, due)
        if sequence is not None and self._numbering is None and self._router.has_counted():
            await self._router.drain()  # See `_lowest_sequence`.
        had_failure = bool(self._router.failed)
        try:
            receipt = self.send_nowait(
                payload,
                key=key,
                properties=properties,
                event_time=event_time,
                sequence=sequence,
                idempotency_key=idempotency_key,
            )
        except (QueueFull, MessageTooLarge) as error:
            await self._raise_if_final(error, had_failure)
            message, cost = self._checked(payload, key, properties, event_time, sequence, idempotency_key)
            await self._take_capacity(cost, sequence)
            receipt = self._enqueue(message, cost, idempotency_key)
        receipt._batch.hurry()
        return await receipt

    async def _raise_if_final(self, error: MagnetarError, had_failure: bool) -> None:
        """Raises a MessageTooLarge if it may be that of an earlier message, or if the topic's limit is unchanged."""
        if isinstance(error, MessageTooLarge):
            if had_failure or not await self._router.is_limit_raised():
                raise error
            self._raise_failure()

    async def _schedule(
        self,
        payload: Any,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
        idempotency_key: IdempotencyKey | None,
        due: DueTime,
    ) -> MessageId:
        self._raise_failure()
        if idempotency_key is not None:
            checked_idempotency_key(idempotency_key, sequence)
        if sequence is not None:
            _check_sequence(sequence)
        self._check_scheduled_key(key)
        data, router = self._payload_of(payload), self._router
        if len(data) > SCHEDULED_BYTES_MAX and router.size_bytes_max == MESSAGE_BYTES_MAX:
            await router.is_limit_raised()
        if sequence is not None:  # A message that is invalid must not use up its number.
            message, _ = self._checked(payload, key, properties, event_time, sequence)
            with_due_time(message, due.time_us, router.size_bytes_max)
            self._number_scheduled(sequence)
        return await self._scheduled.send(
            data,
            due.time_us,
            router.size_bytes_max,
            key=key,
            properties=properties,
            event_time=event_time,
            sequence=sequence,
            idempotency_key=idempotency_key,
        )

    def _due_time(self, key: object, deliver_at: datetime | str | None, deliver_after: Duration | None) -> DueTime:
        """Validates the options of a scheduled message, in any thread. Raises InvalidArgument."""
        if self._is_exclusive:
            raise InvalidArgument("an exclusive producer cannot schedule messages: send them when they are due")
        return DueTime(due_time_us(deliver_at, deliver_after), key is not None and deliver_at is not None)

    def _is_for_schedule(self, due: DueTime, sequence: int | None, idempotency_key: IdempotencyKey | None) -> bool:
        """Returns whether a message goes to the schedule instead of directly to the topic."""
        # A message that may be a resend goes to the schedule topic even if it is already due, because only the topic
        # that stored the original can recognize the duplicate.
        return self._scheduled.takes(due) or sequence is not None or idempotency_key is not None

    def _send_when_due(self, due: DueTime, *arguments: Any) -> Receipt:
        """Like `_send_checked`, with the same further arguments."""
        message, cost = self._checked(*arguments)
        if (pending := self.pending_bytes) and pending + cost > self.max_pending_bytes:
            self._end_linger()
            raise QueueFull(
                "too many bytes are unconfirmed: await receipts, or use send(), which waits for capacity "
                f"(pending_bytes=`{pending}` max_pending_bytes=`{self.max_pending_bytes}`)"
            )
        return self._enqueue_when_due(message, cost, arguments[-1], due)

    def _end_linger(self) -> None:
        self._router.end_linger()
        self._scheduled.end_linger()

    def _enqueue_when_due(
        self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None, due: DueTime
    ) -> Receipt:
        """Like `_enqueue`, for a message with a due time. It reserves the capacity, which the caller has checked."""
        if not self._is_for_schedule(due, message[5], idempotency_key):
            self._router.pending += cost
            return self._enqueue(message, cost, idempotency_key)
        self._check_scheduled_key(message[1])
        message, cost = with_due_time(message, due.time_us, self._router.size_bytes_max)
        self._number_scheduled(message[5])
        return self._scheduled.send_nowait(message, cost, idempotency_key)

    async def delete(
        self,
        key: Key,
        *,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
    ) -> MessageId:
        """Sends a tombstone, which deletes the key from a compacted topic, and waits until it is durable.

        Consumers receive a message whose `deleted` is true, and Kafka clients receive a null value.

        Args:
            key: The key to delete.
            properties: See `send`.
            event_time: See `send`.
            sequence: See `send`.

        Returns:
            The id of the tombstone.

        Raises:
            MagnetarError: Any error that `send` raises.
        """
        self._raise_failure()
        key = key_to_bytes(key)
        tombstone: Any = TOMBSTONE
        return await self.send(tombstone, key=key, properties=properties, event_time=event_time, sequence=sequence)

    async def send_many(
        self,
        payloads: Iterable[ValueT_contra | Mapping[str, Any]],
        keys: Iterable[Key | None] | None = None,
        *,
        properties: Mapping[str, str] | Iterable[Mapping[str, str] | None] | None = None,
        sequence: int | None = None,
        deliver_at: datetime | str | None = None,
        deliver_after: Duration | None = None,
    ) -> Sequence[MessageId]:
        """Sends many messages and waits until all are durable. This is faster than sending them one by one.

        The call waits for capacity if `max_pending_bytes` is reached. Arguments are validated before anything is sent.

        Args:
            payloads: The payloads, as for `send`.
            keys: One key for each payload.
            properties: One dict for all messages, or one dict (or None) for each payload.
            sequence: The sequence number of the first message, as for `send`. The other messages are numbered
                consecutively. All are sent together, once there is capacity for all of them.
            deliver_at: The time at which consumers receive all of the messages, as for `send`.
            deliver_after: Like `deliver_at`, but relative to now.

        Returns:
            The message ids, in order.

        Raises:
            InvalidArgument, MessageTooLarge: No message was stored.
            PartlyStored: The broker refused only some of the messages.
            MagnetarError: The first failure, as for `send`. Its `ids` attribute has None for each unconfirmed message.
        """
        is_scheduled = deliver_at is not None or deliver_after is not None
        due = self._due_time(keys, deliver_at, deliver_after) if is_scheduled else None
        return await self._send_many(payloads, keys, properties, None, sequence, due)

    async def _send_many(
        self,
        payloads: Iterable[Any],
        keys: Iterable[Key | None] | None,
        properties: Mapping[str, str] | Iterable[Mapping[str, str] | None] | None,
        event_times: Sequence[datetime | None] | None,
        sequence: int | None,
        due: DueTime | None = None,
    ) -> MessageIds:
        """Validates all messages, and then sends them. The gateway also passes event times."""
        self._raise_failure()
        values = payload_column(payloads if self._schema is None else map(self._schema.payload, payloads))
        encoded = None if keys is None else key_column(keys, values)
        if sequence is not None:
            _check_sequence(sequence, len(values))
        # Messages with sequences form one chunk. Otherwise another call could send higher sequences between chunks.
        chunks = list(_chunks(values, encoded, SEND_MANY_CHUNK if sequence is None else max(1, len(values))))
        try:
            if any(cost > MESSAGE_BYTES_MAX for _, _, cost in chunks):
                if max(map(len, values)) >= self._router.size_bytes_max:
                    await self._router.is_limit_raised()
                    self._lifetime.check()
                check_sizes(values, encoded, self._router.check_size)
            column = None if properties is None else property_column(properties, len(values))
            each = (
                with_properties(values, encoded, column, event_times, sequence, self._router)
                if column or event_times
                else None
            )
            columns = values, encoded or repeat(None), column or repeat(None)
            if self._router.refusal(zip(*columns, strict=False)) is not None:
                await self._check_rules(list(zip(*columns, strict=False)))
            due_us = None if due is None or not values else await self._due_for_all(values, encoded, sequence, due)
        except MagnetarError as error:
            error.ids, error.errors = [None] * len(values), [error.again()] * len(values)
            raise
        return await self._send_valid(values, encoded, chunks, each, sequence, due_us)

    async def _due_for_all(
        self, values: Sequence[bytes], keys: Sequence[bytes | None] | None, sequence: int | None, due: DueTime
    ) -> int | None:
        """Returns the due time of messages that go to the schedule, and otherwise None. Raises MagnetarError."""
        if not self._is_for_schedule(due, sequence, None):
            return None
        for key in {key is None: key for key in keys or [None]}.values():  # Only the presence of a key matters.
            self._check_scheduled_key(key)
        if len(largest := max(values, key=len)) > SCHEDULED_BYTES_MAX:
            await self._router.is_limit_raised()
            scheduled_properties(largest, None, due.time_us, self._router.size_bytes_max)
        return due.time_us

    async def _check_rules(self, messages: Sequence[tuple[bytes, bytes | None, Properties | None]]) -> None:
        """Raises the refusal of a message (payload, key and properties), unless the topic's rules have changed."""
        if self._router.refusal(messages) is not None:
            await self._router.refresh_rules()
            self._lifetime.check()
            if (refused := self._router.refusal(messages)) is not None:
                raise refused

    def _check_scheduled_key(self, key: object) -> None:
        """Raises InvalidArgument if the topic needs a key. The message would otherwise stay in the schedule forever."""
        if key is None:
            self._router.check_rules(b"", None, None)
        elif self._router.key_hash:  # Brokers would publish the message to the key's native partition.
            raise InvalidArgument(
                "a producer with a key_hash cannot schedule messages that have keys: send them when due"
            )

    async def _send_valid(
        self,
        values: Sequence[bytes],
        keys: Sequence[bytes | None] | None,
        chunks: Sequence[Chunk],
        each: Sequence[tuple[OutgoingMessage, int]] | None,
        sequence: int | None,
        due_us: int | None = None,
    ) -> MessageIds:
        """Sends the validated messages of one call: one by one if `each` has them, and otherwise as `chunks`."""
        if due_us is not None:
            each = each or with_properties(values, keys, None, None, sequence, self._router)
            dated = [with_due_time(message, due_us, self._router.size_bytes_max) for message, _ in each]

            def send_to(schedule: Producer[Any]) -> Awaitable[MessageIds]:
                return schedule._send_valid(values, keys, chunks, dated, sequence)

            self._number_scheduled(sequence, len(values))
            return await self._scheduled.send_with(send_to, sequence, len(values))
        if self._numbering is not None and sequence is None:
            raise InvalidArgument(
                "earlier messages of this producer had a sequence: pass sequence= with the number of the first message"
            )
        if sequence is not None and self._numbering is None and self._router.has_counted():
            await self._router.drain()  # See `_lowest_sequence`.
        spans: list[Span] = []
        order = array("Q")
        failure: MagnetarError | None = None
        awaiting = self._router.awaiting
        awaiting[call := object()] = spans
        try:
            try:
                await (self._enqueue_each(each, spans) if each else self._enqueue_many(chunks, spans, order, sequence))
            except MagnetarError as error:
                failure = error
            ids = MessageIds(spans.copy(), order or None)
            of_these = await SpansEnded(spans)
        finally:
            del awaiting[call]
        if (failure := failure or of_these) is None:
            return ids
        raise failure_of_call(failure, ids, len(values), is_numbered=sequence is not None)

    async def _send_in_key_order(self, messages: Sequence[OrderedMessage]) -> OrderedOutcomes:
        """Sends messages so that each is stored only if the earlier messages of its key are. The outbox relies on this.

        Either all messages or none are scheduled, and no other call may use the producer meanwhile. On return, no
        message is in flight. An interruption or a cancellation stops the producer.
        """
        call, target = KeyOrderedSend(messages), None
        try:
            is_scheduled = any(one.due_us is not None for one in messages)
            target = cast("Producer[Any]", await self._scheduled.producer()) if is_scheduled else self
            await call.run(partial(self._enqueue_ordered, target), target._router.batching, target._lifetime)
        except MagnetarError as error:
            if target is None and self._lifetime.over is None and not isinstance(error, (*OUTAGES, TopicNotFound)):
                call.refuse_all(error)
            else:
                call.outcomes.interruption = error
                await self._stop()
        except asyncio.CancelledError:
            await self._stop()
            raise
        return call.outcomes

    def _enqueue_ordered(self, target: Producer[Any], message: OrderedMessage) -> Receipt:
        payload, key, properties, event_time, idempotency_key, due_us = message
        if due_us is not None:
            self._check_scheduled_key(key)
            properties = scheduled_properties(payload, properties, due_us)
        target._router.check_rules(payload, key, None)
        return target.send_nowait(
            payload, key=key, properties=properties, event_time=event_time, idempotency_key=idempotency_key
        )

    async def cancel(self, id: MessageId | str) -> bool:
        """Cancels a scheduled message, so that it is never delivered. The change is durable when the call returns.

        Args:
            id: The id that `send` returned, or its text. Another producer of the topic may have sent the message.

        Returns:
            True if this call cancelled the message. False if no message with this id is waiting, usually because it
            has become due or was cancelled before.

        Raises:
            InvalidArgument: The id is malformed.
            OperationRefused: The id is from another cluster, and its message may not have arrived or cannot be
                identified.
            NotAuthorized: Another identity sent the message, and this client may not consume the topic.
            ClusterUnavailable: The client's timeout expired. The message may or may not be cancelled.
        """
        self._lifetime.check()
        return await self._scheduled.cancel(id)

    async def flush(self) -> None:
        """Waits until all messages sent before this call are confirmed.

        Raises:
            MagnetarError: A message whose receipt was not awaited has failed.
        """
        self._lifetime.check()
        await self._drain()
        if (error := self._unseen()) is not None:
            raise error

    async def _drain(self) -> None:
        """Waits until all messages sent before this call are confirmed or have failed."""
        self._scheduled.end_linger()  # Send scheduled messages now, not after the main topic is flushed.
        await self._router.drain()
        await self._scheduled.drain()

    def _unseen(self) -> MagnetarError | None:
        """Returns the failure of a message whose receipt was not awaited. Each failure is returned once."""
        return self._router.unseen() or self._scheduled.unseen()

    # --- batching ---

    def _send_checked(
        self,
        payload: Any,
        key: Key | None,
        properties: Mapping[str, str] | None = None,
        event_time: datetime | None = None,
        sequence: int | None = None,
        idempotency_key: IdempotencyKey | None = None,
    ) -> Receipt:
        message, cost = self._checked(payload, key, properties, event_time, sequence, idempotency_key)
        router = self._router
        if router.waiting or router.pending + cost > router.max_pending:
            router.check_capacity(cost)
        router.pending += cost
        return self._enqueue(message, cost, idempotency_key)

    def _checked(
        self,
        payload: Any,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
        idempotency_key: IdempotencyKey | None = None,
        *,
        routes: bool = True,
    ) -> tuple[OutgoingMessage, int]:
        """Returns the outgoing message and its cost. Raises InvalidArgument or MessageTooLarge.

        Args:
            routes: Whether to use the route cache, which only the event loop's thread may do.
        """
        data = payload if type(payload) is bytes and self._schema is None else self._payload_of(payload)
        if idempotency_key is not None:
            properties = {} if properties is None else copied_properties(properties)
            properties[IDEMPOTENCY_KEY] = checked_idempotency_key(idempotency_key, sequence).decode()
        pairs = None if properties is None else encoded_properties(properties)
        extra = len(pairs) + ENCODED_PROPERTIES_OVERHEAD if pairs else 0
        time_us = None if event_time is None else to_microseconds(event_time)
        if key is None:
            key_bytes, slot = None, -1
        elif routes and self._router.placement is None:
            key_bytes, slot, _ = self._route(key)
        else:
            slot = self._router.slot_of(key_bytes := key_to_bytes(key))
        size = len(data) + extra + (len(key_bytes) if key_bytes else 0)
        if size > MESSAGE_BYTES_MAX:
            self._router.check_size(size)
        if sequence is not None:
            _check_sequence(sequence)
        cost = size + MESSAGE_OVERHEAD if time_us is None else cost_of(len(data), key_bytes, extra, time_us)
        return (data, key_bytes, slot, pairs, time_us, sequence), cost

    def _with_context(self, message: OutgoingMessage, cost: int) -> tuple[OutgoingMessage, int]:
        """Returns a validated message and its cost. With tracing, a subclass adds the trace context."""
        return message, cost

    def _payload_of(self, value: object) -> bytes:
        """Serializes a value to its payload. Raises InvalidArgument or SchemaMismatch."""
        if value is TOMBSTONE:
            return TOMBSTONE
        return payload_bytes(value) if self._schema is None else self._schema.payload(value)

    def _enqueue(self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None = None) -> Receipt:
        """Adds a message to its shard's batch. The caller has already reserved capacity for it.

        Raises:
            InvalidArgument: The message's sequence cannot follow the earlier sequences.
        """
        payload, key, slot, properties, event_time_us, sequence = message
        if sequence is not None or self._numbering is not None:
            try:
                # If the broker refused a numbered message, other shards could already have stored higher numbers.
                self._router.check_rules(payload, key, properties)
                self._number(sequence, cost)
            except MagnetarError:
                self._router.release_capacity(cost)
                raise
        if idempotency_key is not None:
            return self._enqueue_idempotent(message, cost, key_to_bytes(idempotency_key))
        if sequence is not None:
            slot, outbox = self._place(key, self._router.slot_for_keyless() if key is None else slot)
            batch = outbox.numbered_batch_for(cost, sequence, slot)
        elif key is not None:
            slot, outbox = self._place(key, slot)
            batch = outbox.batch_for(cost, slot)
        else:
            batch = self._keyless
            if batch.size + cost > batch.limit or len(batch.payloads) >= self._max_messages:
                batch = self._keyless_batch(cost)
        return Receipt(batch, batch.append(cost, payload, key, slot, properties, event_time_us))

    def _enqueue_idempotent(self, message: OutgoingMessage, cost: int, idempotency_key: bytes) -> Receipt:
        payload, key, slot, properties, event_time_us, _ = message
        if key is None:
            slot = slot_of_rare(idempotency_key)
        own = fingerprint(slot, key, idempotency_key)
        slot, outbox = self._place(key, slot)
        batch = outbox.idempotent_batch_for(cost, own, slot)
        index = batch.append(cost, payload, key, slot, properties, event_time_us)
        batch.add_fingerprint(own, index, slot)
        return Receipt(batch, index)

    async def _take_capacity(self, cost: int, sequence: int | None = None) -> None:
        """Waits for capacity and reserves it. If the producer stops in the meantime, raises the cause."""
        if self._router.has_capacity(cost):
            self._router.pending += cost
            return
        try:
            await self._router.wait_for_capacity(cost)
        except asyncio.CancelledError:
            if self._numbering is not None and sequence is not None:
                self._numbering.cancelled(sequence)
            raise

    def _number(self, sequence: int | None, cost: int, count: int = 1) -> None:
        """Records that `count` messages are sent, numbered from `sequence`. May raise InvalidArgument."""
        if self._numbering is None:
            if not self.name:
                raise InvalidArgument("sequence= needs a producer with a name: producer(topic, name=...)")
            self._numbering, self._checks_each = Numbering(self._lowest_sequence(sequence or 0, cost)), True
            if self._router.has_counted():  # `Numbering` refuses all numbers that were used automatically.
                self._gaps = GapCheck(allows_gaps=self._allows_gaps)
        if sequence is None:
            raise InvalidArgument("earlier messages of this producer had a sequence: pass sequence= with each message")
        self._numbering.check_first(sequence)
        self._gaps.check(sequence)
        self._numbering.send(sequence, count)
        self._gaps.sent(sequence, count)

    def _number_scheduled(self, sequence: int | None, count: int = 1) -> None:
        """Like `_number`, for messages whose numbers the schedule's producer checks for everything but gaps."""
        if sequence is not None and self.name:
            self._gaps.check(sequence)
            self._gaps.sent(sequence, count)

    def _lowest_sequence(self, first: int, cost: int) -> int:
        """Returns the lowest sequence that the application may use. Raises InvalidArgument if `first` is unsafe.

        The library numbers messages that have no sequence, and their numbers are final only once they are confirmed. A
        broker would discard a message with one of these numbers as a duplicate.
        """
        if not self._router.has_counted():
            return 0
        if self._router.pending > cost:
            raise InvalidArgument("earlier messages without a sequence are not confirmed yet: call flush() first")
        if first < self._router.next_sequence:
            raise InvalidArgument(
                "this producer has sent messages without a sequence, which were numbered automatically, so this "
                "message could be taken for a duplicate: use a "
                f"higher sequence (sequence=`{first}` lowest_sequence=`{self._router.next_sequence}`)"
            )
        return first

    async def _enqueue_many(
        self, chunks: Iterable[Chunk], spans: list[Span], order: array[int], sequence: int | None
    ) -> None:
        """Adds messages to batches, one chunk at a time as capacity allows, and records their locations in `spans`.

        Args:
            order: Receives each message's index in the spans. It stays empty while the spans are in message order.
            sequence: The application's sequence number of the first message. If set, there is only one chunk.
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

    async def _enqueue_each(self, messages: Sequence[tuple[OutgoingMessage, int]], spans: list[Span]) -> None:
        """Like `_enqueue_many`, for messages with properties, which are added to their batches one by one."""
        sequence = messages[0][0][5]
        size = SEND_MANY_CHUNK if sequence is None else len(messages)
        for start in range(0, len(messages), size):
            chunk = messages[start : start + size]
            reserved = sum(cost for _, cost in chunk)
            await self._take_capacity(reserved, sequence)
            try:
                if sequence is not None:
                    self._number(sequence, reserved, len(chunk))  # Rejects all of the numbers or none.
                for message, cost in chunk:
                    reserved -= cost
                    receipt = self._enqueue(message, cost)
                    spans.append((receipt._batch, receipt._index, 1))
            except MagnetarError:
                self._router.release_capacity(reserved)
                raise

    def _put_keyless(self, payloads: Sequence[bytes], cost: int) -> list[Span]:
        batch = self._keyless
        if batch.limit < 0:
            slot = self._router.slot_for_keyless()
            outbox = self._router.outbox_for(slot)
        else:
            slot, outbox = batch.slot, self._router.outbox_of(batch.shard)
        spans = outbox.put_many(payloads, None, (), slot, cost)
        # A keyless batch has one slot. The next message starts a new batch unless this batch still has capacity.
        self._keyless = outbox.open if spans[0][0] is outbox.open else sealed_batch()
        return spans

    def _put_numbered(
        self, payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, cost: int, sequence: int
    ) -> list[Span]:
        """Adds messages with consecutive sequences. Adjacent messages for the same shard share batches."""
        try:
            self._number(sequence, cost, len(payloads))
        except InvalidArgument:
            self._router.release_capacity(cost)
            raise
        if keys is None:
            slot = self._router.slot_for_keyless()
            return self._router.outbox_for(slot).put_many(payloads, None, (), slot, cost, sequence)
        slots, outboxes = self._slots_of(keys), self._router.outboxes
        spans: list[Span] = []
        start = 0
        for outbox, neighbours in groupby(self._router.numbers_of(keys, slots)):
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
        """Adds each message to its shard's pending batches. Returns their indices in the spans, counted from `base`."""
        slots = self._slots_of(keys)
        outboxes = self._router.outboxes
        indices: list[list[int]] = [[] for _ in outboxes]
        for index, outbox in enumerate(self._router.numbers_of(keys, slots)):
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
        if None not in keys and not self._router.key_hash:
            return slots_of(keys)  # type: ignore[arg-type]  # there is no None
        keyless, slot_of = self._router.slot_for_keyless(), self._router.slot_of
        return array("H", [keyless if key is None else slot_of(key) for key in keys])

    # --- routing ---

    def _route(self, key: Key) -> Route:
        try:
            route = self._routes.get(key)
        except TypeError:
            route = None
        if route is None:
            key_bytes = key_to_bytes(key)
            route = key_bytes, *self._router.route(key_bytes)
            if len(key_bytes) > MESSAGE_BYTES_MAX:
                raise too_large(len(key_bytes))
            if len(self._routes) >= ROUTES_MAX:
                self._routes.clear()
            if len(key_bytes) <= ROUTED_KEY_BYTES_MAX:
                self._routes[key if isinstance(key, str) else key_bytes] = route
        return route

    def _place(self, key: bytes | None, slot: int) -> tuple[int, PendingBatches]:
        """Returns the slot with which a validated message is sent, and its outbox."""
        if key is None or self._router.placement is None:
            return slot, self._router.outbox_for(slot)
        return self._route(key)[1:]

    def _keyless_batch(self, cost: int) -> Batch:
        """Returns the batch for a keyless message if the current batch has been sent, or is full or nearly full."""
        batch, router = self._keyless, self._router
        if batch.size + cost <= batch.limit and len(batch.payloads) < router.batching.max_messages:
            return router.outbox_of(batch.shard).batch_for(cost, batch.slot)
        slot = router.slot_for_keyless()
        self._keyless = router.outbox_for(slot).batch_for(cost, slot)
        return self._keyless

    def _forget_routes(self) -> None:
        """Clears the route cache after the topic's shards have changed."""
        self._routes.clear()
        self._keyless = sealed_batch()

    # --- state ---

    @property
    def pending_bytes(self) -> int:
        """Unconfirmed bytes, as they count against `max_pending_bytes`."""
        return self._router.pending + self._scheduled.pending_bytes

    @property
    def max_pending_bytes(self) -> int:
        """The limit of unconfirmed bytes."""
        return self._router.max_pending

    def _raise_failure(self) -> None:
        self._lifetime.check()
        if (error := self._router.unseen()) is not None:
            raise error


def _check_options(
    batching: Batching, compression: Compression, access: Access, max_pending_bytes: int, key_hash: KeyHash | None
) -> None:
    if key_hash not in (None, *HASHES):
        raise InvalidArgument(f"key_hash must be None or one of {', '.join(HASHES)} (key_hash=`{key_hash}`)")
    if not isinstance(batching, Batching):
        raise InvalidArgument(f"batching must be a Batching, such as Batching(linger=0.005) (batching=`{batching}`)")
    if compression not in _CODECS:
        raise InvalidArgument(f"compression must be none, lz4 or zstd (compression=`{compression}`)")
    if access not in ("shared", "exclusive"):
        raise InvalidArgument(f"access must be shared or exclusive (access=`{access}`)")
    if max_pending_bytes < 1:
        raise InvalidArgument(f"max_pending_bytes must be at least 1 (max_pending_bytes=`{max_pending_bytes}`)")
