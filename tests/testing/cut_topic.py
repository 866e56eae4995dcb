"""Writes the metadata records of a topic as a split or merge would leave them."""

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from magnetar.managed_log.cursors.codec import encode_part
from magnetar.managed_log.cursors.cursor import SnapshotPart
from magnetar.metadata.cluster.shards import ShardMetadata, shard_creation_operations
from magnetar.metadata.model.codec import encode_shard, encode_topic
from magnetar.metadata.model.records import LayoutShard, ShardRecord, ShardState
from magnetar.metadata.store import Operation, Put
from magnetar.shard.producers.inherited import ParentProducers, child_producers
from magnetar.shard.producers.snapshot import encode_states
from testing.broker_world import KEYSPACE, TOPIC, Cluster

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

FIRST_CHILD_ID = 1_000_000


async def cut(
    cluster: Cluster, broker: Broker, parents: Sequence[int], ranges: Sequence[tuple[int, int]], topic: str = TOPIC
) -> list[int]:
    """Closes the parents, which this broker serves, seals them, and returns the new children with these slots.

    The children have the parents' producers, no cursors and no owner.
    """
    served = [await broker.shard(topic, parent) for parent in parents]
    producers = [ParentProducers(s.first_slot, s.last_slot, list(s.producers.states())) for s in served]
    floor_time_us = max([await s.log._find_last_time() for s in served])
    for shard in served:
        await shard.close()
        broker.served.remove(shard)
    old = await broker.topics.get(topic)
    born, first_id = old.layout_epoch + 1, FIRST_CHILD_ID + old.layout_epoch * 100
    records = [(await ShardMetadata.load(cluster.store, KEYSPACE, parent)).record for parent in parents]
    operations: list[Operation] = []
    for record in records:
        operations.append(Put(KEYSPACE.shard(record.shard_id), encode_shard(replace(record, state=ShardState.SEALED))))
    start = max(record.segments[-1].end_offset if record.segments else record.start_offset for record in records)
    layout = [replace(s, state=ShardState.SEALED) if s.shard_id in parents else s for s in old.shards]
    for child_id, (first, last) in enumerate(ranges, first_id):
        chunks = encode_states(child_producers(producers, first, last))
        child = ShardRecord(child_id, topic, ShardState.OPEN, 0, None, first, last, tuple(parents), start)
        state = encode_part(SnapshotPart(1, 0, 1, (), tuple(chunks), start))
        child = replace(child, floor_time_us=floor_time_us, inline_cursors=state)
        operations += shard_creation_operations(KEYSPACE, child)[1]
        layout.append(LayoutShard(child_id, first, last, ShardState.OPEN, tuple(parents), born))
    record = replace(old, layout_epoch=born, shards=tuple(layout))
    await cluster.store.txn([], [Put(KEYSPACE.topic(topic), encode_topic(record)), *operations])
    return list(range(first_id, first_id + len(ranges)))
