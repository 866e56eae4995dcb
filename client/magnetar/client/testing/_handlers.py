"""Implements the functions of `magnetar.client.testing` that call a handler without a worker."""

import asyncio
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from inspect import iscoroutine
from itertools import count
from typing import Any

from magnetar.client import sync
from magnetar.client._consumer.returned_work import check_started
from magnetar.client._consumer.worker_task import Around, Handler, check_worker, enclosed
from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import full_topic
from magnetar.client._core.real_time import monotonic_clock
from magnetar.client._producer.validation import Key, checked_properties, key_to_bytes
from magnetar.client._schema.codecs import as_json, values_of
from magnetar.client._schema.differences import fields_of
from magnetar.client.app import SharedQueueConsumer
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import BatchOfOne, Message, Origin, to_microseconds
from magnetar.client.testing import _waiting
from magnetar.wire.batch import Columns

_offsets = count()


class _NoConsumer(Origin):
    """The source of a message that a test has built."""

    def error(self) -> InvalidArgument:
        return InvalidArgument("this message has no consumer to acknowledge it: use testing.drain() for such a test")

    def extend(self, *arguments: object) -> None:  # type: ignore[override]
        """Does nothing, because the message has no deadline."""


def message[T](
    value: T,
    *,
    key: Key | None = None,
    properties: Mapping[str, str] | None = None,
    event_time: datetime | None = None,
    redelivery_count: int = 0,
    topic: str = "test",
) -> Message[T]:
    """Builds a message to pass to a handler. It needs no cluster, and each message has another id.

    Args:
        value: The message's `value`. Its `payload` is this value if it is bytes, and otherwise its encoding without a
            schema id.
        key: See `Producer.send`.
        properties: See `Producer.send`.
        event_time: See `Producer.send`.
        redelivery_count: The number of earlier deliveries.
        topic: The topic name.

    Raises:
        InvalidArgument: An argument is invalid.
        SchemaMismatch: A producer would refuse the value.
    """
    payload = _payload_of(value)
    columns = Columns(
        [payload],
        None if key is None else [key_to_bytes(key)],
        [checked_properties(properties)] if properties else None,
        None if event_time is None else [to_microseconds(event_time)],
    )
    batch = BatchOfOne(
        _NoConsumer(full_topic(topic), 0),
        columns,
        offset=next(_offsets),
        publish_time_us=to_microseconds(datetime.now(UTC)),
        redeliveries=redelivery_count,
    )
    batch.decode = lambda _: value
    return Message(batch, 0, payload)


def _payload_of(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if hasattr(value, "SerializeToString"):
        return bytes(value.SerializeToString())
    return as_json(value) if fields_of(value) is None else values_of(type(value)).encoded(value)


def drain[T](
    consumer: SharedQueueConsumer[T] | sync.QueueConsumer[T],
    handle: Callable[[Message[T]], object],
    *,
    around: Around | None = None,
    timeout: float = 30.0,
) -> int:
    """Calls a handler in this thread for each message, until the subscription has acknowledged all its messages.

    The handler therefore sees the test's database transaction. An `async def` handler runs in a new event loop.

    Args:
        consumer: A shared queue consumer, or an open blocking queue consumer.
        handle: The handler. A message is acknowledged when it returns.
        around: See `SharedClient.run`.
        timeout: The maximum duration in seconds. The call also waits for messages that the handler has postponed.

    Returns:
        The number of times that the handler was called.

    Raises:
        Exception: The handler's own exception. Its message stays in the subscription, and counts no failed attempt.
        TimeoutError: Messages remain. The error says how many, and why they are waiting.
    """
    check_worker(handle, 1, 0.0)
    handler, timeout_s = enclosed(handle, around), checked_timeout(timeout)
    if isinstance(consumer, sync.QueueConsumer):
        return _drain(consumer, handler, timeout_s)
    if not isinstance(consumer, SharedQueueConsumer):
        raise InvalidArgument("drain() takes a queue consumer of shared() or of magnetar.client.sync")
    with (
        consumer._connection.using(holds=True) as (client, _),
        consumer._reserved(lambda: consumer._running().stop()),
        consumer._new_queue(client) as queue,
    ):
        return _drain(queue, handler, timeout_s)


def _drain(queue: sync.QueueConsumer[Any], handle: Handler, timeout_s: float) -> int:
    """Stops after two checks in a row find no backlog and the same end offsets, as `_waiting.until_empty` does."""
    now, portal = monotonic_clock(), queue._portal()
    deadline, calls = now() + timeout_s, 0
    before: object = None
    while True:
        problem = "messages keep arriving"
        if received := queue.receive_batch(1, _waiting.POLL_S):
            _handle(queue, handle, received[0])
            calls, before = calls + 1, None
        elif queue._core.stopped.is_set():
            return calls
        else:
            problem, ends = portal.run(_check(queue))
            if not problem and ends == before:
                return calls
            before = None if problem else ends
        if problem and now() >= deadline:
            raise TimeoutError(
                f"the subscription is not empty after {timeout_s:g} s: {problem} (topic=`{queue.topic}` "
                f"subscription=`{queue.subscription}`)"
            )


def _handle(queue: sync.QueueConsumer[Any], handle: Handler, message: Message[Any]) -> None:
    try:
        result = handle(message)
        check_started(asyncio.run(result) if iscoroutine(result) else result)
    except BaseException:
        queue._portal().post(lambda: message._finish(GeneratorExit()))  # An interruption is not a failed attempt.
        raise
    queue._portal().post(lambda: message._finish(None))


async def _check(queue: sync.QueueConsumer[Any]) -> tuple[str, object]:
    """Returns why the subscription of any of the consumer's topics is not empty, or "", and the end offsets."""
    await queue._core.acks_ended()
    checks = [
        await _waiting.check(queue._client.admin, one.topic, queue.subscription, False) for one in queue._core.by_topic
    ]
    return next((problem for problem, _ in checks if problem), ""), [ends for _, ends in checks]
