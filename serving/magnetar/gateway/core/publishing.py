"""Publishes the messages of one request."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import NamedTuple

from magnetar.client import (
    ClientClosed,
    IdempotencyKeyReused,
    InvalidArgument,
    MagnetarError,
    MessageId,
    MessageTooLarge,
    PartlyStored,
    Producer,
    ProducerFenced,
    TopicNotFound,
)
from magnetar.client._tooling.producers import (
    MESSAGE_BYTES_MAX,
    REFUSALS,
    SequenceGap,
    failure_among,
    message_limit,
    message_limit_if_missing,
    send_columns,
    too_large,
    validate,
)
from magnetar.client._tooling.values import due_time_us
from magnetar.client.message import from_microseconds
from magnetar.client.producer import SEQUENCE_MAX
from magnetar.gateway.core.callers import Callers
from magnetar.gateway.core.pool import Pool
from magnetar.gateway.settings import PUBLISHED_MAX, REQUEST_BYTES_MAX, Limits

TRACE_PROPERTIES = ("traceparent", "tracestate")
PENDING_BYTES_MAX = 1 << 40
"""A producer's limit on unconfirmed bytes.

It is never reached, because the gateway limits the size of all requests in flight.
"""


@dataclass(frozen=True, slots=True)
class NewMessages:
    """The messages of one request, as columns. A column is None if no message has a value in it."""

    payloads: Sequence[bytes]
    keys: Sequence[bytes | None] | None = None
    properties: Sequence[Mapping[str, str]] | None = None
    event_times: Sequence[datetime | None] | None = None
    idempotency_keys: Sequence[str | None] | None = None
    deliver_after_s: float | None = None

    def traced(self, headers: Mapping[str, str]) -> NewMessages:
        """Adds the request's W3C trace context to each message that has no trace context of its own."""
        if not headers.get("traceparent"):
            return self
        context = {name: headers[name] for name in TRACE_PROPERTIES if headers.get(name)}
        column = self.properties or [{}] * len(self.payloads)
        return replace(self, properties=[own if "traceparent" in own else {**own, **context} for own in column])


class _Sender(NamedTuple):
    """An open producer. The lock makes the requests of a named producer take turns."""

    producer: Producer
    lock: asyncio.Lock


