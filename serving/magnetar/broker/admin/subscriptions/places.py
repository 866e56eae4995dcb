"""Refuses a split or merge that would leave a shard without a place under a queue's concurrency limit."""

from itertools import compress

from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.layout import CannotReshard, ReshardPlan
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.records import ShardState, SubscriptionRecord, TopicRecord
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2


async def check_places(topics: TopicCatalog, owners: ShardOwners, topic: TopicRecord, plan: ReshardPlan) -> None:
    """Raises CannotReshard or MetadataUnavailable."""
    change = "merge" if len(plan.ranges) < len(plan.parents) else "split"
    parents = {parent.shard_id for parent in plan.parents}
    sealed = [one.shard_id for one in topic.shards if one.state is ShardState.SEALED or one.shard_id in parents]
    open_count = len(topic.shards) - len(sealed) + len(plan.ranges)
    # A stale listing is no reason to hold up a split, because `divide` also copes with too few places.
    for record in await topics.subscriptions.all(topic.topic):
        if not 0 < (concurrency := record.controls.concurrency) < open_count + len(sealed):
            continue
        needed = open_count + len(await with_backlog(owners, record, sealed))
        if concurrency < needed:
            wait = ", or wait until it has consumed its backlog" if open_count <= concurrency else ""
            raise CannotReshard(
                f"after the {change}, the concurrency of subscription {record.name} would be divided among {needed} "
                "shards, including sealed ones with a backlog, and each needs one place: run `magnetar subscriptions "
                f"limit {topic.topic} {record.name} --concurrency {needed}`{wait} (concurrency=`{concurrency}`)"
            )


async def with_backlog(owners: ShardOwners, record: SubscriptionRecord, shard_ids: list[int]) -> list[int]:
    """Returns the shards in which the subscription has a backlog, and those whose owners do not respond."""

    async def has_backlog(shard_id: int) -> bool:
        request = admin_pb2.DescribeShardRequest(topic=record.topic, shard_id=shard_id, subscriptions=[record.name])
        found = await owners.describe(request)
        return found is None or any(cursor.backlog_messages for one in found.subscriptions for cursor in one.shards)

    return list(compress(shard_ids, await bounded_map(has_backlog, shard_ids)))
