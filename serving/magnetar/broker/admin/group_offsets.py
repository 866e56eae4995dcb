"""Resets the offsets of a Kafka consumer group in one topic, as `kafka-consumer-groups --reset-offsets` does.

1. A dry run reads the offsets from the group's coordinator, and the range of each partition from its owner. It returns
   a plan with the old and the new offset of each partition. A target outside a partition becomes its nearest end.
2. Applying the plan commits exactly its offsets, in one write. It is refused if the group has members or has committed
   since, or if a new offset is no longer stored, from which a consumer might jump to the end.
"""

from collections.abc import Sequence
from functools import partial

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker_api.groups import GroupHooks, shard_of_group
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.access_records import AclOperation
from magnetar.metadata.model.records import Anchor
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2
from magnetar.v1 import group_offsets_pb2 as pb
from magnetar.wire.names import is_name


class GroupOffsetAdmin:
    """Handles resets. `own` has the groups that this broker coordinates."""

    def __init__(self, topics: TopicCatalog, owners: ShardOwners, own: GroupHooks) -> None:
        self._topics = topics
        self._owners = owners
        self._own = own

    @rpc("ResetGroupOffsets", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def reset(self, request: pb.ResetGroupOffsetsRequest, context: Context) -> pb.ResetGroupOffsetsResponse:
        topic, group = topic_name(request.topic), request.subscription
        if not group:
            raise invalid_argument("the id of the group is empty: name a consumer group of Kafka clients")
        context.check(Rule.CONSUME, Resource(topic, group, operation=AclOperation.READ))
        _check_target(request)
        shard_ids = partition_shards(await self._topics.get(topic))
        committed = (await self._ask_coordinator(topic, group)).offsets
        if not committed:
            raise await self._no_group(topic, group)
        partitions = sorted({*request.partitions, *(one.partition for one in request.plan)} or range(len(shard_ids)))
        if partitions[-1] >= len(shard_ids):
            raise invalid_argument(
                f"the topic has no partition {partitions[-1]}: use 0 to {len(shard_ids) - 1} (topic=`{topic}`)"
            )
        found = await bounded_map(lambda partition: self._ask_owner(topic, shard_ids[partition], request), partitions)
        stored = dict(zip(partitions, found, strict=True))
        if not request.plan:
            planned = [_planned(request, one, committed.get(one), stored[one]) for one in partitions]
            return pb.ResetGroupOffsetsResponse(changes=planned)
        changes = [_checked(one, stored[one.partition]) for one in request.plan]
        if not request.dry_run:
            await self._ask_coordinator(topic, group, changes)
        return pb.ResetGroupOffsetsResponse(changes=changes)

    async def _no_group(self, topic: str, name: str) -> RpcError:
        if is_name(name) and await self._topics.subscriptions.get(topic, name) is not None:
            return operation_refused(
                "this is a subscription, not a consumer group of Kafka clients: move it with `magnetar subscriptions "
                f"seek` (topic=`{topic}` subscription=`{name}`)"
            )
        return RpcError(
            common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND,
            f"the group has no offsets in this topic: choose one that `magnetar subscriptions list {topic}` shows, or "
            f"set its first offsets with a Kafka tool such as kafka-consumer-groups (topic=`{topic}` "
            f"group=`{name[:255]}`)",
        )

    async def _ask_coordinator(
        self, topic: str, group: str, changes: Sequence[pb.OffsetChange] = ()
    ) -> pb.CommitGroupOffsetsResponse:
        groups = await self._topics.find(KAFKA_GROUPS)
        if groups is None:
            return pb.CommitGroupOffsetsResponse()  # No Kafka client has used the cluster.
        request = pb.CommitGroupOffsetsRequest(topic=KAFKA_GROUPS, group=group, consumed_topic=topic, changes=changes)
        shard_id, response = shard_of_group(groups.record, group), pb.CommitGroupOffsetsResponse
        return await self._owners.ask_owner(
            shard_id, "CommitGroupOffsets", request, lambda _: self._own.commit(request), response
        )

    @rpc("CommitGroupOffsets", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def commit(self, request: pb.CommitGroupOffsetsRequest, _context: Context) -> pb.CommitGroupOffsetsResponse:
        return await self._own.commit(request)

    async def _ask_owner(
        self, topic: str, shard_id: int, reset: pb.ResetGroupOffsetsRequest
    ) -> pb.FindPartitionOffsetsResponse:
        request = pb.FindPartitionOffsetsRequest(topic=topic)
        if reset.position.HasField("time_us"):
            request.timestamp_ms = max(0, reset.position.time_us // 1000)
        here, response = partial(self._find_here, request), pb.FindPartitionOffsetsResponse
        return await self._owners.ask_owner(shard_id, "FindPartitionOffsets", request, here, response)

    @rpc("FindPartitionOffsets", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def find(self, request: pb.FindPartitionOffsetsRequest, _context: Context) -> pb.FindPartitionOffsetsResponse:
        return await self._find_here(request, await self._owners.find_here(topic_name(request.topic), request.shard_id))

    async def _find_here(
        self, request: pb.FindPartitionOffsetsRequest, shard: ServedShard
    ) -> pb.FindPartitionOffsetsResponse:
        found = await self._own.offset_at(shard, request.timestamp_ms) if request.HasField("timestamp_ms") else None
        end = await shard.position(Anchor.LATEST)
        return pb.FindPartitionOffsetsResponse(start_offset=shard.log.kept_from, end_offset=end, at_timestamp=found)


def _check_target(request: pb.ResetGroupOffsetsRequest) -> None:
    """Raises RpcError(INVALID_ARGUMENT) unless the request has either a plan, or a target for a dry run."""
    if request.plan:
        is_valid = not request.HasField("target") and not request.partitions
    else:
        has_position = request.position.WhichOneof("position") not in (None, "shards")
        is_valid = request.dry_run and (has_position or request.HasField("shift"))
    if not is_valid:
        raise invalid_argument("a reset needs either a plan, or a dry run with a position or a shift")
    if len({one.partition for one in request.plan}) < len(request.plan):
        raise invalid_argument("a plan can have each partition only once")


def _planned(
    request: pb.ResetGroupOffsetsRequest, partition: int, before: int | None, stored: pb.FindPartitionOffsetsResponse
) -> pb.OffsetChange:
    """Applies the request's target to one partition. Raises RpcError."""
    start, end = stored.start_offset, stored.end_offset
    match request.position.WhichOneof("position"):
        case "earliest":
            wanted = start if request.position.earliest else end
        case "offset":
            wanted = request.position.offset
        case "time_us":
            wanted = stored.at_timestamp if stored.HasField("at_timestamp") else end
        case _ if before is None:
            raise operation_refused(
                f"the group has no offset to shift in partition {partition}: select the other partitions, or another "
                "target"
            )
        case _:
            wanted = before + request.shift
    after = max(start, min(wanted, end))
    return pb.OffsetChange(partition=partition, before=before, after=after, start_offset=start, end_offset=end)


def _checked(planned: pb.OffsetChange, stored: pb.FindPartitionOffsetsResponse) -> pb.OffsetChange:
    """Returns the change with the partition's current range. Raises RpcError if the new offset is outside it."""
    start, end = stored.start_offset, stored.end_offset
    if not start <= planned.after <= end:
        raise operation_refused(
            f"partition {planned.partition} does not have offset {planned.after} any more: preview the reset again "
            f"(start_offset=`{start}` end_offset=`{end}`)"
        )
    change = pb.OffsetChange(start_offset=start, end_offset=end, partition=planned.partition, after=planned.after)
    if planned.HasField("before"):
        change.before = planned.before
    return change
