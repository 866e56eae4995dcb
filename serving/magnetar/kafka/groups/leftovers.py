"""Handles the hidden subscriptions that Kafka groups leave behind when a topic is no longer replicated.

1. At the former standby, such a subscription has the only copy of the group's position. A group without offsets in the
   topic therefore adopts it before its first fetch or commit of offsets.
2. Once the group has offsets in the topic, the periodic expiry check deletes the subscription. It would otherwise bring
   back an old position when those offsets expire, days later.
"""

from collections.abc import Iterable

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import subscription_of
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.mirror import find_topic
from magnetar.kafka.groups.reused_offsets import stamped
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.wire.names import is_name


def may_have_leftovers(broker: BrokerApi) -> bool:
    """Returns whether the namespace of Kafka clients has ever been replicated."""
    return broker.settings.kafka_namespace in broker.topics.geo.namespaces


async def adopt_leftovers(broker: BrokerApi, groups: GroupShard, group: str, names: Iterable[str]) -> None:
    """Applies rule 1 to these topics, which are named without the namespace. Raises RpcError or MetadataError."""
    async for name in in_slices(list(dict.fromkeys(filter(is_name, names)))):
        topic = await find_topic(broker, f"{broker.settings.kafka_namespace}/{name}")
        if topic is not None and is_local(broker, topic) and not _has_offsets(groups, group, topic):
            await _adopt(broker, groups, group, topic)


async def _adopt(broker: BrokerApi, groups: GroupShard, group: str, topic: TopicRecord) -> None:
    record = await broker.topics.subscriptions.current(topic.topic, subscription_of(group))
    if record is None:
        return
    shard_ids = partition_shards(topic)
    positions = await bounded_map(lambda shard_id: broker.groups.move_cursor(record, shard_id, 0), shard_ids)
    # Nothing may yield from here to the write, which would overwrite a commit that arrived in between.
    if _has_offsets(groups, group, topic):
        return
    if not groups.unsettled().isdisjoint((group, shard_id) for shard_id in shard_ids):
        raise unavailable("the group's offsets are being changed: try again")
    offsets = {
        shard_id: stamped(topic, shard_id, GroupOffset(topic.topic, partition, position.offset))
        for partition, (shard_id, position) in enumerate(zip(shard_ids, positions, strict=True))
    }
    await groups.adopt(group, offsets, removes_members=False)


async def delete_leftovers(broker: BrokerApi, groups: GroupShard, names: Iterable[str]) -> None:
    """Applies rule 2 to the topics with these full names. Raises RpcError or MetadataError."""
    if not may_have_leftovers(broker):
        return
    by_subscription = {subscription_of(group): group async for group in in_slices(list(groups.groups))}
    for name in names:
        topic = await find_topic(broker, name)
        if topic is None or not is_local(broker, topic):
            continue
        for record in await broker.topics.subscriptions.all(name, hidden=True):
            group = by_subscription.get(record.name)
            if group is None or record.geo is not None or not _has_offsets(groups, group, topic):
                continue
            if is_local(broker, await broker.topics.get(name)):  # Replication may have been enabled meanwhile.
                await broker.topics.subscriptions.delete(name, record.name)


def is_local(broker: BrokerApi, topic: TopicRecord) -> bool:
    """Returns whether the topic is not replicated now."""
    return broker.topics.geo.of_topic(topic.topic) is None or not topic.geo.is_linked


def _has_offsets(groups: GroupShard, group: str, topic: TopicRecord) -> bool:
    known = groups.groups.get(group)
    return known is not None and not known.offsets.keys().isdisjoint(partition_shards(topic))
