"""Finds a scheduled message by the id that another cluster has issued for it (see `shard/geo/identity.py`)."""

from collections.abc import Callable

from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.errors import operation_refused
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.node.rpc import invalid_argument
from magnetar.shard.geo.origin_reads import OriginReads
from magnetar.shard.shard import ServedShard
from magnetar.shard.work import ShardWork
from magnetar.v1.geo_admin_pb2 import ActOnShardResponse, OriginalId
from magnetar.wire.replicated import Source, is_replicated, source_of

MessageId = tuple[int, int]
"""A shard id and an offset."""


class ScheduledCopies(ShardWork):
    """Keeps a shard's index of positions between cancellations, so that only the first one reads the log."""

    def __init__(self, shard: ServedShard) -> None:
        self.reads = OriginReads(shard.log, b"")


async def find_copy(shard: ServedShard, id: OriginalId) -> ActOnShardResponse:
    """Reports which messages of this shard the id can name. Raises the errors of `read`."""
    cursor, original = shard.log.cursors.get(SCHEDULE_SUBSCRIPTION), (id.shard_id, id.offset)
    if cursor is None:
        return ActOnShardResponse()
    has_passed = _has_passed(shard, id)  # This comes first, because the message can arrive during the search.
    copy_offset = await _copy_offset(shard, original, cursor.next_unacked)
    found = ActOnShardResponse(copy_offset=copy_offset, has_passed_offset=has_passed)
    if not id.local_shard_id and not found.HasField("copy_offset"):
        found.has_unidentified_copy = await _copy_offset(shard, (0, id.offset), cursor.next_unacked) is not None
    if not found.HasField("copy_offset"):
        found.has_finished_copy = await _copy_offset(shard, original, lambda offset: offset) is not None
    if id.local_shard_id == shard.shard_id:
        found.is_local_waiting = id.offset < shard.log.end_offset and not cursor.is_acked(id.offset)
        found.is_local_copy = found.is_local_waiting and await _source_at(shard, id.offset) is not None
    return found


def _has_passed(shard: ServedShard, id: OriginalId) -> bool:
    if not id.peer_origin or shard.is_sealed:
        return bool(id.peer_origin)
    steps = shard.producers.frontiers.of(id.peer_origin).steps(shard.first_slot, shard.last_slot)
    return all(step.end > id.offset for step in steps)


async def _source_at(shard: ServedShard, offset: int) -> Source | None:
    """Returns where the message at the offset was copied from, or None if it is no copy or was deleted."""
    try:
        [entry, *_] = await shard.log.read(offset, max_bytes=1, tail=True, uncommitted=True)
    except OffsetTrimmed:
        return None
    batches = [one.batch for one in entry.batches if one.first_offset <= offset < one.end_offset]
    return next((source_of(batch) for batch in batches if is_replicated(batch)), None)


async def _copy_offset(shard: ServedShard, original: MessageId, next_wanted: Callable[[int], int]) -> int | None:
    if not (shard.is_sealed or shard.producers.frontiers.steps()):
        return None
    if (copies := shard.work.find(ScheduledCopies)) is None:
        shard.work.attach(copies := ScheduledCopies(shard))
    shard_id, position = original
    async for offset in copies.reads.with_position(position, next_wanted):
        if (source := await _source_at(shard, offset)) is not None and source.shard_id == shard_id:
            return offset
    return None


def chosen(topic: str, named: MessageId, found: list[tuple[int, ActOnShardResponse]], *, is_local: bool) -> MessageId:
    """Returns the local id of the message that an id names.

    Raises RpcError if it can name two messages, or only a copy that is no longer waiting.

    Args:
        found: The results of `find_copy`, each with its shard.
        is_local: Whether this cluster may have issued the id too.
    """
    copies = [(shard_id, one.copy_offset) for shard_id, one in found if one.HasField("copy_offset")]
    # The caller may mean a message that is no longer waiting, for example if it repeats a cancellation.
    may_hit_other = any(one.has_finished_copy for _, one in found) and any(one.is_local_waiting for _, one in found)
    may_hit_other = may_hit_other or any(one.is_local_copy for _, one in found)
    candidates = {*copies, *([named] if is_local or not copies else [])}
    if len(candidates) > 1 or (may_hit_other and named not in copies):
        raise _not_cancelled("both clusters may have issued this id", topic, named)
    is_known = is_local or bool(copies)
    if not is_known and any(one.has_finished_copy for _, one in found):
        raise _finished(topic, named)
    if not is_known and any(one.has_unidentified_copy for _, one in found):
        # The copy may come from another shard with the same offset, so cancelling it could hit another message.
        raise _not_cancelled("the message may be waiting as a copy without its original id", topic, named)
    if not is_known and all(one.has_passed_offset for _, one in found):
        raise _finished(topic, named)  # The copy was deleted, or the peer has left the message out.
    return candidates.pop()


def _finished(topic: str, id: MessageId) -> Exception:
    return invalid_argument(
        "the message was already published or cancelled: list the waiting ones with `magnetar subscriptions peek` "
        f"(topic=`{topic}` id=`{id[0]}:{id[1]}`)"
    )


def _not_cancelled(cause: str, topic: str, id: MessageId) -> Exception:
    return operation_refused(
        f"{cause}, so nothing was cancelled: find the message with `magnetar subscriptions peek {topic} "
        f"{SCHEDULE_SUBSCRIPTION}`, and cancel it with `magnetar subscriptions skip` (id=`{id[0]}:{id[1]}`)"
    )
