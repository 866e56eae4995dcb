"""Reads the metadata of many messages without creating objects for each."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from magnetar.client.message import Message, from_microseconds

type Metadata = tuple[Message, str, str | None, str | None, str | None, str, int]
"""A message, its id, its original id if that differs, its idempotency key, its event time, its publish time, and its
redelivery count. Ids are text, and times are ISO 8601 text.
"""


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
