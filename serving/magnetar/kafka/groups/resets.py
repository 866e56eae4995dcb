"""The coordinator's part in a reset of a group's offsets through the admin API (`broker/admin/group_offsets.py`).

It reads offsets as OffsetFetch does, and stores them as OffsetCommit does for a client that is not a member.
"""

from collections.abc import Mapping, Sequence

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.coordinator import Coordinator, loading
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.leftovers import adopt_leftovers, may_have_leftovers
from magnetar.kafka.groups.restored_offsets import restore_offsets
from magnetar.kafka.groups.reused_offsets import resumed, stamped
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.v1 import group_offsets_pb2 as pb


class GroupResets:
    def __init__(self, broker: BrokerApi, coordinator: Coordinator, failover: GroupFailover) -> None:
        self._broker = broker
        self._coordinator = coordinator
        self._failover = failover

    async def commit(self, request: pb.CommitGroupOffsetsRequest) -> pb.CommitGroupOffsetsResponse:
        """Makes the changes durable, if there are any, and returns the earlier offsets. Raises RpcError."""
        group, (namespace, _, name) = request.group, request.consumed_topic.rpartition("/")
        if namespace != self._coordinator.namespace:
            return pb.CommitGroupOffsetsResponse()
        topic, groups = await self._broker.topics.get(request.consumed_topic), await self._coordinator.groups(group)
        async with self._failover.committing(groups, group, [name]) as term:
            before = await self._offsets(groups, group, topic)
            # Nothing may yield from here to the write, which would overwrite a commit that arrived in between.
            if request.changes:
                _check_unchanged(request.changes, before)
                offsets = _by_shard(topic, request.changes, term)
                if await groups.commit(group, "", None, -1, offsets) is not ErrorCode.NONE:
                    raise unavailable("the offsets may not have been stored: try again", retry_after_ms=RETRY_AFTER_MS)
        return pb.CommitGroupOffsetsResponse(offsets=before)

    async def restore(self, request: pb.RestoreGroupOffsetsRequest) -> pb.RestoreGroupOffsetsResponse:
        return await restore_offsets(self._broker.topics, await self._coordinator.opened(request.shard_id), request)

    async def _offsets(self, groups: GroupShard, group: str, topic: TopicRecord) -> dict[int, int]:
        """Returns the offset at which the group would resume in each partition.

        Raises RpcError if the group has members, or if its offsets are changing.
        """
        shard_ids = partition_shards(topic)

        def current() -> dict[int, GroupOffset]:
            offsets = groups.groups[group].offsets if group in groups.groups else {}
            return {one: offsets[one] for one in shard_ids if one in offsets and offsets[one].offset >= 0}

        await groups.check_newest()
        async with loading(groups.shard.shard_id):
            if may_have_leftovers(self._broker):
                await adopt_leftovers(self._broker, groups, group, [topic.topic.rpartition("/")[2]])
            stored = current()
            found = await resumed(self._broker, topic, stored)
        groups.shard.check_served()
        _check_no_members(groups, group)
        if current() != stored or not groups.unsettled().isdisjoint((group, one) for one in shard_ids):
            raise unavailable(
                "the group has a commit or a transaction that has not finished: try again",
                retry_after_ms=RETRY_AFTER_MS,
            )
        return {partition: found[one].offset for partition, one in enumerate(shard_ids) if one in found}


def _check_no_members(groups: GroupShard, group: str) -> None:
    """A member has its position in memory, and its next commit would undo the reset."""
    if group in groups.groups and (members := len(groups.groups[group].core.members)):
        raise operation_refused(
            f"offsets can be reset only while the group is inactive, but it has {members} "
            f"{'member' if members == 1 else 'members'}: stop its consumers first"
        )


def _check_unchanged(changes: Sequence[pb.OffsetChange], offsets: Mapping[int, int]) -> None:
    if all(offsets.get(one.partition) == one.after for one in changes):
        return  # The request is a retry.
    for one in changes:
        if offsets.get(one.partition) != (one.before if one.HasField("before") else None):
            raise operation_refused(
                f"the group's offset in partition {one.partition} has changed since the preview: preview the reset "
                "again"
            )


def _by_shard(topic: TopicRecord, changes: Sequence[pb.OffsetChange], term: int) -> dict[int, GroupOffset]:
    shard_ids = partition_shards(topic)
    if max(one.partition for one in changes) >= len(shard_ids):
        raise unavailable("the coordinator has not seen the new partitions: try again", retry_after_ms=RETRY_AFTER_MS)
    offsets = {
        shard_ids[one.partition]: GroupOffset(topic.topic, one.partition, one.after, term=term) for one in changes
    }
    return {shard_id: stamped(topic, shard_id, offset) for shard_id, offset in offsets.items()}
