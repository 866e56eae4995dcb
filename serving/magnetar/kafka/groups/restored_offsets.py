"""The coordinator's part in undoing the deletion of a topic (`broker/undo/groups.py`).

1. Offsets are stored by shard id, and outlive a deleted topic for the undo period (`deleted_shards.py`). Each one is
   stored again for the shard that replaces the deleted one. The offsets of an open transaction are not.
2. An offset is lowered to the end of the restored shard, because new messages get the offsets beyond it.
3. Offsets are written only while the new topic is hidden, so a delayed request cannot overwrite a later commit.
4. A group that has read only a later topic with the name continues where the messages of that topic begin.
5. The members are removed, because they have their positions in memory. They rejoin, and read the restored offsets.
"""

from collections.abc import Mapping

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.catalog.topics import TopicCatalog
from magnetar.kafka.groups.authorization import topics_of
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group_shard import LOADED_AT_ONCE, GroupShard
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.codec import decode_topic
from magnetar.metadata.model.records import RestoredEnd, TopicRecord
from magnetar.metadata.model.restored_ends import before_lost_tails, surviving_offset
from magnetar.node.rpc import unavailable
from magnetar.v1 import group_offsets_pb2 as pb

DESCRIBED_MAX = 100
"""The number of groups in a response that have their offsets."""
NAMED_MAX = 5_000


async def restore_offsets(
    topics: TopicCatalog, groups: GroupShard, request: pb.RestoreGroupOffsetsRequest
) -> pb.RestoreGroupOffsetsResponse:
    """The offsets are durable on return. Raises RpcError or MetadataError."""
    await groups.check_newest()
    former, response = decode_topic(request.former.SerializeToString()), pb.RestoreGroupOffsetsResponse()
    former_ids = {one.former_id for one in request.partitions}
    unsettled = {group for group, shard_id in groups.unsettled() if shard_id in former_ids}
    async for name in in_slices(sorted({*groups.groups, *unsettled}), LOADED_AT_ONCE):
        known = groups.groups.get(name)
        offsets = {} if known is None else _restored(former, request, known.offsets)
        if not request.dry_run and known is not None:
            is_reading = bool(known.core.members) and former.topic.rpartition("/")[2] in topics_of(known.core)
            await _store(topics, groups, request, name, offsets, removes=request.removes_members and is_reading)
        if (offsets or name in unsettled) and len(response.groups) < NAMED_MAX:
            described = response.groups.add(group=name, is_unsettled=name in unsettled)
            described.repeated_messages = 0 if known is None else sum(_later_offsets(request, known.offsets))
            if len(response.groups) <= DESCRIBED_MAX:
                described.offsets.update({one.partition: one.offset for one in offsets.values()})
    groups.shard.check_served()  # A released shard has no groups, so the loop may have missed some.
    return response


def _restored(
    former: TopicRecord, request: pb.RestoreGroupOffsetsRequest, stored: Mapping[int, GroupOffset]
) -> dict[int, GroupOffset]:
    """Returns a group's offsets in the new shards. An earlier request's result stands in for an expired offset."""
    offsets, has_read_later = {}, bool(_later_offsets(request, stored))
    for partition in request.partitions if any(one.topic == former.topic for one in stored.values()) else ():
        one = stored.get(partition.former_id) or stored.get(partition.shard_id)
        if one is not None and one.offset >= 0:
            offset = _surviving(former, partition, one) if partition.former_id in stored else one.offset
            restored = GroupOffset(one.topic, one.partition, min(offset, partition.end_offset), one.metadata)
            offsets[partition.shard_id] = restored._replace(restore_skips=former.restore_skips)
        elif has_read_later:
            restored = GroupOffset(former.topic, partition.partition, partition.end_offset, "")
            offsets[partition.shard_id] = restored._replace(restore_skips=former.restore_skips)
    return offsets


def _later_offsets(request: pb.RestoreGroupOffsetsRequest, stored: Mapping[int, GroupOffset]) -> list[int]:
    return [max(0, stored[shard_id].offset) for shard_id in request.later_shards if shard_id in stored]


def _surviving(former: TopicRecord, partition: pb.RestoredPartition, stored: GroupOffset) -> int:
    """Applies the losses and the restores of the metadata that followed the commit (see `reused_offsets.py`)."""
    ends = tuple(
        RestoredEnd(end.skips, end.offset if end.HasField("offset") else partition.end_offset)
        for end in partition.restored_ends
    )
    offset = before_lost_tails(former.lost_tails, partition.former_id, stored.offset, stored.loss_epoch)
    return surviving_offset(ends, offset, former.restore_skips - stored.restore_skips) or 0


async def _store(
    topics: TopicCatalog,
    groups: GroupShard,
    request: pb.RestoreGroupOffsetsRequest,
    name: str,
    offsets: Mapping[int, GroupOffset],
    *,
    removes: bool,
) -> None:
    known = groups.groups[name]
    before = {shard_id: known.offsets.get(shard_id) for shard_id in offsets}
    if not removes and all(old is not None and old._replace(time_us=0) == offsets[i] for i, old in before.items()):
        return
    is_hidden = await topics.is_restoring(request.former.topic, request.partitions[0].shard_id)
    # Nothing may yield from here to the write. The topic may have appeared since, but then no commit has arrived yet.
    is_unchanged = groups.groups.get(name) is known and all(known.offsets.get(i) == one for i, one in before.items())
    if not is_hidden or not is_unchanged or not groups.unsettled().isdisjoint((name, i) for i in offsets):
        raise unavailable("the topic or the group has changed meanwhile: try again", retry_after_ms=RETRY_AFTER_MS)
    if offsets:
        await groups.adopt(name, offsets, removes_members=removes)
    else:
        groups.leave(name, [(member_id, None) for member_id in known.core.members])
