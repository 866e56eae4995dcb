"""Admin handler that locates a message: its topic, and its state in each subscription that the caller may use.

1. The shard's record names the topic. A caller without permission to read the topic gets the same response as for a
   shard that does not exist.
2. The shard's owner provides the states.
"""

from magnetar.broker.admin.messages import STATES, find_unacknowledged
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import topic_name
from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import OffsetTrimmed
from magnetar.managed_log.segments.gaps import gaps_in
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.shard.shard import ServedShard
from magnetar.shard.subscriptions.unacknowledged import DeliveryState
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2


class LocatingAdmin:
    def __init__(self, topics: TopicCatalog, records: ClusterRecords, owners: ShardOwners) -> None:
        self._topics = topics
        self._records = records
        self._owners = owners

    @rpc("LocateMessage", needs=Rule.CONSUME, changes=Changes.NOTHING)
    async def locate(self, request: pb.LocateMessageRequest, context: Context) -> pb.LocateMessageResponse:
        if request.passed_on:
            shard = await self._owners.find_here(topic_name(request.topic), request.shard_id)
            return await _located(shard, request)
        found = await self._records.shard(request.shard_id)
        topic = "" if found is None else found.record.topic
        if not topic or is_internal(topic):
            raise _no_such_shard(request.shard_id)
        names = [record.name for record in await self._topics.subscriptions.all(topic)]
        names = [name for name in names if context.allows(Rule.CONSUME, Resource(topic, name))]
        if not names and not context.allows(Rule.CONSUME, Resource(topic)):
            raise _no_such_shard(request.shard_id)
        asked = pb.LocateMessageRequest(topic=topic, offset=request.offset, subscriptions=names)
        return await self._owners.ask_owner(
            request.shard_id,
            "LocateMessage",
            asked,
            lambda shard: _located(shard, asked),
            pb.LocateMessageResponse,
        )


def _no_such_shard(shard_id: int) -> RpcError:
    return RpcError(
        common_pb2.ERROR_REASON_TOPIC_NOT_FOUND,
        "no topic has a shard with this id: check the id; a shard that was split or merged is deleted together with "
        f"its last message (shard=`{shard_id}`)",
    )


# --- responding as the owner of the shard ---


async def _is_stored(shard: ServedShard, offset: int) -> bool:
    log = shard.log
    if not log.start_offset <= offset < log.record.compaction.rewritten_to:
        return offset >= log.start_offset
    try:
        entries = await log.read(offset, max_bytes=1)
    except OffsetTrimmed:
        return False
    return not any(start <= offset < end for start, end in gaps_in(entries))


async def _located(shard: ServedShard, request: pb.LocateMessageRequest) -> pb.LocateMessageResponse:
    offset, end = request.offset, shard.log.end_offset
    if offset >= end:
        # Confirm the ownership first. If another broker has taken over the shard, this broker lacks the newest
        # messages.
        await shard.check_end()
        raise invalid_argument(f"the shard has no such message yet (offset=`{offset}` end_offset=`{end}`)")
    response = pb.LocateMessageResponse(topic=request.topic, stored=await _is_stored(shard, offset))
    for name in request.subscriptions:
        place = response.places.add(subscription=name)
        cursor = shard.log.cursors.get(name)
        found = await find_unacknowledged(shard, name, offset, None, 1)
        if cursor is None or not found or found[0].offset != offset:
            continue
        place.state, place.consumer, place.before = STATES[found[0].state], found[0].consumer, cursor.backlog(offset)
        if found[0].state is DeliveryState.DELAYED:
            place.due_us = cursor.returned.due_us(offset)
    return response
