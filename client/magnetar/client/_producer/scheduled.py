"""Sends messages with a due time.

Such messages wait in a second topic called the *schedule*, such as `orders.later` for `orders`, and brokers publish
them when they are due.

The schedule is an ordinary topic, created by the first scheduled message. A scheduled message is therefore durable and
stored once, like any other message.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple, Protocol, Self, TypeAlias, TypeVar

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.real_time import real_wall_clock_us
from magnetar.client._core.text_forms import Duration, seconds_of
from magnetar.client._producer.batching import Batch, OutgoingMessage, cost_of, pairs_of, properties_size
from magnetar.client._producer.held_messages import HeldMessages
from magnetar.client._producer.receipts import Receipt
from magnetar.client._producer.router import Router
from magnetar.client._producer.sequences import Numbering
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, IdempotencyKey, Key
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ADMIN_SERVICE
from magnetar.client.errors import (
    ClientClosed,
    InvalidArgument,
    MagnetarError,
    MessageTooLarge,
    TopicNotFound,
)
from magnetar.client.message import to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.positions import parsed_id, start_position
from magnetar.wire.names import DUE_PROPERTY, NAME_LENGTH_MAX, SCHEDULE_SUBSCRIPTION, SCHEDULE_SUFFIX, schedule_of

AHEAD_MAX = timedelta(days=366)
SCHEDULED_BYTES_MAX = 4 << 20

T = TypeVar("T")

_Outgoing: TypeAlias = tuple[OutgoingMessage, int, IdempotencyKey | None]
"""A validated message, its cost and its idempotency key."""


class DueTime(NamedTuple):
    """When a message is to be delivered.

    Attributes:
        is_ordered: Whether the message has a key and a fixed due time. Even if it is due, it must then not overtake
            its producer's scheduled messages with that time.
    """

    time_us: int
    is_ordered: bool


class ScheduleProducer(Protocol):
    """The parts of `Producer` that are used to write to a topic's schedule."""

    _router: Router
    _lifetime: Lifetime

    async def __aenter__(self) -> Self: ...
    async def send(
        self,
        payload: Any,
        *,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
        idempotency_key: IdempotencyKey | None,
    ) -> MessageId: ...
    def _enqueue(self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None) -> Receipt: ...
    async def close(self) -> None: ...
    async def _drain(self) -> None: ...
    async def _stop(self) -> None: ...
    def _unseen(self) -> MagnetarError | None: ...


def due_time_us(deliver_at: datetime | str | None, deliver_after: Duration | None) -> int:
    """Returns the due time in microseconds since the epoch, UTC. Raises InvalidArgument."""
    if deliver_at is not None and deliver_after is not None:
        raise InvalidArgument("deliver_at and deliver_after cannot be combined: pass one of them")
    now_us = real_wall_clock_us()
    if deliver_at is not None:
        due_us = to_microseconds(deliver_at)
    elif (seconds := seconds_of(deliver_after)) is not None and math.isfinite(seconds * 1e6):
        due_us = now_us + round(seconds * 1e6)
    else:
        raise InvalidArgument(
            f"deliver_after must be a timedelta, seconds or a text such as 90s (deliver_after=`{deliver_after}`)"
        )
    if due_us - now_us > AHEAD_MAX // timedelta(microseconds=1):
        raise InvalidArgument(f"a message can be scheduled up to {AHEAD_MAX.days} days ahead: choose an earlier time")
    return due_us


def scheduled_properties(
    payload: bytes, properties: Mapping[str, str] | None, due_us: int, topic_bytes_max: int = MESSAGE_BYTES_MAX
) -> dict[str, str]:
    """Returns the properties with which a message is stored in the schedule. Raises MessageTooLarge.

    If the topic's limit is above the default, only that limit applies, which the schedule's producer checks.
    """
    if len(payload) > SCHEDULED_BYTES_MAX and topic_bytes_max <= MESSAGE_BYTES_MAX:
        raise MessageTooLarge(
            f"a scheduled message can have at most {SCHEDULED_BYTES_MAX >> 20} MiB: split it, or send it when it is "
            f"due (bytes=`{len(payload)}`)"
        )
    return {**(properties or {}), DUE_PROPERTY: str(max(0, due_us))}


def with_due_time(message: OutgoingMessage, due_us: int, topic_bytes_max: int) -> tuple[OutgoingMessage, int]:
    """Returns a validated message as it is stored in the schedule, and its cost. Raises MessageTooLarge."""
    payload, key, slot, own, time_us, sequence = message
    pairs = scheduled_properties(payload, pairs_of(own), due_us, topic_bytes_max)
    return (payload, key, slot, pairs, time_us, sequence), cost_of(len(payload), key, properties_size(pairs), time_us)


