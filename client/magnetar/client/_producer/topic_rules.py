"""Applies the rules of a topic in the producer, so that a broker does not have to reject part of a call.

A broker accepts or rejects a whole batch. A call can span several batches, and a batch can hold the messages of several
callers. The layout therefore tells producers which messages the broker would reject. The broker still decides, because
the rules can change at any time.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from dataclasses import replace

from magnetar.client._producer.batching import Batch, Batching, Properties, properties_size
from magnetar.client._producer.validation import MESSAGE_BYTES_MAX, too_large
from magnetar.client._transport.lookup import Layout
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.wire.batch import decode_batch

ENCODING_FACTOR = 3
"""A bound on how much larger an encoded batch is than its cost, because unused columns are padded."""


def fitted(batching: Batching, layout: Layout) -> Batching:
    """Returns settings under which no batch of several messages exceeds the broker's limit."""
    limit = (layout.batch_bytes_max or MESSAGE_BYTES_MAX) // ENCODING_FACTOR
    return batching if batching.max_bytes <= limit else replace(batching, max_bytes=limit)


def refusal(
    layout: Layout, messages: Iterable[tuple[bytes, bytes | None, Properties | None]], *, needs_keys: bool
) -> MagnetarError | None:
    """Returns the error for the first message (payload, key and properties) that the broker would reject, or None."""
    limit = layout.message_bytes_max or MESSAGE_BYTES_MAX
    if not needs_keys and limit >= MESSAGE_BYTES_MAX:
        return None
    for payload, key, properties in messages:
        if needs_keys and key is None:
            return InvalidArgument(
                f"a compacted topic accepts only messages with a key: pass key= (topic=`{layout.topic}`)"
            )
        if (size := len(payload) + len(key or b"") + (properties_size(properties) if properties else 0)) > limit:
            return too_large(size, limit)
    return None


def without_mixed_keys(batch: Batch) -> list[Batch]:
    """Divides a rejected batch into the messages with a key and those without, which share its sequence numbers.

    Returns no parts if all messages are of one kind, or if they must fail together because the application numbered
    them or sent them in a transaction.
    """
    keys = None if batch.numbered or batch.tag else decode_batch(batch.data).keys
    keyed = [index for index, key in enumerate(keys or ()) if key is not None]
    keyless = [index for index, key in enumerate(keys or ()) if key is None]
    if not keyed or not keyless:
        return []
    parts = batch.divide([(batch.shard, keyed), (batch.shard, keyless)])
    for part, first in zip(parts, (batch.first, batch.first + len(keyed)), strict=True):
        # `divide` assumes that the batch may be stored under its old numbers, but the broker has rejected it.
        part.first, part.parent_last, part.sent_to = first, batch.parent_last, batch.sent_to
    return parts
