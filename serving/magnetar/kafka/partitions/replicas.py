"""Chooses the brokers that Kafka clients see as the replicas of a partition.

Bookies store the data, and any broker can take a partition over. The list exists for the tools that compare its length
with the replication factor in their files. It never claims more copies than bookies store.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.placement import replication_of
from magnetar.metadata.model.records import Replicas, TopicRecord


def stored_copies(broker: BrokerApi, topic: TopicRecord) -> int:
    """Returns the number of bookies that store each new message of the topic."""
    settings = broker.settings
    default = Replicas(settings.ensemble_size, settings.write_quorum, settings.ack_quorum)
    return replication_of(topic, broker.topics.policies.known, default).replicas.write_quorum


def reported_factor(broker: BrokerApi, topic: TopicRecord, brokers: int) -> int:
    """Returns the number of replicas that each partition of the topic reports."""
    if topic.replication_factor <= 1:
        return 1
    return min(topic.replication_factor, brokers, stored_copies(broker, topic))


def replicas_of(leader: int, nodes: Sequence[int], count: int) -> list[int]:
    """Returns the leader and the nodes that follow it in `nodes`, which is sorted.

    The leader comes first, because tools would otherwise ask for an election of the preferred leader.
    """
    first = bisect_left(nodes, leader)
    return [nodes[(first + step) % len(nodes)] for step in range(count)]