class ScheduledSends:
    """Sends one producer's scheduled messages to the topic's schedule.

    Args:
        new_producer: Returns a producer for the schedule, with the same settings as the main producer.
        check_name: Raises ProducerFenced if the main producer has been replaced.
        on_failure: Is called with a failed batch for each message of `send_nowait` that the schedule never got.
    """

    def __init__(
        self,
        topic: str,
        brokers: Brokers,
        new_producer: Callable[[], ScheduleProducer],
        check_name: Callable[[], Awaitable[None]],
        on_failure: Callable[[Batch], None],
    ) -> None:
        self._held: HeldMessages[_Outgoing] = HeldMessages(on_failure)
        self._check_name = check_name
        self._topic = topic
        self._brokers = brokers
        self._new_producer = new_producer
        self._opening: asyncio.Task[ScheduleProducer] | None = None
        self._latest: ScheduleProducer | None = None
        """The producer that was opened last. It is set before the held messages are released."""
        self._first_due_us, self._last_due_us = math.inf, -math.inf
        self._waiting = 0
        """The number of calls that are waiting for the schedule to open, or have not resumed since it opened.

        No other call overtakes them.
        """
        self._numbering = Numbering()
        """Validates sequence numbers.

        It also tracks the messages that were never sent because the schedule's producer could not be opened.
        """

    def takes(self, due: DueTime) -> bool:
        """Returns whether a message goes to the schedule instead of directly to its topic, and notes its due time."""
        due_us, is_ordered = due
        is_ahead = due_us > real_wall_clock_us()
        if is_ahead and is_ordered:
            self._first_due_us, self._last_due_us = min(self._first_due_us, due_us), max(self._last_due_us, due_us)
        return is_ahead or (is_ordered and self._first_due_us <= due_us <= self._last_due_us)

    async def send(
        self,
        payload: bytes,
        due_us: int,
        topic_bytes_max: int,
        *,
        key: Key | None,
        properties: Mapping[str, str] | None,
        event_time: datetime | None,
        sequence: int | None,
        idempotency_key: IdempotencyKey | None,
    ) -> MessageId:
        """Sends a message to the schedule and waits until it is durable.

        Raises the same errors as `Producer.send`.
        """
        own = scheduled_properties(payload, properties, due_us, topic_bytes_max)

        def send_to(schedule: ScheduleProducer) -> Awaitable[MessageId]:
            return schedule.send(
                payload,
                key=key,
                properties=own,
                event_time=event_time,
                sequence=sequence,
                idempotency_key=idempotency_key,
            )

        return await self.send_with(send_to, sequence)

    async def send_with(self, send_to: Callable[[Any], Awaitable[T]], sequence: int | None, count: int = 1) -> T:
        """Calls `send_to` with the schedule's producer, for `count` messages that are numbered from `sequence`."""
        producer = await self._ready(sequence, count)
        try:
            return await send_to(producer)
        except TopicNotFound as error:
            if any(error.ids):  # These messages may have been delivered before the deletion.
                raise
            # The schedule was deleted in order to cancel all scheduled messages. This message creates it again.
            if self._producer is producer:
                self._opening, self._numbering = None, Numbering()
            if sequence is not None:
                self._numbering.cancelled(sequence)  # No higher sequence number may be sent until this one is resent.
        try:
            return await send_to(await self._ready(sequence, count))
        finally:
            with suppress(MagnetarError):
                await producer.close()

    def send_nowait(self, message: OutgoingMessage, cost: int, idempotency_key: IdempotencyKey | None) -> Receipt:
        """Adds a result of `with_due_time` to a batch, or holds it until the schedule is open. Raises MagnetarError.

        The caller checks the capacity.
        """
        if (producer := self._producer) is not None:
            if (error := producer._unseen()) is not None:
                raise error
            if not isinstance(producer._lifetime.over, TopicNotFound):
                return self._enqueue(producer, (message, cost, idempotency_key))
            self._opening, self._numbering = None, Numbering()
        self._begin_opening(deleted=producer)
        return self._held.add((message, cost, idempotency_key), cost)

    def _enqueue(self, producer: ScheduleProducer, outgoing: _Outgoing) -> Receipt:
        producer._lifetime.check_open()
        if (sequence := outgoing[0][5]) is not None:
            self._numbering.send(sequence)
        producer._router.pending += outgoing[1]
        return producer._enqueue(*outgoing)

    def _fail_held(self, error: MagnetarError) -> None:
        def refuse(outgoing: _Outgoing) -> Receipt:
            if (sequence := outgoing[0][5]) is not None:
                self._numbering.cancelled(sequence)
            raise error.again()

        self._held.release(refuse)

    @property
    def pending_bytes(self) -> int:
        """Unconfirmed bytes. Any thread may read them, because a released message is counted twice rather than not."""
        return self._held.cost + (0 if self._latest is None else self._latest._router.pending)

    async def cancel(self, id: MessageId | str) -> bool:
        """Skips a message of the schedule, and returns whether it was still waiting. See `Producer.cancel`."""
        if not isinstance(id, MessageId | str):
            raise InvalidArgument(f"cancel() takes the id that send() returned (type=`{type(id).__name__}`)")
        from magnetar.v1 import admin_pb2  # It is slow to import, and most programs do not need it.

        request = admin_pb2.SkipMessagesRequest(
            topic=schedule_of(self._topic),
            subscription=SCHEDULE_SUBSCRIPTION,
            is_original_id=True,
            shard_id=parsed_id(id).shard,
            offset=start_position(parsed_id(id)).offset,
        )
        try:
            response = await self._brokers.call(ADMIN_SERVICE + "SkipMessages", request.SerializeToString())
        except TopicNotFound, InvalidArgument:
            # The schedule does not exist, or does not have this shard. That is normal for an old id, because a shard
            # that was split is deleted once its messages are delivered.
            return False
        return admin_pb2.SkipMessagesResponse.FromString(response).messages > 0

    async def producer(self) -> ScheduleProducer:
        """Returns the schedule's producer. If the schedule was deleted, it is created again. Raises MagnetarError."""
        if (deleted := self._producer) is not None and isinstance(deleted._lifetime.over, TopicNotFound):
            self._opening, self._numbering = None, Numbering()
            await deleted._stop()
        return await self._ready(None)

    async def _ready(self, sequence: int | None, count: int = 1) -> ScheduleProducer:
        """Returns the schedule's producer. The caller must send the message with this sequence number next."""
        try:
            producer = (None if self._waiting else self._producer) or await self._opened()
        except BaseException:
            if sequence is not None:
                self._numbering.cancelled(sequence)
            raise
        if sequence is not None:
            self._numbering.send(sequence, count)
        return producer

    @property
    def throttled_at(self) -> float:
        """The event loop time at which the schedule's producer was last throttled."""
        return -math.inf if self._producer is None else self._producer._router.throttled_at

    def end_linger(self) -> None:
        """Sends lingering batches without waiting for more messages."""
        if (producer := self._producer) is not None:
            producer._router.end_linger()

    async def drain(self) -> None:
        """Waits until every message sent before this call is confirmed or has failed."""
        drained = None
        # Loop, because the schedule may be deleted during the wait, and is then opened again by a new task.
        while (opening := self._opening) is not None and opening is not drained:
            # When this wait returns, the calls that were waiting for the schedule have sent their messages.
            await asyncio.wait({opening})
            if (producer := _opened_by(opening)) is None:
                return  # Nothing was sent.
            await producer._drain()
            drained = opening

    def unseen(self) -> MagnetarError | None:
        """Returns, only once, the error of a failed message whose receipt was not awaited."""
        return None if (producer := self._producer) is None else producer._unseen()

    async def stop(self) -> None:
        """Stops the schedule's producer. Unconfirmed messages fail."""
        if self._opening is not None and not self._opening.done():
            self._opening.cancel()
            self._fail_held(_closed_while_opening())
        if (producer := self._producer) is not None:
            await producer._stop()

    @property
    def _producer(self) -> ScheduleProducer | None:
        return None if self._opening is None else _opened_by(self._opening)

    async def _opened(self) -> ScheduleProducer:
        """Returns the schedule's producer once it is open.

        The first caller opens it while the others wait, and all resume in the order of their calls. After a failure,
        the next caller tries again.
        """
        opening = self._begin_opening()
        self._waiting += 1
        try:
            await asyncio.wait({opening})  # Waits even if the task has just finished, so that callers resume in order.
        finally:
            self._waiting -= 1
        if opening.cancelled():
            raise _closed_while_opening()
        try:
            return opening.result()
        except MagnetarError as error:
            raise error.again() from None

    def _begin_opening(self, deleted: ScheduleProducer | None = None) -> asyncio.Task[ScheduleProducer]:
        """Returns the task that opens the schedule, after starting one if there is none or if the last has failed."""
        opening = self._opening
        if opening is None or (opening.done() and self._producer is None):
            name = f"open the schedule of {self._topic}"
            opening = self._opening = asyncio.create_task(self._open_and_release(deleted), name=name)
            opening.add_done_callback(_opened_by)  # This retrieves the error, for which no call may be waiting.
        return opening

    async def _open_and_release(self, deleted: ScheduleProducer | None) -> ScheduleProducer:
        try:
            if deleted is not None:
                await deleted._stop()
            producer = await self._open()
        except MagnetarError as error:
            self._fail_held(error)
            raise
        self._latest = producer
        self._held.release(partial(self._enqueue, producer))
        return producer

    async def _open(self) -> ScheduleProducer:
        if len(schedule_of(self._topic).rsplit("/", 1)[-1]) > NAME_LENGTH_MAX:
            raise InvalidArgument(
                f"the topic's name is too long to add the suffix {SCHEDULE_SUFFIX} for its scheduled messages: use a "
                f"shorter name (topic=`{self._topic}`)"
            )
        await self._check_name()  # A replaced producer must not take the name in the schedule from its successor.
        producer = await self._new_producer().__aenter__()
        try:
            await self._check_name()  # A successor that opened meanwhile may have found nothing to fence here.
        except BaseException:
            await producer._stop()
            raise
        return producer


def _closed_while_opening() -> ClientClosed:
    return ClientClosed(
        "the producer was closed while it was opening the topic for scheduled messages, so the message is not "
        "stored: create another producer"
    )


def _opened_by(opening: asyncio.Task[ScheduleProducer]) -> ScheduleProducer | None:
    """Returns the producer that the task opened, or None if the task is still running or has failed."""
    if not opening.done() or opening.cancelled() or opening.exception() is not None:
        return None
    return opening.result()
