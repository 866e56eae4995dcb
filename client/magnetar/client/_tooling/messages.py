"""Reads the metadata of many messages without creating objects for each."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from magnetar.client.message import BatchSource, Message, from_microseconds

type Metadata = tuple[Message, str, str | None, str | None, str | None, str, int]
"""A message, its id, its original id if that differs, its idempotency key, its event time, its publish time, and its
redelivery count. Ids are text, and times are ISO 8601 text.
"""


class RunColumns(NamedTuple):
    """The columns of consecutive messages of one shard. `event_times_us` is None if no message has an event time."""

    shard: int
    offsets: Sequence[int]
    payloads: Sequence[bytes]
    publish_times_us: Sequence[int]
    event_times_us: Sequence[int | None] | None


def run_at(messages: Sequence[Message], start: int, *, joins_singles: bool = False) -> Sequence[Message]:
    """Returns consecutive messages of one batch, starting at `start`. More messages of that batch may follow them.

    With `joins_singles`, single messages that were delivered together count as one batch.
    """
    batch, first = messages[start]._batch, messages[start]._index
    count = 1 if batch._is_joined and not joins_singles else min(len(batch) - first, len(messages) - start)
    while messages[start + count - 1]._batch is not batch or messages[start + count - 1]._index != first + count - 1:
        count = (count + 1) // 2
    return messages[start : start + count]


def columns_of(run: Sequence[Message]) -> RunColumns:
    """Returns the columns of a result of `run_at`."""
    batch, first = run[0]._batch, run[0]._index
    part, events = slice(first, first + len(run)), batch.event_time_column
    if batch._is_joined:
        published = list(map(batch._publish_time_us_of, range(first, part.stop)))
    else:
        published = [batch.publish_time_us] * len(run)
    return RunColumns(batch.shard, batch.offsets[part], batch.payloads[part], published, events and events[part])


def source_of(message: Message) -> BatchSource:
    """Returns the fetcher that delivered a message. `message.batch` would create a batch for each single message."""
    return message._batch.source


def failed_attempts(message: Message) -> int:
    """Returns how many earlier deliveries of a message count towards a dead letter."""
    return message._batch.failed_attempts(message._index)


def with_metadata(messages: Iterable[Message]) -> Iterator[Metadata]:
    """Yields each message with its metadata. Raises MagnetarError if a batch cannot be decoded."""
    known_us, published = None, ""
    for batch, neighbours in groupby(messages, attrgetter("_batch")):
        prefix, offsets, event_times = f"{batch.shard}:", batch.offsets, batch.event_time_column
        has_other_ids, is_joined, is_redelivered = batch._may_have_other_ids, batch._is_joined, batch._redeliveries
        time_us, original_id, idempotency_key = batch.publish_time_us, None, None
        for message in neighbours:
            index = message._index
            if is_joined:
                time_us = batch._publish_time_us_of(index)
            if time_us != known_us:
                known_us, published = time_us, from_microseconds(time_us).isoformat()
            if has_other_ids:
                original_id = None if (original := message.original_id) == message.id else str(original)
                idempotency_key = message.idempotency_key
            event_us = event_times[index] if event_times else None
            yield (
                message,
                f"{prefix}{offsets[index]}",
                original_id,
                idempotency_key,
                None if event_us is None else from_microseconds(event_us).isoformat(),
                published,
                batch.redelivery_count(index) if is_redelivered else 0,
            )
