"""Finds a scheduled message by the id that another cluster has issued for it (see `shard/geo/identity.py`)."""

from __future__ import annotations

from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import operation_refused
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.shard.geo.origin_reads import OriginReads
from magnetar.shard.shard import ServedShard
from magnetar.shard.work import ShardWork
from magnetar.wire.replicated import is_replicated, source_of

MessageId = tuple[int, int]
"""A shard id and an offset."""


class ScheduledCopies(ShardWork):
    """Keeps a shard's index of positions between cancellations, so that only the first one reads the log."""

    def __init__(self, shard: ServedShard) -> None:
        self.reads = OriginReads(shard.log, b"")


async def waiting_copy(shard: ServedShard, original: MessageId) -> int | None:
    """Returns the offset of the message's copy, if it is waiting in this shard. Raises the errors of `read`."""
    cursor = shard.log.cursors.get(SCHEDULE_SUBSCRIPTION)
    if cursor is None or not (shard.is_sealed or shard.producers.frontiers.steps()):
        return None
    if (copies := shard.work.find(ScheduledCopies)) is None:
        shard.work.attach(copies := ScheduledCopies(shard))
    shard_id, position = original
    async for offset in copies.reads.with_position(position, cursor.next_unacked):
        try:
            [entry, *_] = await shard.log.read(offset, max_bytes=1, tail=True, uncommitted=True)
        except OffsetTrimmed:
            continue
        batches = [one.batch for one in entry.batches if one.first_offset <= offset < one.end_offset]
        if any(is_replicated(batch) and source_of(batch).shard_id == shard_id for batch in batches):
            return offset
    return None


def chosen(topic: str, named: MessageId, copies: list[MessageId], *, is_local: bool) -> MessageId:
    """Returns the local id of the message that an id names. Raises RpcError if it can name two messages.

    Args:
        copies: The waiting messages whose originals have this id.
        is_local: Whether this cluster may have issued the id too.
    """
    candidates = {*copies, *([named] if is_local or not copies else [])}
    if len(candidates) > 1:
        raise operation_refused(
            "both clusters may have issued this id, so nothing was cancelled: find the message with `magnetar "
            f"subscriptions peek {topic} {SCHEDULE_SUBSCRIPTION}`, and cancel it with `magnetar subscriptions skip` "
            f"(id=`{named[0]}:{named[1]}`)"
        )
    return candidates.pop()
