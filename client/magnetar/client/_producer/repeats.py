"""Removes messages from a batch that a broker has rejected because of their idempotency keys."""

import logging
from collections.abc import Sequence

from magnetar.client._producer.batching import Batch
from magnetar.client.errors import IdempotencyKeyReused
from magnetar.v1.common_pb2 import RepeatedMessage

_REUSED = (
    "a message was not stored, because its idempotency key was already used for another payload: give each message "
    "its own key"
)

log = logging.getLogger("magnetar.client")


def without_repeats(batch: Batch, repeats: Sequence[RepeatedMessage], topic: str) -> list[Batch]:
    """Divides a rejected batch. Its repeats are completed with the ids of their first messages, or are refused."""
    groups: dict[tuple[int, bool, bool], list[RepeatedMessage]] = {}
    for repeat in repeats:
        groups.setdefault((repeat.shard_id, repeat.payload_differs, repeat.is_refused), []).append(repeat)
    parts = _divided(batch, [(some[0].shard_id, [one.index for one in some]) for some in groups.values()])
    for part, some in zip(parts, groups.values(), strict=False):
        if some[0].is_refused:
            part.failed(IdempotencyKeyReused(f"{_REUSED} (topic=`{topic}`)"))
        else:
            part.offsets, part.payloads_differ = [one.offset for one in some], some[0].payload_differs
            part.stored(None)
    return parts


def refused_whole(batch: Batch, topic: str) -> list[Batch]:
    """Fails all messages of a rejected batch in which an idempotency key was refused."""
    parts = _divided(batch, [(batch.shard, list(range(batch.count)))])
    parts[0].failed(IdempotencyKeyReused(f"{_REUSED} (topic=`{topic}`)"))
    return parts


class ReuseWarnings:
    """Logs the first message that reuses an idempotency key for another payload, and then ever fewer of them."""

    def __init__(self) -> None:
        self._count, self._next_warning = 0, 1

    def note(self, repeats: Sequence[RepeatedMessage], topic: str) -> None:
        reused = [one for one in repeats if one.payload_differs and not one.is_refused]
        self._count += len(reused)
        if self._count >= self._next_warning:
            self._next_warning = 10 * self._count
            log.warning(
                "%s (topic=`%s` earlier_message=`%d:%d` times=`%d`)",
                _REUSED, topic, reused[-1].shard_id, reused[-1].offset, self._count,
            )  # fmt: skip


def _divided(batch: Batch, groups: list[tuple[int, list[int]]]) -> list[Batch]:
    """Returns a part for each group, followed by a part with the other messages if there are any."""
    removed = {index for _, indices in groups for index in indices}
    if not (others := [index for index in range(batch.count) if index not in removed]):
        return batch.divide(groups)
    parts = batch.divide([*groups, (batch.shard, others)])
    # `divide` assumes that the batch may be stored under its old numbers, but the broker has rejected it.
    parts[-1].first, parts[-1].parent_last, parts[-1].sent_to = batch.first, batch.parent_last, batch.sent_to
    return parts
