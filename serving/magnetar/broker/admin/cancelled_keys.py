"""Marks the idempotency keys of scheduled messages that are about to be cancelled (see `broker_api/idempotency.py`)."""

from functools import partial

from pyroaring import BitMap64

from magnetar.broker.stats.inherited_keys import respond
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.companion_topics import SCHEDULE_SUBSCRIPTION
from magnetar.catalog.topics import TopicCatalog
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb


def waiting_among(shard: ServedShard, request: pb.SkipMessagesRequest) -> BitMap64:
    """Returns the messages that a request with ranges would cancel now."""
    offsets = BitMap64()
    if (cursor := shard.log.cursors.get(SCHEDULE_SUBSCRIPTION)) is None:
        return offsets
    for one in request.ranges:
        if (first := max(one.first_offset, cursor.floor)) < (end := min(one.end_offset, shard.log.end_offset)):
            offsets.add_range(first, end)
    return offsets - cursor.acked - BitMap64(cursor.outgoing.offsets)


async def mark_in_descendants(topics: TopicCatalog, owners: ShardOwners, shard: ServedShard, offsets: BitMap64) -> None:
    """Marks the keys wherever they were inherited, parents before their children. Raises RpcError or MetadataError."""
    layout = await topics.read_current(shard.topic)
    born_epoch = next((one.born_epoch for one in layout.shards if one.shard_id == shard.shard_id), 0)
    for one in sorted(layout.shards, key=lambda one: one.born_epoch):
        if one.born_epoch > born_epoch and one.first_slot <= shard.last_slot and shard.first_slot <= one.last_slot:
            request = pb.InheritKeysRequest(
                topic=shard.topic, cancelled_in=shard.shard_id, cancelled=offsets.serialize()
            )
            await owners.ask_owner(
                one.shard_id, "InheritKeys", request, partial(respond, request), pb.InheritKeysResponse
            )
