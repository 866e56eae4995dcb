"""Administration of topics: create, list, describe and delete them, and add partitions."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from magnetar.broker.admin.unused_topics import UnusedTopics
from magnetar.broker.server.limits import PAGE_MAX, page_size
from magnetar.broker.stats.describe import describe_reshard, describe_shard, records_suffice
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.errors import operation_refused, topic_name
from magnetar.catalog.layout import RESHARDS_KEPT, SHARDS_MAX, even_ranges
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.partitions import Partitions, partition_shards
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import Policy, ShardState, TopicPurpose, TopicRecord
from magnetar.node.authorization import Caller, Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, metadata_pb2
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION, schedule_of
from magnetar.wire.slots import SLOTS

T = TypeVar("T")
Creation = Callable[[str, int], Awaitable[T]]
Shards = dict[int, pb.ShardDescription | None]
"""Descriptions by shard id. A shard that has been deleted meanwhile has None."""

SHARDS_AT_ONCE = 64
"""How many shards are described concurrently. Each takes about five round trips, which are slow on busy brokers."""

READS_MAX = 3
"""Maximum number of attempts to describe a topic that is split or merged during each attempt."""


class TopicAdmin:
    """Handles admin requests for topics.

    Args:
        delete_topic: Deletes a topic, and returns when nothing is left of it.
        seen_namespace: Returns the `tenant/namespace` or `tenant` that contains all topics that a caller may see, or ""
            if there is none.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        partitions: PartitionRecords,
        records: ClusterRecords,
        owners: ShardOwners,
        delete_topic: Callable[[str], Awaitable[None]],
        unused: UnusedTopics,
        seen_namespace: Callable[[Caller], str],
    ) -> None:
        self._topics = topics
        self._partitions = partitions
        self._records = records
        self._owners = owners
        self._delete_topic = delete_topic
        self._unused = unused
        self._seen_namespace = seen_namespace

    @rpc("CreateTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def create(self, request: pb.CreateTopicRequest, context: Context) -> pb.CreateTopicResponse:
        topic = topic_name(request.topic)
        if request.partitions:
            return await self._create_with_partitions(topic, request, context.caller)
        if request.dry_run:
            check = partial(self._topics.check_creatable, caller=context.caller)
            await self._or_unused(check, self._unused.check, topic, request.shards)
            return pb.CreateTopicResponse(topic=_planned(topic, request.shards))
        create = partial(self._topics.create, caller=context.caller)
        record = await self._or_unused(create, self._unused.divide, topic, request.shards)
        record = replace(record, shards=tuple(one for one in record.shards if one.state is ShardState.OPEN))
        return pb.CreateTopicResponse(topic=await self._description(record))

    async def _create_with_partitions(
        self, topic: str, request: pb.CreateTopicRequest, caller: Caller
    ) -> pb.CreateTopicResponse:
        if request.shards:
            raise invalid_argument("a topic has one shard per partition: set either shards or partitions")
        if request.dry_run:
            await self._partitions.check_creatable(topic, request.partitions, caller)
            planned = _planned(topic, request.partitions)
            planned.partitions.extend([0] * request.partitions)
            return pb.CreateTopicResponse(topic=planned)
        record = await self._partitions.create(topic, request.partitions, Partitions(), caller)
        return pb.CreateTopicResponse(topic=await self._description(record))

    @rpc("AddPartitions", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def add_partitions(self, request: pb.AddPartitionsRequest, _context: Context) -> pb.AddPartitionsResponse:
        """Raises the number of partitions. A request for the current number succeeds, so that it can be retried."""
        record = (await self._topics.read(topic_name(request.topic))).record
        if not record.partitions:
            raise operation_refused(
                f"the topic has no partitions: split its shards with `magnetar topics split` (topic=`{record.topic}`)"
            )
        if request.total < record.partitions:
            raise operation_refused(
                f"the topic has {record.partitions} partitions, and their number cannot be reduced: copy it to a new "
                f"topic (topic=`{record.topic}`)"
            )
        if request.dry_run:
            await self._partitions.check_addable(record, request.total)
        else:
            await self._partitions.add(record, request.total)
        return pb.AddPartitionsResponse(before=record.partitions)

    @rpc("ShareTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def share(self, request: pb.ShareTopicRequest, _context: Context) -> pb.ShareTopicResponse:
        change = await self._topics.exclusivity.share(topic_name(request.topic), request.newest_known)
        return pb.ShareTopicResponse(epoch=change.epoch, outdated=change.is_outdated)

    async def _or_unused(self, create: Creation[T], create_unused: Creation[T], topic: str, shards: int) -> T:
        """Calls `create`, and falls back to `create_unused` if the topic already exists."""
        try:
            return await create(topic, shards)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_ALREADY_EXISTS:
                raise
        return await create_unused(topic, shards)

    @rpc("ListTopics", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def list_topics(self, request: pb.ListTopicsRequest, context: Context) -> pb.ListTopicsResponse:
        prefix, size = request.prefix or self._seen_namespace(context.caller), page_size(request.limit)
        names: list[str] = []
        after, more, read = request.after, True, size
        while more and not names:  # Keep reading, because clients treat an empty page as the last.
            page, more = await self._topics.page(prefix, after, read)
            names = [name for name in page if context.allows(Rule.DESCRIBE, Resource(name))]
            after = page[-1] if page else after
            # Read full pages from now on. Otherwise each topic that the caller may not see could cost a separate read.
            read = PAGE_MAX
        return pb.ListTopicsResponse(
            topics=names[:size],
            more=more or len(names) > size,
            namespaces_with_policy=await self._namespaces(prefix, context) if request.with_namespaces else (),
        )

    async def _namespaces(self, prefix: str, context: Context) -> list[str]:
        """Returns the namespaces under the prefix that have a policy, and all of whose topics the caller may see."""
        start = prefix and prefix.removesuffix("/") + "/"
        return [
            namespace
            for namespace, policy in (await self._topics.policies.all()).items()
            if namespace and policy != Policy() and f"{namespace}/".startswith(start)
            if context.allows(Rule.DESCRIBE, Resource(f"{namespace}/*"))
        ]

    @rpc("DescribeTopic", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def describe(self, request: pb.DescribeTopicRequest, _context: Context) -> pb.DescribeTopicResponse:
        topic = topic_name(request.topic)
        epoch = 0
        # Only the unsealed shards are described in each attempt, because describing hundreds of sealed shards can take
        # longer than the time between two splits.
        for _ in range(READS_MAX):
            record = await self._topics.layout_since(topic, epoch)
            ids = [shard.shard_id for shard in record.shards if shard.state is not ShardState.SEALED]
            unsealed = await self._shards(topic, ids, request.open_only)
            if not _was_resharded(record, unsealed):
                break
            # Ask for a newer layout, because the cached record may predate the split or merge.
            epoch = record.layout_epoch + 1
        else:
            # If the record is still current, no reshard caused the mismatch, and a retry would not help.
            if not await self._topics.is_current(record):
                raise unavailable(f"the topic's shards are being split or merged: try again (topic=`{topic}`)")
        return pb.DescribeTopicResponse(topic=await self._description(record, unsealed, open_only=request.open_only))

    @rpc("DeleteTopic", needs=Rule.ADMIN, changes=Changes.AUDITED)
    async def delete(self, request: pb.DeleteTopicRequest, _context: Context) -> pb.DeleteTopicResponse:
        """Counts the topic's contents and deletes it.

        If the topic is being deleted or restored, the counts come from its metadata records.
        """
        topic = topic_name(request.topic)
        if (stored := await self._topics.find(topic)) is not None and stored.record.is_hidden:
            found = await bounded_map(self._from_records, [shard.shard_id for shard in stored.record.shards])
            shards = [shard for shard in found if shard is not None]
        else:
            if stored is not None:
                await self._topics.check_deletable(stored.record)
            shards = list((await self._description(await self._topics.get(topic))).shards)
        scheduled = await self._scheduled_messages(topic)
        if not request.dry_run:
            await self._delete_topic(topic)
        segments = [segment for shard in shards for segment in shard.segments]
        return pb.DeleteTopicResponse(
            shards=len(shards),
            messages=sum(shard.end_offset - shard.start_offset for shard in shards),
            bytes=sum(segment.bytes for segment in segments) + sum(shard.evicted_bytes for shard in shards),
            scheduled_messages=scheduled,
            evicted_bytes=sum(shard.evicted_bytes for shard in shards),
        )

    async def _scheduled_messages(self, topic: str) -> int:
        """Counts the messages that wait in the topic's schedule, in the shards whose owners respond."""
        stored = await self._topics.find(name := schedule_of(topic))
        if stored is None or stored.record.is_hidden or stored.record.purpose is not TopicPurpose.SCHEDULE:
            return 0
        requests = [
            pb.DescribeShardRequest(topic=name, shard_id=shard.shard_id, subscriptions=[SCHEDULE_SUBSCRIPTION])
            for shard in stored.record.shards
            if not await self._owners.blocked(shard.shard_id)
        ]
        try:
            found = await bounded_map(self._owners.describe, requests)
        except RpcError:
            return 0  # The schedule was deleted meanwhile, which must not stop the deletion of its topic.
        return sum(cursor.backlog_messages for one in found if one for cursor in one.subscriptions[0].shards)

    async def _description(
        self, record: TopicRecord, known: Shards | None = None, *, open_only: bool = False
    ) -> pb.TopicDescription:
        """Describes the topic. `known` holds the shards that are already described."""
        by_id = dict(known or {})
        ids = [shard.shard_id for shard in record.shards if shard.shard_id not in by_id]
        by_id |= await self._shards(record.topic, ids, open_only)
        shards = [by_id[shard.shard_id] for shard in record.shards]
        subscriptions = await self._topics.subscriptions.all(record.topic)
        return pb.TopicDescription(
            topic=record.topic,
            epoch=record.layout_epoch,
            shards=[shard for shard in shards if shard is not None],
            subscriptions=[subscription.name for subscription in subscriptions],
            cuts=map(describe_reshard, record.cuts[-RESHARDS_KEPT:]),
            partitions=partition_shards(record) if record.partitions else (),
            exclusive=record.exclusivity.is_exclusive,
        )

    async def _shards(self, topic: str, ids: Sequence[int], open_only: bool) -> Shards:
        found = await bounded_map(lambda shard_id: self._shard(topic, shard_id, open_only), ids, at_once=SHARDS_AT_ONCE)
        return dict(zip(ids, found, strict=True))

    async def _shard(self, topic: str, shard_id: int, open_only: bool) -> pb.ShardDescription | None:
        metadata = await self._records.shard(shard_id)
        if metadata is None:
            return None
        if reason := self._owners.why_blocked(metadata):
            described = await describe_shard(metadata, None)
            described.stalled_because, described.end_unknown = reason, True
            return described
        if not records_suffice(metadata):
            known = await self._owners.describe(
                pb.DescribeShardRequest(topic=topic, shard_id=shard_id, segments=True, open_only=open_only)
            )
            if known is not None:
                return known.shard if known.HasField("shard") else None  # It may have been retired meanwhile.
        described = await describe_shard(metadata, None)
        described.end_unknown = not records_suffice(metadata)
        return described

    async def _from_records(self, shard_id: int) -> pb.ShardDescription | None:
        metadata = await self._records.shard(shard_id)
        return None if metadata is None else await describe_shard(metadata, None)


def _was_resharded(record: TopicRecord, shards: Shards) -> bool:
    """Returns whether the topic was resharded between reading its record and describing its shards.

    The description then lacks the new shards.
    """
    open_before = {shard.shard_id for shard in record.shards if shard.state is ShardState.OPEN}
    # Check which shards are still unsealed rather than which are sealed, because a newly sealed shard may already have
    # been deleted.
    unsealed = {one.shard_id for one in shards.values() if one and one.state != metadata_pb2.SHARD_STATE_SEALED}
    return not open_before <= unsealed


def _planned(topic: str, shards: int) -> pb.TopicDescription:
    """Returns the description of a new topic for a dry run, in which the shards have no ids yet."""
    described = [
        pb.ShardDescription(first_slot=first, last_slot=last, state=metadata_pb2.SHARD_STATE_OPEN)
        for first, last in even_ranges(min(shards, SHARDS_MAX))
    ]
    added = pb.ShardDescription(last_slot=SLOTS - 1, state=metadata_pb2.SHARD_STATE_OPEN, added=True)
    described += [added] * (shards - len(described))
    return pb.TopicDescription(topic=topic, epoch=1, shards=described)
