"""Tells a client that keeps its own positions, such as a pipeline, what became of the shards of a deleted topic."""

from collections.abc import Set
from contextlib import suppress

from magnetar.broker.undo.later_topics import can_merge
from magnetar.broker.undo.parts import UndoParts
from magnetar.broker.undo.restore import Life, next_life
from magnetar.broker.undo.schedules import by_creation
from magnetar.broker.undo.survey import Survey
from magnetar.broker.undo.undoable.changes import time_before
from magnetar.catalog.errors import topic_being_merged
from magnetar.catalog.shard_history import shard_ids
from magnetar.ledger.transport.copy_rpc import CopyUnavailable
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.undo import Fate
from magnetar.node.rpc import RpcError
from magnetar.v1 import undo_pb2 as pb

DELETED_MAX = 8


async def describe_former_shards(parts: UndoParts, topic: str, shards: Set[int]) -> pb.DescribeUndoResponse:
    """A deleted topic is left out if its history cannot be read. Raises RpcError or MetadataError."""
    common = parts.common
    response = pb.DescribeUndoResponse(restores_parts=True, merges=can_merge(topic))
    if (stored := await common.topics.find(topic)) is not None:
        if stored.record.restoring:
            raise topic_being_merged(topic)
        for one in (one for one in stored.record.former_shards if {one.former_id, one.shard_id} & shards):
            response.restored.add(
                former_id=one.former_id, end_offset=one.end_offset, shard_id=one.shard_id, shift=one.shift
            )
        shards = shards - {one.shard_id for one in stored.record.shards}
    if unknown := shards - {one.former_id for one in response.restored}:
        with suppress(RpcError, CopyUnavailable):
            response.deleted.extend(await _deleted(parts, topic, unknown))
    return response


async def _deleted(parts: UndoParts, topic: str, shards: Set[int]) -> list[pb.DeletedTopic]:
    common, history = parts.common, await parts.history(None)
    records, found = ClusterRecords(common.metadata, common.keyspace), []
    from_us = common.now_us() - (await records.undo()).period_s * 1_000_000
    lives = (next_life(own, 0) for own in by_creation(await history.topic(topic)))
    for life in [one for one in lives if one is not None and shards & shard_ids(one.record)][-DELETED_MAX:]:
        if life.end_us is None or life.end_us < from_us or await records.fate(life.record) is not Fate.UNDO:
            continue
        created = [one.created_us for one in await history.subscriptions(topic, life.end_us - 1)]
        at_us = time_before(life.end_us, [life.at_us + 1, *created])
        found.append(await _described(parts, await history.life(topic, at_us), at_us))
    return found


async def _described(parts: UndoParts, life: Life, at_us: int) -> pb.DeletedTopic:
    shards = await Survey(parts, at_us).shards(await parts.history(at_us), life, ())
    ends = {one.shard_id: one.end_offset for one in shards}
    origins = {one.shard_id: max((ends.get(up, 0) for up in one.parents), default=0) for one in life.record.shards}
    starts = {one.shard_id: max(origins[one.shard_id], one.start_offset) for one in shards}
    return pb.DeletedTopic(at_us=at_us, starts=starts, ends=ends)
