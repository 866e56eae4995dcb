"""Copies the messages that a queue consumer gives up on to their dead-letter topic.

1. The consumer nacks the message with a long delay. The message is then neither lost nor redelivered in the meantime,
   and in key-ordered mode the messages behind it wait.
2. The consumer publishes a copy, with a producer ID that is derived from the message. A retry uses the same ID, so the
   broker discards a second copy.
3. When the copy is stored, the consumer tells the caller if the message is a request, and acknowledges the message.

If a step fails or this process exits, the message is redelivered after the delay, and its next consumer starts over.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple, Protocol

from magnetar.client._core.completion import Completion
from magnetar.client._core.dead_letters import (
    KAFKA_RECORD,
    UNSEEN_AFTER_MIN,
    Attempt,
    DeadLetter,
    again_after_s,
    copied_properties,
)
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._fetcher.nacks import DELAY_S_MAX
from magnetar.client._producer.batching import TOMBSTONE, Batching, cost_of, properties_size
from magnetar.client._producer.receipts import EndOf, Receipt
from magnetar.client._producer.router import Router
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, too_large
from magnetar.client._transport.connection import ProduceStream
from magnetar.client._transport.lookup import Layout
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import (
    AlreadyExists,
    ClusterUnavailable,
    MagnetarError,
    MessageTooLarge,
    NotAuthorized,
    TopicNotFound,
)
from magnetar.client.message import MessageBatch
from magnetar.client.message_id import MessageId
from magnetar.client.positions import UNFINISHED, start_of_subscription
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import metadata_pb2
from magnetar.wire.compression import Codec
from magnetar.wire.idempotency import with_idempotency_key
from magnetar.wire.names import REDRIVE, REPLY_TO_PROPERTY
from magnetar.wire.original_id import with_original_id

PREPARE_S = 10.0
"""How long a new consumer waits for the subscription of the dead-letter topic to be created."""

COPIES_AT_ONCE = 32
"""Maximum number of concurrent copies per consumer. Each copy has its own producer."""

NACKED = "the application nacked it on its last attempt"
EXPIRED = "it was not acknowledged within its visibility timeout"
LOST = "its consumers disconnected while holding it, or storing it as a dead letter failed"

log = logging.getLogger("magnetar.client")


class Letter(NamedTuple):
    """The content of a dead letter, without the properties that every dead letter gets."""

    id: MessageId
    payload: bytes
    properties: Mapping[str, str]
    key: bytes | None = None
    event_time_us: int | None = None
    original_id: MessageId | None = None


class LetterSource(Protocol):
    """The fetcher of a queue consumer that the messages came from."""

    def attempt(self, offset: int) -> Attempt: ...
    def set_aside(self, batch: MessageBatch, delay_s: float, *, counted: bool) -> tuple[Completion, list[int]]:
        """Nacks the batch's held messages. Returns a completion that ends when the nack is stored, and the offsets."""

    def set_aside_one(self, batch: MessageBatch, index: int, delay_s: float) -> tuple[Completion, bool]:
        """Like `set_aside` for one message, counting the attempt. Also returns whether the message was held."""

    def acknowledge_aside(self, batch: MessageBatch, index: int) -> Completion:
        """Acknowledges a message that `set_aside` has nacked."""


