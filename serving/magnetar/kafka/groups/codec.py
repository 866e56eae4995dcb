"""Encodes consumer groups as the keys and values of a state table (`shard/state_table.py`).

- The key `g | group id` holds a StoredConsumerGroup.
- The key `o | shard id (8 bytes) | group id` holds a StoredGroupOffset.
- The key `m | length of the group id (2 bytes) | group id | member id` holds a StoredIncrementalMember.
- The key `p | transaction tag (24 bytes) | shard id (8 bytes) | group id` holds a StoredGroupOffset that is pending.
- The key `t` holds the total time for which the table has been served by any broker, in microseconds (8 bytes). Unused
  groups expire by this time.

Offsets are keyed by shard. A topic that is deleted and recreated has different shards, so no group has offsets in the
new topic.
"""

from collections.abc import Mapping

from magnetar.kafka.groups.events import GroupOffset, GroupRecord, MemberRecord
from magnetar.kafka.groups.pending_offsets import PendingKey
from magnetar.v1 import kafka_pb2 as pb
from magnetar.wire.tags import TAG_BYTES

SERVED_TIME_KEY = b"t"
_GROUP = b"g"
_OFFSET = b"o"
_MEMBER = b"m"
_PENDING = b"p"
_SHARD_BYTES = 8


def group_key(group: str) -> bytes:
    return _GROUP + group.encode()


def offset_key(group: str, shard_id: int) -> bytes:
    return _OFFSET + shard_id.to_bytes(_SHARD_BYTES, "big") + group.encode()


def member_key(group: str, member_id: str) -> bytes:
    name = group.encode()
    return _MEMBER + len(name).to_bytes(2, "big") + name + member_id.encode()


def is_group_key(key: bytes) -> bool:
    return key[:1] == _GROUP


def is_member_key(key: bytes) -> bool:
    return key[:1] == _MEMBER


def is_offset_key(key: bytes) -> bool:
    return key[:1] == _OFFSET


def pending_key(key: PendingKey) -> bytes:
    return _PENDING + key.tag + key.shard_id.to_bytes(_SHARD_BYTES, "big") + key.group.encode()


def is_pending_key(key: bytes) -> bool:
    return key[:1] == _PENDING


def parse_pending_key(key: bytes) -> PendingKey:
    shard_at, group_at = 1 + TAG_BYTES, 1 + TAG_BYTES + _SHARD_BYTES
    return PendingKey(key[1:shard_at], key[group_at:].decode(), int.from_bytes(key[shard_at:group_at], "big"))


def parse_key(key: bytes) -> tuple[str, int | None]:
    """Returns the group id and the shard id of an offset key. The shard id is None for a group's other keys."""
    if is_group_key(key):
        return key[1:].decode(), None
    if is_member_key(key):
        return key[3 : 3 + int.from_bytes(key[1:3], "big")].decode(), None
    return key[1 + _SHARD_BYTES :].decode(), int.from_bytes(key[1 : 1 + _SHARD_BYTES], "big")


def encode_group(record: GroupRecord, time_us: int) -> bytes:
    return pb.StoredConsumerGroup(
        generation=record.generation,
        protocol_type=record.protocol_type,
        protocol=record.protocol,
        leader=record.leader,
        members=[
            pb.StoredGroupMember(
                member_id=member.member_id,
                instance_id=member.instance_id,
                client_id=member.client_id,
                client_host=member.client_host,
                session_ms=round(member.session_s * 1000),
                rebalance_ms=round(member.rebalance_s * 1000),
                metadata=member.metadata,
                assignment=member.assignment,
            )
            for member in record.members
        ],
        time_us=time_us,
    ).SerializeToString(deterministic=True)


def decode_group(data: bytes) -> tuple[GroupRecord, int]:
    """Returns the decoded group record and its `time_us`."""
    message = pb.StoredConsumerGroup.FromString(data)
    members = tuple(
        MemberRecord(
            member.member_id,
            member.instance_id if member.HasField("instance_id") else None,
            member.client_id,
            member.client_host,
            member.session_ms / 1000,
            member.rebalance_ms / 1000,
            member.metadata,
            member.assignment,
        )
        for member in message.members
    )
    record = GroupRecord(message.generation, message.protocol_type, message.protocol, message.leader, members)
    return record, message.time_us


def with_epochs(group: bytes, leader_epochs: Mapping[int, int]) -> bytes:
    """Adds the members' leader epochs to the value of a group of either protocol. Protobuf merges the two parts."""
    return group + pb.StoredConsumerGroup(leader_epochs=leader_epochs).SerializeToString(deterministic=True)


def decode_epochs(group: bytes) -> dict[int, int]:
    return dict(pb.StoredConsumerGroup.FromString(group).leader_epochs)


def encode_served_time(time_us: int) -> bytes:
    return time_us.to_bytes(8, "big")


def decode_served_time(data: bytes) -> int:
    return int.from_bytes(data, "big")


def encode_offset(offset: GroupOffset) -> bytes:
    return pb.StoredGroupOffset(**offset._asdict()).SerializeToString(deterministic=True)


def decode_offset(data: bytes) -> GroupOffset:
    message = pb.StoredGroupOffset.FromString(data)
    epoch = message.leader_epoch if message.HasField("leader_epoch") else None
    return GroupOffset(
        message.topic,
        message.partition,
        message.offset,
        message.metadata,
        message.time_us,
        epoch,
        message.term,
        message.restore_skips,
        message.loss_epoch,
    )
