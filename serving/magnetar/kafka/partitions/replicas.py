"""Chooses the brokers that Kafka clients see as the replicas of a partition.

Bookies store the data, and any broker can take a partition over. The list exists for the tools that compare its length
with the replication factor in their files. It never claims more copies than bookies store.

The length must not change while a broker is down, because those tools would then plan a reassignment. As in Kafka, a
stopped broker therefore stays in the list as an offline replica, but only while no running broker can take its place.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import islice

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.placement import replication_of
from magnetar.metadata.model.records import Replicas, TopicRecord


def stored_copies(broker: BrokerApi, topic: TopicRecord) -> int:
    """Returns the number of bookies that store each new message of the topic."""
    settings = broker.settings
    default = Replicas(settings.ensemble_size, settings.write_quorum, settings.ack_quorum)
    return replication_of(topic, broker.topics.policies.known, default).replicas.write_quorum


def wanted_factor(broker: BrokerApi, topic: TopicRecord) -> int:
    """Returns the number of replicas that each partition of the topic reports if there are enough brokers."""
    if topic.replication_factor <= 1:
        return 1
    return min(topic.replication_factor, stored_copies(broker, topic))


def replicas_of(leader: int, nodes: Sequence[int], count: int) -> list[int]:
    """Returns the leader and the nodes that follow it in `nodes`, which is sorted.

    The leader comes first, because tools would otherwise ask for an election of the preferred leader.
    """
    first = bisect_left(nodes, leader)
    return [nodes[(first + step) % len(nodes)] for step in range(count)]


def offline_replicas(known: Iterable[int], running: Sequence[int], factor: int) -> list[int]:
    """Returns the first of the known nodes that are not running, as many as the factor needs."""
    return list(islice((node for node in known if node not in running), max(factor - len(running), 0)))
