"""Received messages and columnar message batches.

The broker delivers the producer's columnar batch, which stays encoded until it is used. A `Message` is an index into
such a batch, and its fields are decoded on access.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property
from itertools import count, repeat
from types import MappingProxyType, TracebackType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, NoReturn, Protocol, Self

from magnetar.client._core import hooks
from magnetar.client._core.dead_letters import reason_of
from magnetar.client._core.text_forms import Duration, seconds_of, time_of
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.client.message_id import MessageId, received_id
from magnetar.client.schema import ValueT_co
from magnetar.wire import selection
from magnetar.wire.batch import (
    KAFKA_HASH,
    KEY_HASH,
    NO_SEQUENCE,
    PRODUCER_ID_SIZE,
    BatchBody,
    BatchHeader,
    Columns,
    MalformedBatch,
    Single,
    decode_single,
    encode_batch,
    extension_of,
    kafka_records_of,
    only_subscription,
    parse_header,
    slots,
)
from magnetar.wire.columns import decode_property_column
from magnetar.wire.idempotency import IDEMPOTENCY_KEY, with_idempotency_key
from magnetar.wire.original_id import ORIGINAL_ID, original_id_in
from magnetar.wire.replicated import is_replicated, original_ids
from magnetar.wire.slots import slot_of

if TYPE_CHECKING:
    import pyarrow

    from magnetar.client._core.acks import Hold
    from magnetar.client._core.completion import Completion

TAKEN_S_MAX = 86_400.0

_ONE = b"\x01"
"""A placeholder for the selection (the bitmap of delivered messages) of a batch with a single message.

It only has to be non-empty, because an empty selection means "all messages". `indices` says which message is meant.
"""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_FIRST_US = (datetime.min.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND
_LAST_US = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MICROSECOND


def to_microseconds(time: datetime | str) -> int:
    """Converts a time to microseconds since 1970, UTC.

    Raises:
        InvalidArgument: The time has no timezone, or is outside the years 1 to 9999 in UTC, so that consumers could not
            read it.
    """
    if isinstance(time, str):
        if (parsed := time_of(time)) is None:
            raise InvalidArgument(f"a time must be a datetime or a text such as 2026-12-20 13:00 (time=`{time}`)")
        time = parsed
    if not isinstance(time, datetime):
        raise InvalidArgument(f"a time must be a datetime (type=`{type(time).__name__}`)")
    if time.utcoffset() is None:
        raise InvalidArgument(
            f"a time must have a timezone, for example datetime.now(timezone.utc) (time=`{time.isoformat()}`)"
        )
    time_us = (time - _EPOCH) // _MICROSECOND
    if not _FIRST_US <= time_us <= _LAST_US:
        raise InvalidArgument(
            f"a time must be in the years 1 to 9999 when converted to UTC (time=`{time.isoformat()}`)"
        )
    return time_us


def from_microseconds(time_us: int) -> datetime:
    """Converts microseconds since 1970 to a UTC datetime.

    Values outside the range of datetime are clamped. Clients in other languages may send such values, and raising an
    error for them would block consumers.
    """
    return _EPOCH + timedelta(microseconds=min(max(time_us, _FIRST_US), _LAST_US))


class Replier(Protocol):
    """Publishes replies. See `Message.reply` and `Message.areply`."""

    def reply(self, request: Message, value: object) -> None: ...
    async def areply(self, request: Message, value: object) -> None: ...
    async def report_failure(self, topic: str, subscription: str, properties: Mapping[str, str], reason: str) -> None:
        """Tells the caller that the request with these properties has become a dead letter. Raises RetriableError."""


class BatchSource(Protocol):
    """The fetcher that delivered a batch. A consumer has one fetcher for each shard.

    Attributes:
        generation: Increases with each seek. Batches from an older generation are stale.
        individual: Whether messages are acknowledged individually, as in a queue.
        end_block: For a blocking queue consumer, passes the outcome of a `with message:` block to its event loop.
            None for other consumers.
    """

    topic: str
    shard_id: int

    @property
    def generation(self) -> int: ...
    @property
    def individual(self) -> bool: ...
    @property
    def end_block(self) -> Callable[[Message, BaseException | None], None] | None: ...
    @property
    def replier(self) -> Replier: ...
    def check_loop(self) -> None:
        """Raises ClientClosed if called outside the consumer's event loop."""

    def run_posted_calls(self) -> None:
        """Applies the acknowledgements that wait for the end of a run.

        In a key-ordered queue, this must precede an acknowledgement or nack that does not pass through the inbox. If
        it overtook those of its key, a crash could repeat the earlier messages without the later one.
        """

    def belongs_to(self, core: object) -> bool:
        """Returns whether this is a fetcher of the consumer with this core."""

    def took(self, batch: MessageBatch, start: int, stop: int) -> None:
        """Records that the application received the messages from index `start` up to `stop`."""

    def untook(self, batch: MessageBatch) -> None:
        """Reverses `took`: the application did not receive these messages after all."""

    def dropped(self, batch: MessageBatch, start: int) -> None:
        """Records that the messages from index `start` onward will not be passed to the application."""

    def passed(self, messages: int) -> None:
        """Records that this many messages of a batch are skipped, while the rest are still to be delivered."""

    def ack(self, batch: MessageBatch, index: int) -> Completion:
        """Acknowledges one message and, in a stream, all earlier messages."""

    def ack_batch(self, batch: MessageBatch) -> Completion: ...
    def nack(self, batch: MessageBatch, index: int, delay_s: float | None = None, reason: str = "") -> Completion:
        """Nacks a queue message. Without a delay, the consumer's backoff applies. `reason` is used for a dead
        letter."""

    def release(self, batch: MessageBatch) -> None:
        """Releases queue messages that the application has not received or has not processed."""

    def interrupted(self, batch: MessageBatch, index: int) -> None:
        """Releases a queue message whose processing was interrupted. This delivery does not count as an attempt."""

    def extend(self, batch: MessageBatch, index: int, seconds: float) -> None:
        """Gives the application `seconds` from now to finish processing the message."""


