"""Descriptions of shards, subscriptions and ledgers, from their records and from the shards that this broker serves."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

from magnetar.broker.stats.blockers import transaction_blockers
from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.managed_log.offloading import evicted_part
from magnetar.metadata.cluster.cluster_records import segments
from magnetar.metadata.cluster.shards import ShardMetadata
from magnetar.metadata.model.codec import archive_to_message, encode_ledger
from magnetar.metadata.model.records import LedgerRecord, LedgerState, Reshard, ReshardedShard, Segment
from magnetar.shard.dispatch.dispatcher import WaitReason
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.explain import Blocker, sentence
from magnetar.v1 import admin_pb2, common_pb2, metadata_pb2

COLD_READ_S = 0.5
ABORTED_RANGES_MAX = 1_000


async def describe_shard(metadata: ShardMetadata, served: ServedShard | None) -> admin_pb2.ShardDescription:
    """Describes a shard. Pass `served` if this broker serves it, since only its log knows the open segment's end."""
    record = metadata.record
    if served is not None and served.log.record.epoch != record.epoch:
        served = None  # Another broker has taken over the shard, and this broker has not noticed yet.
    chain = await segments(metadata)
    closed = await metadata.closed_ledgers(segment.ledger_id for segment in chain)
    ledgers = {**closed, **metadata.ledgers}
    start_offset = chain[0].first_offset if chain and not record.archive else record.log_start
    end_offset = chain[-1].end_offset if chain else record.start_offset
    local_since_us = chain[0].first_time_us if chain else 0
    if served is not None:
        local_since_us = local_since_us or served.log.published_about_us(record.start_offset)
        start_offset, end_offset = served.log.start_offset, served.log.end_offset
    described = admin_pb2.ShardDescription(
        shard_id=record.shard_id,
        first_slot=record.first_slot,
        last_slot=record.last_slot,
        state=record.state.value,  # type: ignore[arg-type]  # same numbers
        parents=record.parents,
        added=record.added,
        owner="" if record.owner is None else record.owner.broker_id,
        start_offset=start_offset,
        end_offset=end_offset,
        segments=[_segment(segment, ledgers.get(segment.ledger_id), served) for segment in chain],
        stalled_because="" if served is None else served.log.stalled_because() or served.quota.problem,
        archive=archive_to_message(record.archive) if record.archive else None,
        evicted_bytes=sum(part.bytes for part in evicted_part(record, chain)),
        local_since_us=local_since_us,
    )
    if served is not None and (compactor := served.log.compactor) is not None:
        described.compacted_to = max(start_offset, served.log.record.compaction.compacted_to)
        described.dirty_bytes, described.compaction_problem = compactor.dirty_bytes, compactor.problem
    return described


def describe_reshard(reshard: Reshard) -> admin_pb2.PastCut:
    def parts(shards: Sequence[ReshardedShard]) -> list[admin_pb2.CutPart]:
        return [admin_pb2.CutPart(shard_id=s.shard_id, first_slot=s.first_slot, last_slot=s.last_slot) for s in shards]

    return admin_pb2.PastCut(
        time_us=reshard.time_us,
        kind=reshard.kind.value,  # type: ignore[arg-type]  # same numbers
        reason=reshard.reason,
        parents=parts(reshard.parents),
        children=parts(reshard.children),
    )


def records_suffice(metadata: ShardMetadata) -> bool:
    """Returns whether the records fully describe the shard, as they do if it has no owner and no open ledger."""
    return not metadata.ledgers and metadata.record.owner is None


def _segment(segment: Segment, ledger: LedgerRecord | None, served: ServedShard | None) -> admin_pb2.SegmentDescription:
    messages, size_bytes = segment.messages, segment.bytes
    is_open = ledger is not None and ledger.state is not LedgerState.CLOSED
    if served is not None and is_open:
        messages = max(0, served.log.end_offset - segment.first_offset)
        size_bytes = served.log.backlog_bytes(segment.first_offset)
    return admin_pb2.SegmentDescription(
        ledger_id=segment.ledger_id,
        first_offset=segment.first_offset,
        messages=messages,
        bytes=size_bytes,
        state=LedgerState.CLOSED.value if ledger is None else ledger.state.value,  # type: ignore[arg-type]
        ensemble=() if ledger is None else ledger.fragments[-1].bookies,
    )


