"""Implements the functions of `magnetar.client.testing` that call a handler without a worker."""

import asyncio
from collections.abc import Callable, Mapping, Set
from datetime import UTC, datetime
from inspect import iscoroutine
from itertools import count
from typing import Any

from magnetar.client import sync
from magnetar.client._consumer.returned_work import check_started
from magnetar.client._consumer.worker_task import Around, Handler, check_worker, enclosed
from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import full_topic
from magnetar.client._core.real_time import monotonic_clock, real_wall_clock_us
from magnetar.client._fetcher.built_messages import Outcome, built_source
from magnetar.client._producer.validation import Key, checked_properties, key_to_bytes
from magnetar.client._schema.codecs import as_json, values_of
from magnetar.client._schema.differences import fields_of
from magnetar.client.app import SharedQueueConsumer
from magnetar.client.errors import InvalidArgument
from magnetar.client.message import BatchOfOne, Message, to_microseconds
from magnetar.client.message_id import MessageId
from magnetar.client.testing import _waiting
from magnetar.client.testing._replies import RecordingSource
from magnetar.wire.batch import Columns

_offsets = count()

LEFT_MAX = 10_000
"""The largest backlog in which `drain` looks for messages that the handler has delayed."""


def message[T](
    value: T,
    *,
    key: Key | None = None,
    properties: Mapping[str, str] | None = None,
    event_time: datetime | None = None,
    redelivery_count: int = 0,
    topic: str = "test",
    skipped: bool = False,
) -> Message[T]:
    """Builds a message to pass to a handler. It needs no cluster, and each message has another id.

    The handler can pass it to its consumer's `nack`, `postpone` and `dead_letter`, which `outcome` then reports.

    Args:
        value: The message's `value`. Its `payload` is this value if it is bytes, and otherwise its encoding without a
            schema id.
        key: See `Producer.send`.
        properties: See `Producer.send`.
        event_time: See `Producer.send`.
        redelivery_count: The number of earlier deliveries.
        topic: The topic name.
        skipped: The value of `Message.skipped`.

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
        RecordingSource(full_topic(topic)),
        columns,
        offset=next(_offsets),
        publish_time_us=to_microseconds(datetime.now(UTC)),
        redeliveries=redelivery_count,
    )
    batch.decode = lambda _: value
    batch.skipped = {batch.offsets[0]: False} if skipped else None
    return Message(batch, 0, payload)


def outcome(message: Message[Any]) -> Outcome | None:
    """Returns what a handler has done with a built message, such as `("postpone", 60.0)` or `("dead_letter", None)`.

    The result is None if the handler has not given the message back.

    Raises:
        InvalidArgument: The message is not from `testing.message`.
    """
    if (source := built_source(message)) is None:
        raise InvalidArgument("outcome() takes a message from testing.message()")
    return source.outcome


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
        timeout: The maximum duration in seconds. The call waits for a message that the handler has postponed or nacked
            only if it is due within that time. It also returns if the handler pauses the subscription for longer.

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
    returned: set[MessageId] = set()
    while True:
        problem = "messages keep arriving"
        if received := queue.receive_batch(1, _waiting.POLL_S):
            _handle(queue, handle, received[0])
            calls, before = calls + 1, None
            if (batch := received[0]._batch).indices[received[0]._index] in (batch.returned or ()):
                returned.add(received[0].id)
            if portal.run(_is_paused_for(queue, deadline - now())):
                return calls
        elif queue._core.stopped.is_set():
            return calls
        else:
            problem, ends = portal.run(_check(queue, returned, deadline - now()))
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


async def _is_paused_for(queue: sync.QueueConsumer[Any], seconds: float) -> bool:
    """Returns whether the handler has paused the subscription for longer than this."""
    return queue._core.pauses.until > asyncio.get_running_loop().time() + max(0.0, seconds)


async def _check(queue: sync.QueueConsumer[Any], returned: Set[MessageId], left_s: float) -> tuple[str, object]:
    """Returns why the subscription of any of the consumer's topics is not empty, or "", and the end offsets."""
    await queue._core.acks_ended()
    all_ends: list[object] = []
    for one in queue._core.by_topic:
        problem, ends = await _waiting.check(queue._client.admin, one.topic, queue.subscription, False)
        if problem and not (returned and await _has_only_late(queue, one.topic, returned, left_s)):
            return problem, None
        all_ends.append(ends)
    return "", all_ends


async def _has_only_late(queue: sync.QueueConsumer[Any], topic: str, returned: Set[MessageId], left_s: float) -> bool:
    """Returns whether each message is delayed by the handler beyond `left_s`, or waits behind one with its key."""
    left = await queue._client.admin.subscriptions.peek(topic, queue.subscription, count=LEFT_MAX)
    end = real_wall_clock_us() / 1e6 + left_s
    late = {one.message.id for one in left if one.due and one.due.timestamp() > end} & returned
    keys = {one.message.key for one in left if one.message.id in late and queue._core.key_ordered} - {None}
    return 0 < len(left) < LEFT_MAX and all(one.message.id in late or one.message.key in keys for one in left)