class Message(Generic[ValueT_co]):  # noqa: UP046
    """One message, as the producer sent it.

    A message shares memory with the batch that delivered it, so call `copy()` on messages that you keep for a long
    time. A message can be pickled for another process, but it can be acknowledged only where it was received.
    """

    __slots__ = ("_batch", "_index", "_value", "payload")
    _value: Any

    def __init__(self, batch: MessageBatch, index: int, payload: bytes) -> None:
        # `MessageBatch.messages` sets the same fields without this call.
        self._batch = batch
        self._index = index
        self.payload = payload

    @property
    def value(self) -> ValueT_co:
        """The payload decoded with the consumer's `schema`: a model instance or a dict. None if `deleted` is true.

        Raises:
            SchemaMismatch: The payload does not match the schema.
            InvalidArgument: The consumer has no schema.
        """
        try:
            return self._value  # type: ignore[no-any-return]
        except AttributeError:
            self._value = self._batch._value_of(self._index, self.payload)
            return self._value  # type: ignore[no-any-return]

    @property
    def key(self) -> str | bytes | None:
        """The key: a str if it is valid UTF-8, otherwise bytes. None if the message has no key."""
        batch = self._batch
        return (batch._keys or batch._decode_keys())[self._index]

    @property
    def properties(self) -> dict[str, str]:
        """The message's properties, in a dict that no other message shares. Empty if there are none."""
        try:
            return self._batch.properties[self._index]
        except MagnetarError:  # The damage may be in another stored batch of the same delivery.
            return self.batch.properties[self.index]

    @property
    def deleted(self) -> bool:
        """Whether the message is a tombstone, from `Producer.delete` or a Kafka null value. The payload is empty."""
        return self._batch.deleted[self._index]

    @property
    def event_time(self) -> datetime | None:
        """The event time that the producer set, in UTC, or None."""
        column = self._batch.event_time_column
        time_us = column[self._index] if column else None
        return None if time_us is None else from_microseconds(time_us)

    @property
    def publish_time(self) -> datetime:
        """The time when the broker accepted the message, in UTC. It never decreases within a shard."""
        return from_microseconds(self._batch._publish_time_us_of(self._index))

    @property
    def id(self) -> MessageId:
        batch = self._batch
        if batch.cursor_version and batch.hold is None:  # A queue cannot acknowledge by id.
            return received_id(batch.shard, batch.offsets[self._index], batch.cursor_version, batch.generation)
        return MessageId(batch.shard, batch.offsets[self._index])

    @property
    def original_id(self) -> MessageId:
        """The id that `send` returned for this message. Use it to recognize a message that was handled before.

        It differs from `id` for copies: scheduled messages, dead letters, republished dead letters, and messages from
        another cluster or from an archive.
        """
        if not self._batch._may_have_other_ids:
            return self.id
        batch, index = self.batch, self.index
        text = original_id_in(batch.stored_properties[index], self.topic)
        if text is None and (originals := batch._originals) is not None:
            return MessageId(originals[0], originals[1][batch.indices[index]])
        return self.id if text is None else MessageId.parse(text)

    @property
    def idempotency_key(self) -> str | None:
        """The idempotency key with which the message was sent, or None. Copies such as dead letters have it too."""
        pairs = self.batch.stored_properties[self.index] if self._batch._may_have_other_ids else None
        return pairs.get(IDEMPOTENCY_KEY) if pairs else None

    @property
    def topic(self) -> str:
        """The full topic name, `tenant/namespace/topic`."""
        return self._batch.topic

    @property
    def redelivery_count(self) -> int:
        """How often the message was delivered before, to any consumer of the subscription."""
        return self._batch.redelivery_count(self._index)

    @property
    def skipped(self) -> bool:
        """Whether this queue message was skipped after the application received it. Any thread can ask.

        A handler that sees True should return soon, because the message keeps its place under the subscription's limits
        until then. The message is not retried and does not become a dead letter, even if the handler raises.
        """
        skipped, offset = self._batch.skipped, self._batch.offsets[self._index]
        if not skipped or offset not in skipped:
            return False
        skipped[offset] = True
        return True

    def copy(self) -> Message[ValueT_co]:
        """Returns a copy of the message that does not share memory with its batch.

        A message keeps its whole batch in memory, which can be several MiB. Use copies for messages that you keep for a
        long time, such as the latest message of each key. A copy can also be acknowledged.
        """
        return Message(BatchOfOne.copied(self), 0, self.payload)

    __copy__ = copy

    def __deepcopy__(self, memo: dict[int, object]) -> Message:
        return self.copy()

    def __reduce__(self) -> tuple[object, ...]:
        return Message, (self.copy().batch, 0, self.payload)

    def extend(self, seconds: Duration) -> None:
        """Sets a new deadline for redelivery of this message, replacing the consumer's `ack_timeout`.

        This method can be called from any thread. It does nothing if the deadline has already passed.

        Args:
            seconds: The time from now, at most 24 hours. Call the method again if you need longer.

        Raises:
            InvalidArgument: The duration is invalid.
        """
        self._batch.source.extend(self._batch, self._index, time_in_s("extend()", seconds))

    def reply(self, value: object = b"") -> None:
        """Replies to the `request` that sent this message, and blocks until the reply is durable.

        Reply before the message is acknowledged. The caller gets only the first reply. If the message is not a request,
        nothing is sent, so one handler can serve both kinds. In an `async def`, use `areply`.

        Args:
            value: Bytes, or a value that is sent as JSON: a Pydantic model, a dataclass, a dict or a Protobuf message.

        Raises:
            SchemaMismatch: JSON would change the value.
            MagnetarError: Any error that `Producer.send` raises.
        """
        self._batch.source.replier.reply(self, value)

    async def areply(self, value: object = b"") -> None:
        """Like `reply`, for an `async def` in any event loop."""
        await self._batch.source.replier.areply(self, value)

    async def __aenter__(self) -> Self:
        """Acks the message if the block succeeds, and nacks it if the block raises. For queue consumers only."""
        self._enter_block(blocking=False)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if hooks.messages is not None:
            hooks.messages.exited(self, error)
        if self._batch.is_key_ordered:
            self._batch.source.run_posted_calls()
        self._finish(error)

    def __enter__(self) -> Self:
        """The equivalent of `async with` for messages from a blocking queue consumer."""
        self._enter_block(blocking=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if hooks.messages is not None:
            hooks.messages.exited(self, error)
        end_block = self._batch.source.end_block
        if end_block is not None:
            end_block(self, error)

    def _enter_block(self, *, blocking: bool) -> None:
        source = self._batch.source
        if not source.individual:
            raise InvalidArgument(
                "only messages of a queue consumer can be used with `async with`: call consumer.ack()"
            )
        if (source.end_block is not None) is not blocking:
            raise InvalidArgument(
                "use `async with message` with magnetar.client and `with message` with magnetar.client.sync"
            )
        if not blocking:
            source.check_loop()
        if hooks.messages is not None:
            hooks.messages.entered(self)

    def _finish(self, error: BaseException | None) -> None:
        batch = self._batch
        if batch.returned and batch.indices[self._index] in batch.returned:
            return
        if batch.skipped and batch.skipped.get(batch.offsets[self._index]):
            batch.source.interrupted(batch, self._index)  # Undoing the skip leaves out what was acknowledged.
        elif error is None and not (batch.committing and batch.indices[self._index] in batch.committing):
            batch.source.ack(batch, self._index)
            return
        elif error is None or isinstance(error, KeyboardInterrupt | GeneratorExit):
            # The application has stopped waiting for a commit that may still fail, the program is exiting, or the
            # enclosing generator is closing. This is not a failed attempt.
            batch.source.interrupted(batch, self._index)
        else:
            batch.source.nack(batch, self._index, reason=reason_of(error))
        batch._note_returned(self._index)

    @property
    def batch(self) -> MessageBatch[ValueT_co]:
        """The batch in which the message was delivered. A copy is the only message in its batch."""
        return self._batch._stored_batch(self._index)

    @property
    def index(self) -> int:
        """The message's index in `batch`."""
        return 0 if self._batch._is_joined else self._index

    def __repr__(self) -> str:
        return f"<Message {self.id} of {self.topic}, {len(self.payload)} bytes>"


class SentPart(NamedTuple):
    """The messages that a broker has cut out of a stored batch, as a selection of its `stored_count` messages."""

    stored_count: int
    selected: bytes


class MessageBatch(Generic[ValueT_co]):  # noqa: UP046
    """The messages of one delivery from one shard, in order, as columns.

    Columns are decoded on access, and each has one element per message. A batch can be pickled for another process, but
    it can be acknowledged only where it was received.
    """

    def __init__(
        self,
        source: BatchSource,
        data: bytes,
        header: BatchHeader,
        *,
        first_offset: int,
        publish_time_us: int,
        chosen: bytes = selection.ALL,
        redeliveries: Mapping[int, int] | None = None,
        generation: int = 0,
        hold: "Hold | None" = None,
        sent: SentPart | None = None,
    ) -> None:
        """Wraps a stored batch.

        Args:
            first_offset: The offset of message 0 of the stored batch, whether or not that message was delivered.
            chosen: The selection of messages that were delivered.
            redeliveries: The number of earlier deliveries, by index in the stored batch.
            generation: The source's generation at the time of delivery.
            sent: Which messages of the stored batch `data` has, or None if it has all.
        """
        self.source = source
        self.generation = generation
        self.hold = hold
        self.first_offset = first_offset
        self.chosen = chosen
        self._data = data
        self._header = header
        self.publish_time_us = publish_time_us
        self._redeliveries = redeliveries
        self._sent = sent
        self._stored_count = header.count if sent is None else sent.stored_count
        self._length = length = selection.count_of(chosen, self._stored_count) if chosen else header.count
        if not chosen:  # Each acknowledgement needs these, and a cached property is slow on its first use.
            self.indices, self.offsets = range(length), range(first_offset, first_offset + length)

    decode: Callable[[bytes], Any] | None = None
    """Converts a payload to a value, if the consumer has a schema."""
    _single: Single | None = None
    _sent: SentPart | None = None
    _keys: Sequence[str | bytes | None] = ()
    _is_joined = False
    """Whether the messages come from several stored batches (see `_fetcher/joined_batch.py`)."""
    cursor_version = 0
    """The version of the cursor that delivered the batch, or 0 for a reader."""
    is_key_ordered = False
    excused: Mapping[int, int] = MappingProxyType({})
    """The number of earlier deliveries that are not failed attempts, by index in the stored batch."""
    returned: set[int] | None = None
    """In a queue, the messages of this delivery that the application has given back, by index in the stored batch.

    All parts and copies of the delivery share the set. The redelivery count cannot replace it: a postponed message
    comes back with the same count, and a delivery that has timed out can otherwise still be acknowledged.
    """
    committing: set[int] | None = None
    """Like `returned`, for the messages of transactions whose commit has begun and has not succeeded."""
    skipped: dict[int, bool] | None = None
    """In a queue, the offsets of the shard's messages that were skipped while the application had them.

    The value says whether the application knows, in which case its handler may have returned without doing the job.
    """

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        """Returns this batch itself, because a copy could not be acknowledged."""
        return self

    def __reduce__(self) -> tuple[object, ...]:
        values = self.topic, self.shard, self._data, self.first_offset, self.publish_time_us
        sent = () if self._sent is None else (tuple(self._sent),)
        return unpickled, (*values, self.chosen, self._redeliveries, *sent), self._pickled_state()

    def __len__(self) -> int:
        return self._length

    def __repr__(self) -> str:
        return f"<MessageBatch of {len(self)} messages from shard {self.shard} of {self.topic}>"

    @property
    def topic(self) -> str:
        """The full topic name, `tenant/namespace/topic`."""
        return self.source.topic

    @property
    def shard(self) -> int:
        return self.source.shard_id

    @cached_property
    def offsets(self) -> Sequence[int]:
        """The offsets in ascending order. They are consecutive unless only part of a stored batch was delivered."""
        if not self.chosen:
            return range(self.first_offset, self.first_offset + self._length)
        return [self.first_offset + index for index in self.indices]

    @property
    def payloads(self) -> list[bytes]:
        single = self._decoded_single()
        return self.body.payloads if single is None else [single[0]]

    @property
    def values(self) -> list[ValueT_co]:
        """The decoded value of each message. See `Message.value`."""
        return [self._value_of(index, payload) for index, payload in enumerate(self.payloads)]

    def _value_of(self, index: int, payload: bytes) -> Any:
        if self.decode is None:
            raise InvalidArgument(
                "this message has no value: create its consumer with schema=, and read the value before you pickle it"
            )
        return None if self.deleted[index] else self.decode(payload)

    @cached_property
    def keys(self) -> list[str | bytes | None]:
        """The key of each message. See `Message.key`."""
        return list(self._keys or self._decode_keys())

    def _decode_keys(self) -> Sequence[str | bytes | None]:
        column: Sequence[Any] = self.key_column or ()
        try:
            self._keys = list(map(bytes.decode, column)) if column else [None] * self._length
        except TypeError, UnicodeDecodeError:  # A message has no key, or a binary one.
            self._keys = list(map(readable_key, column))
        return self._keys

    @cached_property
    def properties(self) -> list[dict[str, str]]:
        """A separate dict of properties for each message, which is empty if the message has none."""
        column = self._decode_properties()
        for pairs in [pairs for pairs in column if ORIGINAL_ID in pairs or IDEMPOTENCY_KEY in pairs]:
            if ORIGINAL_ID in pairs and original_id_in(pairs, self.topic):
                del pairs[ORIGINAL_ID]
            pairs.pop(IDEMPOTENCY_KEY, None)  # A program that forwards properties must not give it to its results.
        return column

    @cached_property
    def deleted(self) -> list[bool]:
        """Whether each message is a tombstone. See `Message.deleted`."""
        if self._decoded_single() is not None:
            return [False]
        return list(map(bool, self.body.deleted or repeat(0, self._length)))

    @cached_property
    def event_times(self) -> list[datetime | None]:
        """The event time of each message in UTC, or None."""
        column = self.event_time_column or [None] * self._length
        return [None if time_us is None else from_microseconds(time_us) for time_us in column]

    @property
    def publish_time(self) -> datetime:
        """When the broker accepted the batch, in UTC."""
        return from_microseconds(self.publish_time_us)

    def redelivery_count(self, index: int) -> int:
        """Returns how many times the message at this index was delivered before."""
        if not self._redeliveries:
            return 0
        return self._redeliveries.get(self.indices[index] if self.chosen else index, 0)

    def to_arrow(self) -> "pyarrow.RecordBatch":
        """Returns the batch as an Arrow record batch, without copying the payloads. Requires pyarrow.

        The columns are payload, key, properties, event_time, publish_time, shard and offset.
        """
        from magnetar.client._core import arrow

        return arrow.record_batch(self.body, self.shard, self.offsets, self.publish_time_us)

    @staticmethod
    def arrow_schema() -> "pyarrow.Schema":
        """Returns the schema that `to_arrow()` uses, for building a table without batches. Requires pyarrow."""
        from magnetar.client._core import arrow

        return arrow.SCHEMA

    def messages(self, start: int = 0, stop: int | None = None) -> list[Message[ValueT_co]]:
        """Returns the messages from index `start` up to `stop` as Message objects."""
        payloads = self.payloads[start:stop] if start or stop is not None else self.payloads
        # `Message.__init__` is inlined, because the call would be 5% of the total cost of receiving a message.
        messages = list(map(object.__new__, repeat(Message, len(payloads))))
        for message, index, payload in zip(messages, count(start), payloads):
            message._batch = self
            message._index = index
            message.payload = payload
        return messages

    def __iter__(self) -> Iterator[Message[ValueT_co]]:
        return iter(self.messages())

    # --- for the consumers of this package ---

    def _stored_batch(self, index: int) -> MessageBatch[ValueT_co]:
        """Returns the batch in which the application sees the message at this index."""
        return self

    def _publish_time_us_of(self, index: int) -> int:
        return self.publish_time_us

    def _decoded_single(self) -> Single | None:
        """Returns the batch's only message, or None if the batch needs `body`, which takes much longer to create."""
        if self._single is None and self._header.count == 1 and self._length:
            self._single = decode_single(self._data)
        return self._single

    @property
    def _chosen_in_data(self) -> bytes:
        """The messages as a selection of those that the broker has sent."""
        sent = self._sent
        return self.chosen if sent is None else selection.within(self.chosen, sent.selected, sent.stored_count)

    @cached_property
    def sent_indices(self) -> Sequence[int]:
        """The index of each message among those that the broker has sent, which `kafka_records` holds."""
        return self.indices if self._sent is None else selection.indices(self._chosen_in_data, self._header.count)

    @cached_property
    def body(self) -> BatchBody:
        try:
            return BatchBody(self._data, self._header, selection=self._chosen_in_data)
        except MalformedBatch as error:
            raise self._undecodable(error) from error

    @cached_property
    def stored_properties(self) -> Sequence[Mapping[str, str] | None]:
        """The properties of each message, including those that hold its original id and its idempotency key."""
        return [pairs or None for pairs in self._decode_properties()]

    def _decode_properties(self) -> list[dict[str, str]]:
        """Returns a new dict with the stored properties of each message."""
        try:
            return decode_property_column(self._encoded_properties())
        except MalformedBatch as error:
            raise self._undecodable(error) from error

    def _encoded_properties(self) -> Sequence[bytes]:
        if (single := self._decoded_single()) is not None:
            return [single[2]]
        return self.body.encoded_properties or [b""] * self._length

    @cached_property
    def _may_have_other_ids(self) -> bool:
        """Whether a message may have an `original_id` that differs from its id, or an idempotency key."""
        return self._originals is not None or has_reserved_names(self._encoded_properties())

    @property
    def _first_published_us(self) -> int:
        """When a broker first accepted the batch, in this cluster or in the one from which it was copied."""
        return self._header.previous if is_replicated(self._data) else self.publish_time_us

    @property
    def _is_republished(self) -> bool:
        """Whether the messages are dead letters that were republished for one subscription."""
        return bool(only_subscription(self._data, self._header.count))

    @cached_property
    def _originals(self) -> tuple[int, Sequence[int]] | None:
        """The shard and the offsets of the originals, if the stored batch is a copy."""
        try:
            return original_ids(self._data, self._header, self._stored_count)
        except MalformedBatch as error:
            raise self._undecodable(error) from error

    @cached_property
    def indices(self) -> Sequence[int]:
        """The index of each message in the stored batch."""
        return selection.indices(self.chosen, self._stored_count) if self.chosen else range(self._length)

    @property
    def kafka_records(self) -> memoryview | None:
        """The delivered Kafka record batch, or None if a native client published the messages."""
        return kafka_records_of(self._data)

    @cached_property
    def has_undecodable_records(self) -> bool:
        """Whether this is a Kafka record batch that cannot be decoded, for a reason other than a missing package."""
        if self.kafka_records is None:
            return False
        try:
            _ = self.body
        except MagnetarError:
            return True
        return False

    @cached_property
    def slots(self) -> Sequence[int]:
        """The slot of each message."""
        if kafka_records_of(self._data) is not None or extension_of(self._data, KEY_HASH) == KAFKA_HASH:
            # The header has one slot for all records, or folded slots. A key needs the same slot in all batches.
            with suppress(MagnetarError, MalformedBatch):
                if (keys := self.key_column) is not None:
                    return [self._header.min_slot if key is None else slot_of(key) for key in keys]
        stored = slots(self._data, self._header)
        return [stored[index] for index in self.sent_indices]

    @property
    def key_column(self) -> list[bytes | None] | None:
        if (single := self._decoded_single()) is not None:
            return None if single[1] is None else [single[1]]
        return self.body.keys

    @property
    def event_time_column(self) -> list[int | None] | None:
        return self.body.event_times

    @property
    def size_bytes(self) -> int:
        """The size of the delivered data, which counts against the flow control credit."""
        return len(self._data)

    @property
    def _unpacked_bytes(self) -> int:
        """About how much memory the decoded messages take. Raises MagnetarError if they cannot be decoded."""
        return self._header.body_size if self._decoded_single() else self.body.unpacked_bytes

    def part(self, start: int, stop: int | None = None) -> MessageBatch:
        """Returns the messages from index `start` up to `stop` as a separate batch."""
        stop = len(self) if stop is None else stop
        if start == 0 and stop == len(self):
            return self
        return self._only(self.indices[start:stop])

    def divided(self, slots: Set[int]) -> tuple[MessageBatch | None, MessageBatch | None]:
        """Splits the batch into the messages in these slots and the rest. An empty part is None."""
        if slots.isdisjoint(self.slots):
            return None, self
        found = [index for index, slot in zip(self.indices, self.slots, strict=True) if slot in slots]
        rest = [index for index, slot in zip(self.indices, self.slots, strict=True) if slot not in slots]
        return self._only(found) if found else None, self._only(rest) if rest else None

    def with_offsets(self, offsets: Set[int]) -> tuple[MessageBatch | None, MessageBatch | None]:
        """Splits the batch into the messages with these offsets and the rest. An empty part is None."""
        if offsets.isdisjoint(self.offsets):
            return None, self
        found = [index for index in self.indices if self.first_offset + index in offsets]
        rest = [index for index in self.indices if self.first_offset + index not in offsets]
        return self._only(found), self._only(rest) if rest else None

    def failed_attempts(self, index: int) -> int:
        """Returns how many earlier deliveries of the message at this index count towards a dead letter."""
        return self.redelivery_count(index) - (self.excused.get(self.indices[index], 0) if self.excused else 0)

    def delivered_before(self, times: int) -> tuple[MessageBatch | None, MessageBatch | None]:
        """Splits the batch into the messages with at least `times` failed attempts and the rest."""
        if times and not self._redeliveries:
            return None, self
        often = [index for index in range(len(self)) if self.failed_attempts(index) >= times]
        if not often or len(often) == len(self):
            return (self, None) if often else (None, self)
        found = {self.indices[index] for index in often}
        return self._only(sorted(found)), self._only([index for index in self.indices if index not in found])

    def _only(self, indices: Sequence[int]) -> MessageBatch:
        """Returns a batch of the messages that have these indices in the stored batch."""
        some = MessageBatch(
            self.source,
            self._data,
            self._header,
            first_offset=self.first_offset,
            publish_time_us=self.publish_time_us,
            chosen=selection.from_indices(self._stored_count, indices),
            redeliveries=self._redeliveries,
            generation=self.generation,
            hold=self.hold,
            sent=self._sent,
        )
        if (body := vars(self).get("body")) is not None:
            some.body = body.select(some._chosen_in_data)
        some._inherit(self)
        return some

    def _pickled_state(self) -> dict[str, int]:
        """Returns the attributes with which the ids of an unpickled batch name their delivery."""
        return {"cursor_version": self.cursor_version, "generation": self.generation}

    def _inherit(self, whole: MessageBatch) -> None:
        self.decode, self.cursor_version = whole.decode, whole.cursor_version
        self.is_key_ordered, self.excused = whole.is_key_ordered, whole.excused
        self.returned, self.committing, self.skipped = whole.returned, whole.committing, whole.skipped

    def _note_returned(self, index: int | None = None) -> None:
        """Records that the application has given back the message at this index, or all messages."""
        if self.returned is not None:
            self.returned.update(self.indices if index is None else (self.indices[index],))

    def _undecodable(self, error: MalformedBatch) -> MagnetarError:
        place = f"topic=`{self.topic}` shard=`{self.shard}` first_offset=`{self.first_offset}`"
        return MagnetarError(f"a batch cannot be decoded: seek past it to continue (error=`{error}` {place})")


class BatchOfOne(MessageBatch):
    """A batch that holds a single message, detached from the rest of its original batch.

    Attributes:
        _index: The message's index in the stored batch, which a queue uses to acknowledge it.
    """

    def __init__(
        self,
        source: BatchSource,
        columns: Columns,
        *,
        offset: int,
        publish_time_us: int,
        redeliveries: int,
        deleted: bool = False,
        index: int = 0,
        generation: int = 0,
        hold: "Hold | None" = None,
    ) -> None:
        self.source = source
        self.generation = generation
        self.hold = hold
        self.first_offset = offset - index
        self.chosen = _ONE
        self._originals, self._may_have_other_ids = None, True
        self.deleted = [deleted]
        self._columns = columns
        self.publish_time_us = publish_time_us
        self._redeliveries = {index: redeliveries}
        self._index = index
        self._length = 1

    @classmethod
    def copied(cls, message: Message) -> BatchOfOne:
        """Returns a batch that holds a copy of the message."""
        batch, index = message.batch, message.index
        keys, event_times = batch.key_column, batch.event_time_column
        properties = with_idempotency_key(message.properties, message.idempotency_key)
        if (stored := batch.stored_properties[index]) and ORIGINAL_ID in stored:
            properties = {**properties, ORIGINAL_ID: stored[ORIGINAL_ID]}
        if batch._originals is not None:
            properties = {**properties, ORIGINAL_ID: f"{message.original_id}@{batch.topic}"}
        columns = Columns(
            [message.payload],
            [keys[index]] if keys else None,
            [dict(properties)] if properties else None,
            [event_times[index]] if event_times else None,
        )
        copy = cls(
            batch.source,
            columns,
            offset=batch.offsets[index],
            publish_time_us=batch.publish_time_us,
            redeliveries=batch.redelivery_count(index),
            deleted=message.deleted,
            index=batch.indices[index],
            generation=batch.generation,
            hold=batch.hold,
        )
        copy._inherit(batch)
        return copy

    def __reduce__(self) -> tuple[object, ...]:
        values = self.topic, self.shard, self._columns, self.offsets[0], self.publish_time_us
        return (
            unpickled_one,
            (*values, self.redelivery_count(0), self.deleted[0]),
            self._pickled_state(),
        )

    @cached_property
    def indices(self) -> Sequence[int]:
        return (self._index,)

    @property
    def kafka_records(self) -> None:
        return None

    @property
    def payloads(self) -> list[bytes]:
        return self._columns.payloads

    @property
    def _unpacked_bytes(self) -> int:
        return len(self._columns.payloads[0])

    @cached_property
    def slots(self) -> Sequence[int]:
        """The message's slot, or no slot if the message has no key, because only keys have an order to preserve."""
        key = self._columns.keys[0] if self._columns.keys else None
        return () if key is None else (slot_of(key),)

    @property
    def key_column(self) -> list[bytes | None] | None:
        return self._columns.keys

    @property
    def event_time_column(self) -> list[int | None] | None:
        return self._columns.event_times

    def _decode_properties(self) -> list[dict[str, str]]:
        return [dict(pairs or {}) for pairs in self._columns.properties or [None]]

    @property
    def body(self) -> BatchBody:
        # Not cached, because the body holds a second copy of the payload.
        producer_id = bytes(PRODUCER_ID_SIZE)
        return BatchBody(encode_batch(self._columns, producer_id=producer_id, epoch=0, previous=NO_SEQUENCE, last=0))


class Origin:
    """The `BatchSource` of an unpickled message.

    It rejects acknowledgements, because only the consumer that received the message can acknowledge it.
    """

    generation = 0
    end_block = None

    def __init__(self, topic: str, shard_id: int) -> None:
        self.topic = topic
        self.shard_id = shard_id

    @property
    def individual(self) -> bool:
        raise self.error()

    @property
    def replier(self) -> Replier:
        raise InvalidArgument("this message has no connection: reply in the process that has received it")

    def belongs_to(self, core: object) -> bool:
        return False

    def error(self) -> InvalidArgument:
        return InvalidArgument("this message was unpickled: acknowledge it where it was received")

    def ack(self, *arguments: object) -> NoReturn:
        raise self.error()

    ack_batch = nack = release = interrupted = extend = took = untook = dropped = passed = ack
    check_loop = run_posted_calls = ack


def unpickled(
    topic: str,
    shard: int,
    data: bytes,
    first_offset: int,
    publish_time_us: int,
    chosen: bytes,
    redeliveries: Mapping[int, int] | None,
    sent: tuple[int, bytes] | None = None,
) -> MessageBatch:
    return MessageBatch(
        Origin(topic, shard),
        data,
        parse_header(data),
        first_offset=first_offset,
        publish_time_us=publish_time_us,
        chosen=chosen,
        redeliveries=redeliveries,
        sent=None if sent is None else SentPart(*sent),
    )


def unpickled_one(
    topic: str,
    shard: int,
    columns: Columns,
    offset: int,
    publish_time_us: int,
    redeliveries: int,
    deleted: bool = False,
) -> BatchOfOne:
    return BatchOfOne(
        Origin(topic, shard),
        columns,
        offset=offset,
        publish_time_us=publish_time_us,
        redeliveries=redeliveries,
        deleted=deleted,
    )


def has_reserved_names(encoded: Sequence[bytes]) -> bool:
    """Returns whether these stored properties may hold an original id or an idempotency key."""
    joined = b"".join(encoded)
    return ORIGINAL_ID.encode() in joined or IDEMPOTENCY_KEY.encode() in joined


def time_in_s(what: str, time: Duration) -> float:
    """Converts a message's processing time limit to seconds. Raises InvalidArgument if it is out of range."""
    seconds = seconds_of(time)
    if seconds is None or not 0.0 < seconds <= TAKEN_S_MAX:
        raise InvalidArgument(
            f"{what} takes seconds or a timedelta, above 0 and up to {TAKEN_S_MAX:.0f} seconds (time=`{time}`)"
        )
    return float(seconds)


def readable_key(key: bytes | None) -> str | bytes | None:
    """Returns the key as a str if it is valid UTF-8, and unchanged otherwise."""
    if key is None:
        return None
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
