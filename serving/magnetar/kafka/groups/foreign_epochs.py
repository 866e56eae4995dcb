"""Finds committed leader epochs that a partition has not reached, such as those copied from another cluster.

A consumer must not resume from such an epoch: the Java client would ignore all metadata, and librdkafka would stop
committing. OffsetFetch therefore leaves it out, except for the tools that copy offsets and compare them. Those list a
whole group, or read back their own commits while the group has no members.

Pure: this module does no I/O.
"""

from collections.abc import Mapping

from magnetar.kafka.groups.events import GroupOffset
from magnetar.metadata.model.leader_epochs import raised_epochs
from magnetar.metadata.model.records import TopicRecord


def with_foreign_epochs(topic: TopicRecord, offsets: Mapping[int, GroupOffset]) -> set[int]:
    """Returns the ids of the topic's shards whose offset has such an epoch."""
    raised = {shard_id: one.leader_epoch for shard_id, one in offsets.items() if one.leader_epoch}
    reached = raised_epochs(topic) if raised else {}
    return {shard_id for shard_id, epoch in raised.items() if epoch > reached.get(shard_id, 0)}
