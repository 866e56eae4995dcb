"""The hidden subscriptions through which Kafka consumer groups fail over.

A group's offsets mean nothing at the peer, but a replicated subscription does. The group's coordinator therefore keeps
one hidden subscription in each topic that the group consumes, and moves its cursors to the committed offsets
(`kafka/groups/mirror.py`). This module has the calls that reach the owners of those cursors and of the groups.
"""

from functools import partial

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker_api.groups import GroupHooks
from magnetar.catalog.errors import RETRY_AFTER_MS, topic_name
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import SubscriptionRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument, unavailable
from magnetar.placement.peers import GEO_ADMIN_SERVICE
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import geo_groups_pb2 as pb
from magnetar.wire.names import GROUP_PREFIX


class GroupCursors:
    """Moves the cursors of groups' hidden subscriptions, and stops commits for a switch.

    Args:
        namespace: The namespace that Kafka clients use.
    """

    def __init__(self, topics: TopicCatalog, owners: ShardOwners, namespace: str, hooks: GroupHooks) -> None:
        self._topics = topics
        self._owners = owners
        self._namespace = namespace
        self.hooks = hooks

    async def move(self, record: SubscriptionRecord, shard_id: int, offset: int) -> pb.MoveGroupCursorResponse:
        """Durably acknowledges the messages below `offset`, and returns the cursor's position. Raises RpcError."""
        request = pb.MoveGroupCursorRequest(
            topic=record.topic, subscription=record.name, subscription_id=record.subscription_id, offset=offset
        )
        here = partial(_move, request)
        return await self._owners.ask_owner(
            shard_id, "MoveGroupCursor", request, here, pb.MoveGroupCursorResponse, GEO_ADMIN_SERVICE
        )

    async def drain(self, namespace: str) -> None:
        """Returns when all coordinators refuse commits, and the hidden subscriptions have all earlier commits.

        The namespace's record must already say that a switch is in progress. Raises RpcError or MetadataError.
        """
        await bounded_map(self._drain_shard, await self.shard_ids(namespace))

    async def shard_ids(self, namespace: str) -> list[int]:
        """Returns the shards that store the namespace's groups. Raises RpcError or MetadataError."""
        stored = await self._topics.find(KAFKA_GROUPS) if namespace == self._namespace else None
        return [] if stored is None else [shard.shard_id for shard in stored.record.shards]

    async def _drain_shard(self, shard_id: int) -> None:
        request = pb.DrainGroupsRequest(topic=KAFKA_GROUPS)
        await self._owners.ask_owner(
            shard_id, "DrainGroups", request, self._drain, pb.DrainGroupsResponse, GEO_ADMIN_SERVICE
        )

    async def _drain(self, shard: ServedShard) -> pb.DrainGroupsResponse:
        await self.hooks.drain(shard.shard_id)
        return pb.DrainGroupsResponse()

    @rpc("MoveGroupCursor", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def _move_for_broker(
        self, request: pb.MoveGroupCursorRequest, _context: Context
    ) -> pb.MoveGroupCursorResponse:
        if not request.subscription.startswith(GROUP_PREFIX):
            raise invalid_argument("the subscription does not belong to a Kafka group")
        shard = await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return await _move(request, shard)

    @rpc("DrainGroups", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def _drain_for_broker(self, request: pb.DrainGroupsRequest, _context: Context) -> pb.DrainGroupsResponse:
        return await self._drain(await self._owners.find_here(KAFKA_GROUPS, request.shard_id))


async def _move(request: pb.MoveGroupCursorRequest, shard: ServedShard) -> pb.MoveGroupCursorResponse:
    hidden = shard.open_hidden(request.subscription, lambda: None)
    if hidden is None or hidden.record.subscription_id != request.subscription_id:
        if hidden is not None:
            hidden.close()
        await shard.subscription_changed(request.subscription)
        hidden = shard.open_hidden(request.subscription, lambda: None)
    try:
        if hidden is not None and hidden.record.subscription_id == request.subscription_id:
            # A client may commit any offset, but only messages that exist can be acknowledged.
            offset = max(min(request.offset, shard.log.end_offset), shard.log.start_offset)
            is_ahead = hidden.cursor.floor > offset
            await hidden.ack(floor=offset)
            if hidden.is_current:
                return pb.MoveGroupCursorResponse(offset=hidden.cursor.floor, is_ahead=is_ahead)
    finally:
        if hidden is not None:
            hidden.close()
    raise unavailable(
        f"the group's position has been replaced: try again (topic=`{shard.topic}`)", retry_after_ms=RETRY_AFTER_MS
    )