def describe_subscription(description: admin_pb2.SubscriptionDescription, shard: ServedShard) -> Sequence[Blocker]:
    """Adds the subscription's state in this shard to the description, and returns what blocks delivery there."""
    name = description.subscription
    cursor = shard.log.cursors.get(name)
    if cursor is None:
        return ()
    shown = cursor_at(shard, cursor.floor)
    shown.acked_above_floor = cursor.acked_above
    shown.backlog_messages = cursor.backlog(shown.end_offset)
    shown.unacked_messages = len(cursor.returned.leased(shard.log.time_us()))
    if (scheduler := shard.work.find(SchedulerTask)) is not None:
        shown.none_due_before_us = max(0, scheduler.none_due_before_us()) if shard.is_sealed else 0
    served = shard.subscriptions.get(name)
    blockers: Sequence[Blocker] = ()
    if served is not None:
        facts = served.facts()
        shown.unacked_messages += facts.unacked_messages
        description.consumers.extend(facts.consumers)
        blockers = facts.blockers
    elif shown.backlog_messages:
        reason = WaitReason.NO_CONSUMER if SchedulerTask not in shard.work else WaitReason.SCHEDULED
        blockers = [Blocker(reason.value, shard.shard_id, messages=shown.backlog_messages)]
    if shown.backlog_messages:
        blockers = [*blockers, *transaction_blockers(shard, description.subscription)]
    description.waiting_for.extend(f"shard {shard.shard_id}: {sentence(blocker)}" for blocker in blockers)
    description.shards.append(shown)
    return blockers


def describe_aborted(shard_log: ManagedLog, among: common_pb2.Range) -> admin_pb2.AbortedRanges:
    """Returns the first ranges of these offsets that the log knows to be aborted."""
    found = admin_pb2.AbortedRanges()
    start, end = max(among.start, shard_log.start_offset), min(among.end, shard_log.end_offset)
    if start < end and shard_log.transactions.aborted:
        offsets = shard_log.transactions.aborted_between(start, end)
        edges = iter(offsets ^ offsets.shift(1))
        for first, stop in islice(zip(edges, edges, strict=True), ABORTED_RANGES_MAX):
            found.ranges.add(start=first, end=stop)
        found.has_more = next(edges, None) is not None
    return found


def cursor_at(shard: ServedShard, floor: int) -> admin_pb2.CursorDescription:
    end_offset = shard.log.end_offset
    return admin_pb2.CursorDescription(
        shard_id=shard.shard_id,
        floor=floor,
        end_offset=end_offset,
        backlog_messages=max(0, end_offset - floor),
        backlog_bytes=shard.log.backlog_bytes(floor),
    )


async def oldest_age_s(subscription: str, shard: ServedShard, now_us: int) -> float:
    """Returns the age of the oldest unacknowledged message, or 0 if there is none."""
    cursor = shard.log.cursors.get(subscription)
    return 0.0 if cursor is None else await _age_s(shard.log, lambda: cursor.next_unacked(cursor.floor), now_us)


async def _age_s(shard_log: ManagedLog, first: Callable[[], int], now_us: int) -> float:
    """Returns the age of the first message at or after the offset `first()`, or 0 at the end of the log."""
    while (oldest := max(first(), shard_log.start_offset)) < shard_log.end_offset:
        with suppress(OffsetTrimmed):  # If the message was trimmed meanwhile, another message is now the oldest.
            return max(0.0, (now_us - await _publish_time_us(shard_log, oldest)) / 1e6)
    return 0.0


async def _publish_time_us(shard_log: ManagedLog, offset: int) -> int:
    """Returns the publish time of a message, or an estimate if the object store does not return it quickly."""
    if not shard_log.archive.is_cold(offset):
        return await shard_log.publish_time_of(offset)
    with suppress(TimeoutError, ReadFailed):
        async with asyncio.timeout(COLD_READ_S):
            return await shard_log.publish_time_of(offset)
    return shard_log.published_about_us(offset)


async def describe_position(
    response: admin_pb2.DescribeShardResponse, shard: ServedShard, offset: int, now_us: int, *, exact: bool
) -> None:
    """Adds the backlog of a Kafka consumer offset to the response.

    The offset may be before the start of the log. Unlike a subscription's cursor, a Kafka consumer offset does not
    prevent trimming: only retention keeps the messages.
    """
    floor = min(max(offset, shard.log.start_offset), shard.log.end_offset)
    described = cursor_at(shard, floor)
    described.floor = offset
    response.positions.append(described)
    if exact or not described.backlog_messages:
        response.ages_s.append(await _age_s(shard.log, lambda: offset, now_us))
    else:
        response.ages_s.append(max(0.0, (now_us - (shard.log.published_about_us(floor) or now_us)) / 1e6))


def ledger_description(ledger: LedgerRecord, topic: str) -> admin_pb2.LedgerDescription:
    record = metadata_pb2.LedgerRecord.FromString(encode_ledger(ledger))
    return admin_pb2.LedgerDescription(record=record, topic=topic)