class DeadLetters:
    """Moves one queue consumer's failed messages to the dead-letter topic.

    Attributes:
        topic: The full name of the dead-letter topic.
        after: The number of deliveries after which the consumer gives up on a message.
    """

    def __init__(
        self,
        cluster: LinkContext[ProduceStream],
        settings: DeadLetter,
        topic: str,
        subscription: str,
        longest_backoff_s: float,
    ) -> None:
        """Validates the settings. Raises InvalidArgument if the dead-letter topic is invalid."""
        self.topic = settings.topic_for(topic, subscription)
        self.after = settings.after
        self._cluster = cluster
        self._source = topic
        self._subscription = subscription
        self._delay_s = min(DELAY_S_MAX, again_after_s(longest_backoff_s, cluster.timeout_s))
        self._layout: Layout | None = None
        self._unlisten: Callable[[], None] | None = None
        self._copies: dict[Attempt, Completion] = {}
        self._tasks = TaskSet()
        self._is_prepared = False
        self._at_once = asyncio.Semaphore(COPIES_AT_ONCE)
        self._stored_at = -math.inf

    async def open(self) -> None:
        """Ensures that the topic exists, with a subscription that retains all its messages. Raises MagnetarError.

        During an outage of the metadata store, the subscription is left until the first copy.
        """
        try:
            await self._prepare(min(PREPARE_S, self._cluster.timeout_s))
        except ClusterUnavailable:
            if self._layout is None:
                raise

    async def _prepare(self, timeout_s: float | None = None) -> None:
        self._layout = await self._cluster.layouts.get(
            self.topic, create=True, purpose=metadata_pb2.TOPIC_PURPOSE_DEAD_LETTERS, source=self._source
        )
        if self._unlisten is None:
            self._unlisten = self._cluster.layouts.listen(self.topic, self._adopt)
        if self._layout.is_stale:
            raise ClusterUnavailable(
                f"the metadata store does not respond: check that it is running (topic=`{self.topic}`)"
            )
        from magnetar.v1 import admin_pb2  # It is slow to import, and most programs do not need it.

        request = admin_pb2.CreateSubscriptionRequest(
            topic=self.topic,
            subscription=REDRIVE,
            type=metadata_pb2.SUBSCRIPTION_TYPE_STREAM,
            start=start_of_subscription(UNFINISHED),
        )
        # A client with only the produce permission may not create the subscription. It does not need to, because the
        # broker created the subscription together with the topic.
        with suppress(AlreadyExists, NotAuthorized):
            await self._cluster.brokers.call(
                ADMIN_SERVICE + "CreateSubscription", request.SerializeToString(), timeout_s=timeout_s
            )
        self._is_prepared = True

    def _adopt(self, layout: Layout) -> None:
        self._layout = layout

    async def ended(self, timeout_s: float) -> None:
        """Waits until no copy is in flight, for at most `timeout_s`."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancels the copies in flight. Their messages will be redelivered."""
        if self._unlisten is not None:
            self._unlisten()
        if self._tasks:
            log.warning(
                "the consumer was closed before %d dead letters were stored, so their messages will be delivered "
                "again (dead_letter_topic=`%s`)",
                len(self._tasks), self.topic,
            )  # fmt: skip
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for done in self._copies.values():  # The tasks for these copies never started.
            done.end(_closed())

    # --- messages ---

    def without_exhausted(self, source: LetterSource, batch: MessageBatch) -> MessageBatch | None:
        """Dead-letters arriving messages that have already used all their attempts, and returns the other messages.

        Such a message either crashed its consumer, or its dead-letter copy failed.
        """
        given_up, rest = batch.delivered_before(max(self.after, UNSEEN_AFTER_MIN))
        if given_up is not None:
            self.give_up(source, given_up, LOST, counted=False)
        return rest

    def give_up(
        self, source: LetterSource, batch: MessageBatch, reason: str, *, counted: bool = True
    ) -> tuple[Completion, list[Completion]]:
        """Dead-letters the held messages of a batch.

        Returns:
            A completion that ends when all the messages are nacked, and for each message a completion that ends when
            its copy is stored.
        """
        nacked, offsets = source.set_aside(batch, self._delay_s, counted=counted)
        held = frozenset(offsets)
        places = [index for index, offset in enumerate(batch.offsets) if offset in held] if held else ()
        return nacked, [self._copy(source, batch, index, reason, counted=counted) for index in places]

    def give_up_one(
        self, source: LetterSource, batch: MessageBatch, index: int, reason: str, *, is_returned: bool = False
    ) -> tuple[Completion, Completion]:
        """Like `give_up` for one message of a batch. The batch is decoded only once for all its messages.

        `is_returned` says that the message is already nacked, so that only steps 2 and 3 remain.
        """
        nacked, held = source.set_aside_one(batch, index, self._delay_s)
        if held or is_returned:
            return nacked, self._copy(source, batch, index, reason, counted=True)
        return nacked, self._copies.get(source.attempt(batch.offsets[index]), nacked)

    def _copy(self, source: LetterSource, batch: MessageBatch, index: int, reason: str, *, counted: bool) -> Completion:
        attempt = source.attempt(batch.offsets[index])
        done = self._copies.get(attempt)
        if done is None:
            done = self._copies[attempt] = Completion()
            deliveries = batch.redelivery_count(index) + counted
            work = self._copy_and_acknowledge(source, batch, index, attempt, reason, deliveries, done)
            self._tasks.spawn(work, name=f"dead letter {attempt.shard}:{attempt.offset}")
        return done

    async def _copy_and_acknowledge(
        self,
        source: LetterSource,
        batch: MessageBatch,
        index: int,
        attempt: Attempt,
        reason: str,
        deliveries: int,
        done: Completion,
    ) -> None:
        error: MagnetarError | None = _closed()
        now = asyncio.get_running_loop().time
        began = now()
        try:
            # The wait for a place counts towards the timeout only since the last copy was stored.
            async with self._at_once, asyncio.timeout_at(max(began, self._stored_at) + self._cluster.timeout_s):
                await self.store_copy(batch, index, attempt, reason, deliveries)
                self._stored_at = now()
            acknowledged = source.acknowledge_aside(batch, index)
            await EndOf(acknowledged)
            error = acknowledged.error
        except TimeoutError:
            error = ClusterUnavailable(f"the dead letter was not confirmed within {self._cluster.timeout_s:g} s")
            self._log_failure(attempt, error)
        except MagnetarError as failure:
            error = failure
            self._log_failure(attempt, error)
        finally:
            del self._copies[attempt]
            done.end(error)

    def _log_failure(self, attempt: Attempt, error: MagnetarError) -> None:
        log.warning(
            "a dead letter could not be stored, so its message will be delivered again (dead_letter_topic=`%s` "
            "message=`%s:%s` error=`%s`)",
            self.topic, attempt.shard, attempt.offset, error,
        )  # fmt: skip

    async def store_copy(self, batch: MessageBatch, index: int, attempt: Attempt, reason: str, deliveries: int) -> None:
        """Stores a copy of the message, or of its compressed Kafka record batch if the message cannot be copied."""
        if batch.has_undecodable_records:
            # A record batch may contain very many messages, and copying it once for each would be too expensive. Only
            # the dead letter of the delivery's first message therefore contains the record batch. No data is lost that
            # way. If storing that dead letter fails, the first message stays unacknowledged. It is then the first
            # message of the batch's next delivery too, so the batch cannot be fully acknowledged before a copy of it is
            # stored.
            await self._store(_undecoded(batch, index, with_records=index == 0), attempt, reason, deliveries)
            return
        try:
            letter = _decoded(batch, index)
            if batch.kafka_records is not None:
                await self._check_decompressed(letter, len(batch.kafka_records))
            await self._store(letter, attempt, reason, deliveries)
        except MessageTooLarge:
            if batch.kafka_records is None:
                raise
            await self._store(_undecoded(batch, index, with_records=True), attempt, reason, deliveries)

    async def _check_decompressed(self, letter: Letter, records_bytes: int) -> None:
        """Raises MessageTooLarge if a Kafka record fits into its topic only because it is compressed."""
        size = len(letter.payload) + len(letter.key or b"") + sum(map(len, letter.properties.values()))
        if size > records_bytes:
            layouts, timeout_s = self._cluster.layouts, self._cluster.timeout_s
            limit = (self._layout and self._layout.message_bytes_max) or MESSAGE_BYTES_MAX
            if size > limit:
                limit = (await layouts.get(self._source, create=False, timeout_s=timeout_s)).message_bytes_max or limit
            if size > limit:
                raise too_large(size, limit)

    async def _store(self, letter: Letter, attempt: Attempt, reason: str, deliveries: int) -> None:
        if not self._is_prepared:
            await self._prepare()
        try:
            await self._publish(letter, attempt, reason, deliveries)
        except TopicNotFound:
            # The dead-letter topic was deleted after this consumer was opened.
            self._is_prepared = False
            await self._prepare()
            await self._publish(letter, attempt, reason, deliveries)
        if REPLY_TO_PROPERTY in letter.properties:
            await self._cluster.replier.report_failure(self._source, self._subscription, letter.properties, reason)

    async def _publish(self, letter: Letter, attempt: Attempt, reason: str, deliveries: int) -> None:
        """Publishes the copy and waits until it is stored."""
        properties = copied_properties(
            letter.properties,
            topic=self._source,
            subscription=self._subscription,
            id=letter.id,
            deliveries=deliveries,
            reason=reason,
            time=datetime.fromtimestamp(time.time(), UTC).isoformat(timespec="milliseconds"),
        )
        key, event_time_us = letter.key, letter.event_time_us
        original_id = str(letter.original_id or letter.id)
        properties = with_original_id(properties, original_id, self.topic, len(letter.payload) + len(key or b""))
        router = Router(
            self._cluster,
            Lifetime("dead letter"),
            self.topic,
            name="",
            identity=attempt.producer_id,
            batching=Batching(),
            codec=Codec.NONE,
            max_pending=0,
            rerouted=lambda: None,
            create=False,
            layout=self._layout,
        )
        try:
            await router.open()
            if key is None:
                outbox = router.outbox_for(slot := router.slot_for_keyless())
            else:
                slot, outbox = router.route(key)
            cost = cost_of(len(letter.payload), key, properties_size(properties), event_time_us)
            copy = outbox.numbered_batch_for(cost, 0, slot)
            router.pending += cost
            await Receipt(copy, copy.append(cost, letter.payload, key, slot, properties, event_time_us))
        finally:
            await router.stop()


def _decoded(batch: MessageBatch, index: int) -> Letter:
    [message] = batch.messages(index, index + 1)
    key = batch.key_column[index] if batch.key_column else None
    event_time_us = batch.event_time_column[index] if batch.event_time_column else None
    return Letter(
        message.id,
        TOMBSTONE if message.deleted else message.payload,
        with_idempotency_key(message.properties, message.idempotency_key),
        key,
        event_time_us,
        message.original_id,
    )


def _undecoded(batch: MessageBatch, index: int, *, with_records: bool) -> Letter:
    payload = bytes(batch.kafka_records or b"") if with_records else b""
    return Letter(MessageId(batch.shard, batch.offsets[index]), payload, {KAFKA_RECORD: str(batch.sent_indices[index])})


def _closed() -> ClusterUnavailable:
    return ClusterUnavailable("the consumer was closed before the dead letter was stored")
