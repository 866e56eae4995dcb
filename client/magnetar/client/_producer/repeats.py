"""Removes messages from a batch that a broker has rejected because of their idempotency keys."""

from __future__ import annotations

from collections.abc import Sequence

from magnetar.client._producer.batching import Batch
from magnetar.client.errors import MagnetarError
from magnetar.v1.common_pb2 import RepeatedMessage


def without_repeats(batch: Batch, repeats: Sequence[RepeatedMessage]) -> list[Batch]:
    """Divides a rejected batch. Its repeats are completed with the ids of their first messages."""
    by_shard: dict[int, list[RepeatedMessage]] = {}
    for repeat in repeats:
        by_shard.setdefault(repeat.shard_id, []).append(repeat)
    parts = _divided(batch, [(shard, [one.index for one in some]) for shard, some in by_shard.items()])
    for part, some in zip(parts, by_shard.values(), strict=False):
        part.offsets = [one.offset for one in some]
        part.stored(None)
    return parts


def without_idempotency_keys(batch: Batch, error: MagnetarError) -> list[Batch]:
    """Divides a rejected batch. Its messages that have an idempotency key fail with the error."""
    parts = _divided(batch, [(batch.shard, list((batch.fingerprints or {}).values()))])
    parts[0].failed(error)
    return parts


def _divided(batch: Batch, groups: list[tuple[int, list[int]]]) -> list[Batch]:
    """Returns a part for each group, followed by a part with the other messages if there are any."""
    removed = {index for _, indices in groups for index in indices}
    if not (others := [index for index in range(batch.count) if index not in removed]):
        return batch.divide(groups)
    parts = batch.divide([*groups, (batch.shard, others)])
    # `divide` assumes that the batch may be stored under its old numbers, but the broker has rejected it.
    parts[-1].first, parts[-1].parent_last, parts[-1].sent_to = batch.first, batch.parent_last, batch.sent_to
    return parts
