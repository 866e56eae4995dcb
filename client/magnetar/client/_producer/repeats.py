"""Removes messages from a batch that a broker has rejected because of their idempotency keys."""

from collections.abc import Sequence

from magnetar.client._producer.batching import Batch
from magnetar.client.errors import IdempotencyKeyReused
from magnetar.client.message_id import MessageId
from magnetar.v1.common_pb2 import RepeatedMessage


def without_repeats(batch: Batch, repeats: Sequence[RepeatedMessage], topic: str) -> list[Batch]:
    """Divides a rejected batch. Its repeats are completed with the ids of their first messages, or are refused."""
    groups: dict[tuple[int, int | None], list[RepeatedMessage]] = {}
    for repeat in repeats:  # Each refused message has an error of its own.
        groups.setdefault((repeat.shard_id, repeat.index if repeat.payload_differs else None), []).append(repeat)
    parts = _divided(batch, [(some[0].shard_id, [one.index for one in some]) for some in groups.values()])
    for part, some in zip(parts, groups.values(), strict=False):
        if some[0].payload_differs:
            part.failed(_reused(some[0], topic))
        else:
            part.offsets = [one.offset for one in some]
            part.stored(None)
    return parts


def _reused(repeat: RepeatedMessage, topic: str) -> IdempotencyKeyReused:
    first_id = MessageId(repeat.shard_id, repeat.offset)
    cause = "belongs to a cancelled message" if repeat.is_cancelled else "was already used for another payload"
    return IdempotencyKeyReused(
        f"a message was not stored, because its idempotency key {cause}: give each message its own key "
        f"(topic=`{topic}` first_id=`{first_id}`)",
        first_id,
    )


def _divided(batch: Batch, groups: list[tuple[int, list[int]]]) -> list[Batch]:
    """Returns a part for each group, followed by a part with the other messages if there are any."""
    removed = {index for _, indices in groups for index in indices}
    if not (others := [index for index in range(batch.count) if index not in removed]):
        return batch.divide(groups)
    parts = batch.divide([*groups, (batch.shard, others)])
    # `divide` assumes that the batch may be stored under its old numbers, but the broker has rejected it.
    parts[-1].first, parts[-1].parent_last, parts[-1].sent_to = batch.first, batch.parent_last, batch.sent_to
    return parts
