"""Encodes the header and the members of an incremental group as the values of a state table.

`groups/codec.py` defines the keys.
"""

from collections.abc import Iterable

from magnetar.kafka.groups.consumer_protocol import CONSUMER
from magnetar.kafka.groups.incremental.records import GroupHeader, Member, Partition, Subscription, Topic, by_topic
from magnetar.v1 import kafka_pb2 as pb


def encode_header(header: GroupHeader, time_us: int) -> bytes:
    topics = [
        pb.StoredGroupTopic(topic_id=topic_id, name=topic.name, partitions=topic.partitions)
        for topic_id, topic in header.topics.items()
    ]
    return pb.StoredConsumerGroup(
        generation=header.epoch, protocol_type=CONSUMER, time_us=time_us, incremental=True, topics=topics
    ).SerializeToString(deterministic=True)


def decode_header(data: bytes) -> GroupHeader | None:
    """Returns the header in a group's value, or None if the value belongs to a classic group."""
    message = pb.StoredConsumerGroup.FromString(data)
    topics = {topic.topic_id: Topic(topic.name, topic.partitions) for topic in message.topics}
    return GroupHeader(message.generation, topics) if message.incremental else None


def encode_member(member: Member) -> bytes:
    return pb.StoredIncrementalMember(
        member_id=member.member_id,
        instance_id=member.instance_id,
        rack_id=member.rack_id,
        client_id=member.client_id,
        client_host=member.client_host,
        rebalance_ms=round(member.rebalance_s * 1000),
        assignor=member.assignor,
        topic_names=sorted(member.subscription.names),
        topic_pattern=member.subscription.pattern,
        topic_ids=sorted(member.topics),
        epoch=member.epoch,
        previous_epoch=member.previous_epoch,
        released_epoch=member.released_epoch,
        assigned=_encode_partitions(member.assigned),
        revoking=_encode_partitions(member.revoking),
    ).SerializeToString(deterministic=True)


def decode_member(data: bytes) -> Member:
    message = pb.StoredIncrementalMember.FromString(data)
    return Member(
        member_id=message.member_id,
        instance_id=message.instance_id if message.HasField("instance_id") else None,
        rack_id=message.rack_id if message.HasField("rack_id") else None,
        client_id=message.client_id,
        client_host=message.client_host,
        rebalance_s=message.rebalance_ms / 1000,
        assignor=message.assignor,
        subscription=Subscription(frozenset(message.topic_names), message.topic_pattern),
        topics=frozenset(message.topic_ids),
        epoch=message.epoch,
        previous_epoch=message.previous_epoch,
        released_epoch=message.released_epoch,
        assigned=_decode_partitions(message.assigned),
        revoking=_decode_partitions(message.revoking),
    )


def _encode_partitions(partitions: Iterable[Partition]) -> list[pb.StoredTopicPartitions]:
    return [pb.StoredTopicPartitions(topic_id=key, partitions=found) for key, found in by_topic(partitions).items()]


def _decode_partitions(topics: Iterable[pb.StoredTopicPartitions]) -> frozenset[Partition]:
    return frozenset((topic.topic_id, number) for topic in topics for number in topic.partitions)
