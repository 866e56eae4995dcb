"""Admin handlers that compact a topic on request."""

from functools import partial

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.compaction import CLEANUP, is_only_requested, with_kafka_settings
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.layout import shard_of
from magnetar.catalog.policy import InvalidPolicy, needs_active_segment
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.shard import ServedShard
from magnetar.v1 import compaction_pb2 as pb
from magnetar.wire.entry import OFFSET_MAX

ACTIVE_SEGMENT_KEPT = (
    "the active segment was left alone, because Quix Streams needs it after a crash: "
    "to compact it too, stop the job cleanly and pass --force"
)


class CompactionAdmin:
    def __init__(self, topics: TopicCatalog, owners: ShardOwners) -> None:
        self._topics = topics
        self._owners = owners

    @rpc("CompactTopic", needs=Rule.ADMIN, changes=lambda request: request.requested or not request.end_offsets)
    async def compact_topic(self, request: pb.CompactTopicRequest, _context: Context) -> pb.CompactTopicResponse:
        topic = (await self._topics.read(topic_name(request.topic))).record
        if request.requested and is_only_requested(topic):
            topic = await self._confirm(topic, dry_run=request.dry_run)
        if not topic.policy.keeping.compacts:
            remedy = f"run `magnetar topics policy {topic.topic} --cleanup compact` first"
            if is_only_requested(topic):
                remedy = "pass --requested to apply the settings that a Kafka client gave to an earlier release"
            raise operation_refused(f"the topic is not compacted: {remedy} (topic=`{topic.topic}`)")
        ends = request.end_offsets or dict.fromkeys((shard.shard_id for shard in topic.shards), OFFSET_MAX)
        keeps_active = needs_active_segment(topic) and not request.force
        for_shard = partial(pb.CompactShardRequest, dry_run=request.dry_run, keeps_active_segment=keeps_active)
        asked = [
            for_shard(topic=topic.topic, shard_id=one, end_offset=ends[one])
            for one in sorted({shard.shard_id for shard in topic.shards} & set(ends))
        ]
        response = pb.CompactTopicResponse(topic=topic.topic)
        for one, found in zip(asked, await bounded_map(self._ask_owner, asked), strict=True):
            if found.end_offset:
                response.end_offsets[one.shard_id] = found.end_offset
                response.dirty_bytes += found.dirty_bytes
                response.problem = response.problem or found.problem
        if keeps_active and not response.end_offsets:
            response.problem = ACTIVE_SEGMENT_KEPT
        return response

    async def _confirm(self, topic: TopicRecord, *, dry_run: bool) -> TopicRecord:
        """Copies the topic's Kafka compaction settings into its policy.

        An earlier release stored these settings without applying them.
        """

        def change(record: TopicRecord) -> TopicRecord:
            return with_kafka_settings(record, {CLEANUP}) if is_only_requested(record) else record

        try:
            return change(topic) if dry_run else (await self._topics.change(topic.topic, change)).record
        except InvalidPolicy as error:
            raise invalid_argument(str(error)) from None

    @rpc("CompactShard", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def compact_shard(self, request: pb.CompactShardRequest, _context: Context) -> pb.CompactShardResponse:
        shard = await self._owners.find_here(topic_name(request.topic), request.shard_id)
        return await _compact(shard, request)

    async def _ask_owner(self, request: pb.CompactShardRequest) -> pb.CompactShardResponse:
        here = partial(_compact, request=request)
        try:
            return await self._owners.ask_owner(
                request.shard_id, "CompactShard", request, here, pb.CompactShardResponse
            )
        except RpcError:
            if shard_of((await self._topics.read(request.topic)).record, request.shard_id) is not None:
                raise
            return pb.CompactShardResponse()  # The shard was retired, so it has no messages.


async def _compact(shard: ServedShard, request: pb.CompactShardRequest) -> pb.CompactShardResponse:
    if request.end_offset > shard.log.end_offset:
        await shard.check_end()
    await shard.follow_policy()
    end, compactor = min(request.end_offset, shard.log.end_offset), shard.log.compactor
    if compactor is None:  # This broker has not learned of the policy yet.
        return pb.CompactShardResponse(end_offset=end, dirty_bytes=shard.log.backlog_bytes(shard.log.start_offset))
    if request.keeps_active_segment:
        try:
            end = min(end, await compactor.find_active_segment())
        except (OffsetTrimmed, ReadFailed) as error:
            return pb.CompactShardResponse(end_offset=end, dirty_bytes=compactor.dirty_bytes, problem=str(error))
    if compactor.has_reached(end):
        return pb.CompactShardResponse()
    if not request.dry_run:
        compactor.request(end)
    return pb.CompactShardResponse(end_offset=end, dirty_bytes=compactor.dirty_bytes, problem=compactor.problem)
