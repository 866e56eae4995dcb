"""Operations on producers that applications do not need, such as validating without sending."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeAlias

from magnetar.client._producer.key_order import OUTAGES, OrderedMessage, OrderedOutcomes
from magnetar.client._producer.outcomes import REFUSALS, failure_among
from magnetar.client._producer.receipts import EndOf, MessageIds
from magnetar.client._producer.scheduled import SCHEDULED_BYTES_MAX, scheduled_properties
from magnetar.client._producer.sequences import SequenceGap
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, IdempotencyKey, Key, too_large
from magnetar.client.client import Client
from magnetar.client.producer import Producer

__all__ = [
    "MESSAGE_BYTES_MAX",
    "OUTAGES",
    "REFUSALS",
    "EndOf",
    "OrderedMessage",
    "SequenceGap",
    "configured_message_limit",
    "copying_producer",
    "failure_among",
    "message_limit",
    "message_limit_if_missing",
    "next_sequence",
    "send_columns",
    "send_in_key_order",
    "too_large",
    "validate",
]

Row: TypeAlias = tuple[bytes, Key | None, Mapping[str, str] | None, datetime | None, int | None, IdempotencyKey | None]
"""A payload, and the arguments `key`, `properties`, `event_time`, `sequence` and `idempotency_key` of `send`."""


def copying_producer(client: Client, topic: str, name: str, *, max_pending_bytes: int) -> Producer:
    """Returns an unopened producer for copies of stored messages, whose sizes only the broker checks."""
    producer = client.producer(topic, name=name, create=False, max_pending_bytes=max_pending_bytes, sequence_gaps=True)
    producer._router.sends_copies = True
    return producer


def next_sequence(producer: Producer[Any]) -> int:
    """Returns the lowest sequence that an open producer's name has not used yet."""
    return producer._router.next_sequence


async def message_limit(producer: Producer[Any]) -> int:
    """Fetches the rules of an open producer's topic, and returns its limit on the size of a message."""
    await producer._router.is_limit_raised()
    return producer._router.size_bytes_max


async def configured_message_limit(producer: Producer[Any], *, timeout_s: float) -> int:
    """Returns the limit on a message that the topic's policy sets, or 0. The producer need not be open.

    Raises:
        TopicNotFound: The topic does not exist. This function does not create it.
    """
    layout = await producer._router._cluster.layouts.get(producer.topic, create=False, timeout_s=timeout_s)
    return layout.batch_bytes_max


async def message_limit_if_missing(client: Client, topic: str) -> int | None:
    """Returns what `message_limit` would return once the topic is created, or None if it exists or that is unknown."""
    limit = await client._entered().producing.layouts.limit_if_missing(topic)
    return None if limit is None else max(MESSAGE_BYTES_MAX, limit)


async def validate(producer: Producer[Any], rows: Sequence[Row], *, is_scheduled: bool) -> None:
    """Raises the error for which `send` would refuse one of the messages. Nothing is sent."""
    if any(len(row[0]) > SCHEDULED_BYTES_MAX for row in rows):
        await producer._router.is_limit_raised()
    checked = [producer._checked(*row)[0] for row in rows]
    for row in rows if is_scheduled else ():
        scheduled_properties(row[0], None, 0, producer._router.size_bytes_max)
    await producer._check_rules([(payload, key, pairs) for payload, key, _, pairs, _, _ in checked])


async def send_columns(
    producer: Producer[Any],
    payloads: Iterable[Any],
    keys: Iterable[Key | None] | None,
    properties: Iterable[Mapping[str, str] | None] | None,
    event_times: Sequence[datetime | None] | None,
    sequence: int | None,
) -> MessageIds:
    """Like `Producer.send_many`, with an event time for each message."""
    return await producer._send_many(payloads, keys, properties, event_times, sequence)


async def send_in_key_order(producer: Producer[Any], messages: Sequence[OrderedMessage]) -> OrderedOutcomes:
    """Sends messages so that each is stored only if the earlier messages of its key are.

    Either all messages or none are scheduled, and no other call may use the producer meanwhile. On return, no message
    is in flight. An interruption or a cancellation stops the producer.
    """
    return await producer._send_in_key_order(messages)