class Publisher:
    def __init__(self, callers: Callers, limits: Limits) -> None:
        self._callers = callers
        self.pool: Pool[_Sender] = Pool("producers", limits.producers, limits.idle_s, is_broken=_is_broken)

    async def publish(self, token: str, topic: str, new: NewMessages, name: str, sequence: int | None) -> list[str]:
        """Stores the messages and returns their ids.

        Raises:
            InvalidArgument, MessageTooLarge: Nothing was stored.
            IdempotencyKeyReused: Its `errors` name the refused messages. The others are stored.
            MagnetarError: Any of the messages may have been stored.
        """
        _check(new, name, sequence)
        if (size := max(map(len, new.payloads))) > MESSAGE_BYTES_MAX:
            limit = await self._limit_if_missing(token, topic)
            if limit is not None and size > limit:
                raise too_large(size, limit, ", or raise the policy of its namespace")
        # An open producer may be outdated, because its topic was deleted, another gateway has used its name, or a
        # numbered message was refused. Sending again stores nothing twice: a deleted topic has no messages, and a named
        # producer's messages are numbered.
        with suppress(ProducerFenced, TopicNotFound, *([ClientClosed, SequenceGap] if name else [])):
            return await self._send(token, topic, new, name, sequence)
        return await self._send(token, topic, new, name, sequence)

    async def request_bytes_max(self, token: str, topic: str) -> int:
        """Returns the limit on a request to this topic, which has room for its largest message in base64."""
        if (limit := await self._limit_if_missing(token, topic)) is None:
            async with self.pool.use((token, topic, ""), lambda: self._open(token, topic, "")) as (producer, _):
                limit = await message_limit(producer)
        return max(REQUEST_BYTES_MAX, limit * 3 // 2)

    async def _limit_if_missing(self, token: str, topic: str) -> int | None:
        """Returns a missing topic's limit on a message. Opening a producer to find it would create the topic."""
        async with self._callers.client(token) as client:
            return await message_limit_if_missing(client, topic)

    async def _send(self, token: str, topic: str, new: NewMessages, name: str, sequence: int | None) -> list[str]:
        async with self.pool.use((token, topic, name), lambda: self._open(token, topic, name)) as (producer, lock):
            if not name:
                return await _stored(producer, new, None)
            async with lock:
                return await _stored(producer, new, sequence)

    @asynccontextmanager
    async def _open(self, token: str, topic: str, name: str) -> AsyncIterator[_Sender]:
        async with (
            self._callers.client(token) as client,
            client.producer(topic, name=name or None, max_pending_bytes=PENDING_BYTES_MAX) as producer,
        ):
            yield _Sender(producer, asyncio.Lock())


def _is_broken(error: Exception) -> bool:
    """Returns whether a producer must be replaced after this error.

    After any failure to store a message, a producer may have stopped or may still have errors to report. After a gap,
    it may not know the numbers that another gateway has stored.
    """
    return isinstance(error, SequenceGap) or not isinstance(error, InvalidArgument | MessageTooLarge | PartlyStored)


async def _stored(producer: Producer, new: NewMessages, sequence: int | None) -> list[str]:
    if new.idempotency_keys or new.deliver_after_s is not None:
        return await _stored_singly(producer, new, sequence)
    ids = await send_columns(producer, new.payloads, new.keys, new.properties, new.event_times, sequence)
    return ids.texts()


async def _stored_singly(producer: Producer, new: NewMessages, sequence: int | None) -> list[str]:
    """Validates all messages, and then sends each with options that `send_many` does not have."""
    due_us = None if new.deliver_after_s is None else due_time_us(None, new.deliver_after_s)
    due = None if due_us is None else from_microseconds(max(0, due_us))
    none = [None] * len(new.payloads)
    numbers = none if sequence is None else range(sequence, sequence + len(none))
    columns = new.keys or none, new.properties or none, new.event_times or none, numbers, new.idempotency_keys or none
    rows = list(zip(new.payloads, *columns, strict=True))
    await validate(producer, rows, is_scheduled=due_us is not None)
    sends = (
        producer.send(
            payload, key=key, properties=pairs, event_time=time, sequence=number, idempotency_key=own, deliver_at=due
        )
        for payload, key, pairs, time, number, own in rows
    )
    results = [await _outcome(next(sends))] if len(rows) == 1 else await asyncio.gather(*sends, return_exceptions=True)
    ids = [one if isinstance(one, MessageId) else None for one in results]
    errors = [one if isinstance(one, MagnetarError) else None for one in results]
    if bug := next((one for one in results if not isinstance(one, MessageId | MagnetarError)), None):
        raise bug
    if first := next(filter(None, errors), None):
        if all(isinstance(one, IdempotencyKeyReused) for one in filter(None, errors)):
            first.ids, first.errors = ids, errors
            raise first
        raise failure_among(first, ids, errors, is_numbered=sequence is not None)
    return list(map(str, ids))


async def _outcome(send: Awaitable[MessageId]) -> MessageId | BaseException:
    """Awaits a single send, which is cheaper than the task that `gather` would start for it."""
    try:
        return await send
    except MagnetarError as error:
        return error


def _check(new: NewMessages, name: str, sequence: int | None) -> None:
    """Validates the request as a whole. The producer validates its messages before it sends the first one."""
    count = len(new.payloads)
    if not count:
        raise InvalidArgument("the request has no messages")
    if count > PUBLISHED_MAX:
        raise MessageTooLarge(f"a request may have at most {PUBLISHED_MAX} messages: split it (messages=`{count}`)")
    if bool(name) != (sequence is not None):
        raise InvalidArgument("detecting duplicates needs both `producer` and `sequence`: set both or neither")
    if name and new.idempotency_keys:
        raise InvalidArgument("`producer` and idempotency keys both detect duplicates: set only one of them")
    if sequence is not None and sequence + count - 1 > SEQUENCE_MAX:
        raise InvalidArgument(f"a sequence must be 0 to {SEQUENCE_MAX} (sequence=`{sequence}`)")


def outcomes_of(error: Exception) -> list[str]:
    """Returns "stored", "refused" or "unknown" for each message of a request, or nothing if all have failed alike."""
    if not isinstance(error, MagnetarError) or not (isinstance(error, PartlyStored) or None in error.errors):
        return []
    return ["stored" if own is None else "refused" if isinstance(own, REFUSALS) else "unknown" for own in error.errors]
