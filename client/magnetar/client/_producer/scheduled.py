"""Sends messages with a due time.

Such messages wait in a second topic called the *schedule*, such as `orders.later` for `orders`, and brokers publish
them when they are due.

The schedule is an ordinary topic, created by the first scheduled message. A scheduled message is therefore durable and
stored once, like any other message.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Protocol, Self

from magnetar.client._core.lifetime import Lifetime
from magnetar.client._core.real_time import real_wall_clock_us
from magnetar.client._core.text_forms import Duration, seconds_of
from magnetar.client._producer.router import Router
from magnetar.client._producer.sequences import Numbering
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, IdempotencyKey, Key
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.features import check_delivery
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


class ScheduledSends:
    """Sends one producer's scheduled messages to the topic's schedule.

    Args:
        new_producer: Returns a producer for the schedule, with the same settings as the main producer.
        check_name: Raises ProducerFenced if the main producer has been replaced.
    """

    def __init__(
        self,
        topic: str,
        brokers: Brokers,
        new_producer: Callable[[], ScheduleProducer],
        check_name: Callable[[], Awaitable[None]],
    ) -> None:
        self._check_name = check_name
        self._topic = topic
        self._brokers = brokers
        self._new_producer = new_producer
        self._opening: asyncio.Task[ScheduleProducer] | None = None
        self._first_due_us, self._last_due_us = math.inf, -math.inf
        self._waiting = 0
        """The number of calls that are waiting for the schedule to open, or have not resumed since it opened.

        No other call overtakes them.
        """
        self._numbering = Numbering()
        """Validates sequence numbers.

        It also tracks the messages that were never sent because the schedule's producer could not be opened.
        """

    def takes(self, due_us: int, *, is_ordered: bool) -> bool:
        """Returns whether a message goes to the schedule instead of directly to its topic, and notes its due time.

        Args:
            is_ordered: Whether the message has a key and a fixed due time. Even if it is due, it must then not overtake
                this producer's scheduled messages with that time.
        """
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

        Raises the same errors as `Producer.send`, and OrderRefused while the cluster's feature level is too low.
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

        producer = await self._ready(sequence)
        try:
            return await send_to(producer)
        except TopicNotFound:
            # The schedule was deleted in order to cancel all scheduled messages. This message creates it again.
            if self._producer is producer:
                self._opening, self._numbering = None, Numbering()
            if sequence is not None:
                self._numbering.cancelled(sequence)  # No higher sequence number may be sent until this one is resent.
        try:
            return await send_to(await self._ready(sequence))
        finally:
            with suppress(MagnetarError):
                await producer.close()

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
        except (TopicNotFound, InvalidArgument):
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

    async def _ready(self, sequence: int | None) -> ScheduleProducer:
        """Returns the schedule's producer. The caller must send the message with this sequence number next."""
        try:
            producer = (None if self._waiting else self._producer) or await self._opened()
        except BaseException:
            if sequence is not None:
                self._numbering.cancelled(sequence)
            raise
        if sequence is not None:
            self._numbering.send(sequence)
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
        opening = self._opening
        if opening is None or (opening.done() and self._producer is None):
            opening = self._opening = asyncio.create_task(self._open(), name=f"open the schedule of {self._topic}")
        self._waiting += 1
        try:
            await asyncio.wait({opening})  # Waits even if the task has just finished, so that callers resume in order.
        finally:
            self._waiting -= 1
        if opening.cancelled():
            raise ClientClosed(
                "the producer was closed while it was opening the topic for scheduled messages, so the message is not "
                "stored: create another producer"
            )
        try:
            return opening.result()
        except MagnetarError as error:
            raise error.again() from None

    async def _open(self) -> ScheduleProducer:
        if len(schedule_of(self._topic).rsplit("/", 1)[-1]) > NAME_LENGTH_MAX:
            raise InvalidArgument(
                f"the topic's name is too long to add the suffix {SCHEDULE_SUFFIX} for its scheduled messages: use a "
                f"shorter name (topic=`{self._topic}`)"
            )
        await check_delivery(self._brokers, "scheduled messages are not supported")
        await self._check_name()  # A replaced producer must not take the name in the schedule from its successor.
        producer = await self._new_producer().__aenter__()
        try:
            await self._check_name()  # A successor that opened meanwhile may have found nothing to fence here.
        except BaseException:
            await producer._stop()
            raise
        return producer


def _opened_by(opening: asyncio.Task[ScheduleProducer]) -> ScheduleProducer | None:
    """Returns the producer that the task opened, or None if the task is still running or has failed."""
    if not opening.done() or opening.cancelled() or opening.exception() is not None:
        return None
    return opening.result()
