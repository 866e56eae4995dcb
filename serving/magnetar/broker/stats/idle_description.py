"""Uses a closed shard's records to describe it, so that inspecting the shard does not make a broker open it.

A cleanly closed shard has its cursors in its record if the cursors are small. Larger cursors are in a ledger, which is
not read. The backlog of the shard's subscriptions is then reported as unknown ("not counted") and not as zero.
"""

from collections.abc import Mapping, Sequence

from magnetar.broker.stats.blockers import encode_blocker
from magnetar.broker.stats.describe import describe_shard
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.managed_log.cursors.codec import DamagedCursorEntry, replay_entry
from magnetar.managed_log.cursors.cursor import Cursor, CursorReplay
from magnetar.managed_log.offloading import evicted_part
from magnetar.metadata.cluster.cluster_records import segments
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.records import Segment, ShardRecord
from magnetar.shard.dispatch.dispatcher import WaitReason
from magnetar.shard.subscriptions.explain import Blocker, sentence
from magnetar.v1 import admin_pb2 as pb


async def describe_idle(
    metadata: ShardMetadata, request: pb.DescribeShardRequest, now_us: int
) -> pb.DescribeShardResponse:
    """Builds the description that the shard's owner would return, using only the metadata records.

    No message is read, so the age of a backlog is an estimate: the age of the segment in which the backlog begins.
    """
    shard = await describe_shard(metadata, None)
    response = pb.DescribeShardResponse(idle=True)
    if request.segments:
        response.shard.CopyFrom(shard)
    chain = await segments(metadata)
    chain[:0] = evicted_part(metadata.record, chain)
    cursors = None if metadata.ledgers else inline_cursors(metadata.record)
    for name in request.subscriptions:
        described = response.subscriptions.add(subscription=name)
        if cursors is None:
            described.uncounted_shards = 1
        elif (cursor := cursors.get(name)) is not None:
            _add(described, shard, chain, cursor)
            if request.ages:
                described.oldest_age_s = _age_s(chain, cursor.next_unacked(cursor.floor), now_us)
    for offset in request.positions:
        response.positions.append(_position(shard, chain, offset))
        response.ages_s.append(_age_s(chain, offset, now_us))
    return response


def inline_cursors(record: ShardRecord) -> Mapping[str, Cursor] | None:
    """Returns the cursors, or None if the record does not contain them."""
    if record.cursor_ledger:
        return None
    replay = CursorReplay()
    if record.inline_cursors:
        try:
            replay_entry(record.inline_cursors, replay)
        except DamagedCursorEntry:
            return None
    return replay.table.cursors


def _add(
    described: pb.SubscriptionDescription, shard: pb.ShardDescription, chain: Sequence[Segment], cursor: Cursor
) -> None:
    shown = _position(shard, chain, cursor.floor)
    shown.acked_above_floor = cursor.acked_above
    shown.backlog_messages = cursor.backlog(shard.end_offset)
    described.shards.append(shown)
    if shown.backlog_messages:
        is_schedule = described.subscription == SCHEDULE_SUBSCRIPTION
        reason = WaitReason.SCHEDULED if is_schedule else WaitReason.NO_CONSUMER
        blocker = Blocker(reason.value, shard.shard_id, messages=shown.backlog_messages)
        described.waiting_for.append(f"shard {shard.shard_id}: {sentence(blocker)}")
        described.causes.append(encode_blocker(blocker))
    else:
        stored = shard.end_offset - shard.start_offset
        described.causes.append(
            encode_blocker(Blocker(WaitReason.ALL_ACKNOWLEDGED.value, shard.shard_id, messages=stored))
        )


def _position(shard: pb.ShardDescription, chain: Sequence[Segment], floor: int) -> pb.CursorDescription:
    return pb.CursorDescription(
        shard_id=shard.shard_id,
        floor=floor,
        end_offset=shard.end_offset,
        backlog_messages=max(0, shard.end_offset - max(floor, shard.start_offset)),
        backlog_bytes=sum(bytes_above(segment, floor) for segment in chain),
    )


def _age_s(chain: Sequence[Segment], offset: int, now_us: int) -> float:
    """Returns the age of the first segment that has a message at or after the offset, or 0 if there is none."""
    times_us = (segment.first_time_us for segment in chain if segment.messages and segment.end_offset > offset)
    return max(0, now_us - (next(times_us, 0) or now_us)) / 1e6


def bytes_above(segment: Segment, floor: int) -> int:
    """Estimates how many bytes of the segment are at or above the offset."""
    above = min(segment.messages, max(0, segment.end_offset - floor))
    return segment.bytes * above // segment.messages if above else 0
