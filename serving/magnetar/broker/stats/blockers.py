"""Converts blockers (reasons why messages are held back) for the reports that a shard's owner sends to other
brokers.
"""

from collections.abc import Sequence

from magnetar.managed_log.errors import ReadFailed
from magnetar.shard.dispatch.dispatcher import WaitReason
from magnetar.shard.key_reader import KeyReaders
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.explain import Blocker, Explanation
from magnetar.transactions.participants import TransactionTimeouts
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import is_hidden
from magnetar.wire.tags import split_tag


async def causes_in_shard(subscription: str, shard: ServedShard, blockers: Sequence[Blocker]) -> list[pb.Cause]:
    """Returns a subscription's blockers in a shard served here, or a cause saying that everything is acknowledged."""
    cursor = shard.log.cursors.get(subscription)
    if cursor is not None and not cursor.backlog(shard.log.end_offset):
        blockers = [await _idle(shard)]
        if skipped := shard.filtering.skipped.get(subscription):
            blockers = [*blockers, Blocker(WaitReason.FILTERED.value, shard.shard_id, messages=skipped)]
    if lost := shard.expiry.lost.get(subscription):
        blockers = [*blockers, Blocker(WaitReason.EXPIRED.value, shard.shard_id, messages=lost)]
    return [encode_blocker(blocker) for blocker in blockers]


def transaction_blockers(shard: ServedShard, subscription: str) -> list[Blocker]:
    """Returns blockers for the oldest transaction that delays the subscription, and for the oldest that holds it."""
    cursor, parts, found = shard.log.cursors[subscription], shard.log.transactions.parts, []
    if parts and (messages := cursor.backlog(shard.log.end_offset) - cursor.backlog(shard.log.stable_offset)):
        found.append(_of_transaction(WaitReason.OPEN_TRANSACTION, shard, next(iter(parts)), messages))
    if cursor.holds:
        messages = sum(end - start for ranges in cursor.holds.values() for start, end in ranges)
        found.append(_of_transaction(WaitReason.HELD, shard, next(iter(cursor.holds)), messages))
    return found


def failed_read_in_shard(shard: ServedShard) -> list[pb.Cause]:
    """Returns a blocker if a reader, which has no subscription, is waiting for messages that cannot be read."""
    of_keys = () if (readers := shard.work.find(KeyReaders)) is None else readers.problems
    problem = next(filter(None, (*(task.problem for task in shard.reader_tasks), *of_keys)), "")
    return [encode_blocker(Blocker(WaitReason.READ_FAILED.value, shard.shard_id, detail=problem))] if problem else []


def transaction_in_shard(shard: ServedShard) -> list[pb.Cause]:
    """Returns a blocker for the oldest transaction that delays readers and Kafka consumers, which have no cursor."""
    parts, messages = shard.log.transactions.parts, shard.log.end_offset - shard.log.stable_offset
    if not parts or not messages:
        return []
    return [encode_blocker(_of_transaction(WaitReason.OPEN_TRANSACTION, shard, next(iter(parts)), messages))]


def _of_transaction(reason: WaitReason, shard: ServedShard, tag: bytes, messages: int) -> Blocker:
    detail, timeouts = f"transaction {split_tag(tag)[0].hex()}", shard.work.find(TransactionTimeouts)
    if timeouts is None or (left_s := timeouts.time_left_s(tag)) is None:
        return Blocker(reason.value, shard.shard_id, messages=messages, detail=f"{detail} has not ended yet")
    until_us = shard.log.time_us() + round(left_s * 1e6)
    detail = f"{detail} times out in {left_s:.0f} s"
    return Blocker(reason.value, shard.shard_id, messages=messages, until_us=until_us, detail=detail)


def quota_in_shard(shard: ServedShard) -> list[pb.Cause]:
    """Returns a blocker if producers must wait for the backlog quota.

    There is no such blocker if the shard cannot store messages at all.
    """
    if not shard.quota.is_reached or shard.log.stalled_because():
        return []
    slowest = shard.quota.slowest
    detail = "the backlog of geo-replication (see `magnetar geo status`)" if is_hidden(slowest) else slowest
    return [encode_blocker(Blocker(WaitReason.QUOTA.value, shard.shard_id, detail=detail))]


async def _idle(shard: ServedShard) -> Blocker:
    try:
        last_us = await shard.log.last_time_us()
    except ReadFailed:
        last_us = 0
    stored = shard.log.end_offset - shard.log.start_offset
    return Blocker(WaitReason.ALL_ACKNOWLEDGED.value, shard.shard_id, messages=stored, last_us=last_us)


def encode_blocker(blocker: Blocker) -> pb.Cause:
    return pb.Cause(
        code=blocker.reason,
        text=blocker.detail,
        shard_id=blocker.shard_id,
        consumer=blocker.consumer,
        messages=blocker.messages,
        until_us=blocker.until_us,
        last_published_us=blocker.last_us,
    )


def decode_blocker(cause: pb.Cause) -> Blocker:
    return Blocker(
        cause.code,
        cause.shard_id,
        cause.consumer,
        cause.messages,
        cause.until_us,
        cause.last_published_us,
        cause.text,
    )


def encode_explanation(subscription: str, cause: Explanation) -> pb.Cause:
    return pb.Cause(
        code=cause.code,
        text=cause.text,
        remedy=cause.remedy,
        shard_id=cause.shard_id,
        consumer=cause.consumer,
        messages=cause.messages,
        until_us=cause.until_us,
        subscription=subscription,
    )
