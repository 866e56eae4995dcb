"""Holds the messages of a transaction until it hands them to a producer."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, cast

from magnetar.client._producer.batching import (
    OutgoingMessage,
    total_cost,
)
from magnetar.client._producer.outcomes import Span, SpansEnded
from magnetar.client._producer.receipts import MessageIds
from magnetar.client._producer.scheduled import with_due_time
from magnetar.client._producer.validation import (
    MESSAGE_BYTES_MAX,
    Key,
    check_sizes,
    key_column,
    payload_column,
)
from magnetar.client.errors import (
    InvalidArgument,
)
from magnetar.client.message_id import MessageId
from magnetar.client.producer import Chunk, Producer, with_properties


class TransactionSends:
    """The messages that one transaction sends through one producer, or to that producer's schedule.

    Any thread may add messages. They enter the producer together, in batches of their own, when `send` is called.

    Attributes:
        cost: The bytes that the messages count against the producer's `max_pending_bytes`.
        ids: The ids of each `add` or `add_many` call's messages, once `send` has returned.
    """

    def __init__(self, producer: Producer[Any], *, is_scheduled: bool) -> None:
        self.cost = 0
        self.ids: list[Sequence[MessageId]] = []
        self._producer = producer
        self._is_scheduled = is_scheduled
        self._calls: list[tuple[OutgoingMessage, int] | Chunk] = []
        self._spans: list[Span] = []

    def __len__(self) -> int:
        return len(self._calls)

    def checked(
        self,
        payload: Any,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        due_us: int,
    ) -> tuple[OutgoingMessage, int]:
        """Returns a message and its cost. Raises InvalidArgument, MessageTooLarge or SchemaMismatch."""
        message, cost = self._producer._checked(payload, key, properties, event_time, None, routes=False)
        if not self._is_scheduled:
            return message, cost
        return with_due_time(message, due_us, self._producer._router.size_bytes_max)

    def checked_many(self, payloads: Iterable[Any], keys: Iterable[Key | None] | None) -> Chunk:
        """Like `checked`, for the arguments of `send_many`."""
        schema = self._producer._schema
        values = list(payload_column(payloads if schema is None else map(schema.payload, payloads)))
        encoded = None if keys is None else list(key_column(keys, values))
        if (cost := total_cost(values, encoded)) > MESSAGE_BYTES_MAX:
            check_sizes(values, encoded, self._producer._router.check_size)
        return values, encoded, cost

    def each_of(self, chunk: Chunk) -> list[tuple[OutgoingMessage, int]]:
        """Returns the messages of a `checked_many` result one by one, each with its trace context."""
        each = with_properties(chunk[0], chunk[1], None, None, None, self._producer._router)
        return [self._producer._with_context(*one) for one in each]

    def add(self, call: tuple[OutgoingMessage, int] | Chunk) -> None:
        """Adds a result of `checked` or `checked_many`."""
        self._calls.append(call)
        self.cost += call[-1]

    async def send(self, tag: bytes) -> None:
        """Hands the messages to the producer, once it has capacity for all of them. Raises MagnetarError."""
        producer = self._producer
        producer._lifetime.check()
        if self._is_scheduled:
            for (_, key, *_), _ in cast("list[tuple[OutgoingMessage, int]]", self._calls):
                producer._check_scheduled_key(key)
            producer = self._producer = cast("Producer[Any]", await producer._scheduled.producer())
            producer._lifetime.check()
        await producer._take_capacity(self.cost)
        if producer._numbering is not None:
            producer._router.release_capacity(self.cost)
            raise InvalidArgument(
                "a producer that has used sequence= cannot send in a transaction: use a separate producer "
                f"(topic=`{producer.topic}`)"
            )
        producer._router.seal_all()
        for call in self._calls:
            spans, order = self._enqueue(call)
            self._spans += spans
            self.ids.append(MessageIds(spans, order))
        for batch, _, _ in self._spans:
            batch.tag = tag
        producer._router.seal_all()

    def _enqueue(self, call: tuple[OutgoingMessage, int] | Chunk) -> tuple[list[Span], Sequence[int] | None]:
        producer = self._producer
        if len(call) == 2:
            receipt = producer._enqueue(*call)
            return [(receipt._batch, receipt._index, 1)], None
        payloads, keys, cost = call
        spans: list[Span] = []
        if keys is None:
            return producer._put_keyless(payloads, cost), None
        return spans, producer._put_keyed(payloads, keys, spans, 0)

    async def confirmed(self) -> None:
        """Waits until all messages are durable. Raises the first failure."""
        for batch in dict.fromkeys(batch for batch, _, _ in self._spans):
            if (error := await SpansEnded([(batch, 0, batch.count)])) is not None:
                raise error.again()

    def participants(self) -> set[tuple[str, int]]:
        """Returns every shard that may have stored some of the messages, with its topic.

        A shard that was split or merged counts even if it never responded, because it may have stored a batch that a
        new shard then confirmed.
        """
        batches = {batch for batch, _, _ in self._spans}
        return {(self._producer.topic, shard) for batch in batches for shard in batch.shards()}
