"""The traffic of a cluster, as `client.admin.cluster.traffic` returns it."""

from __future__ import annotations

from dataclasses import dataclass

from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class TopicTraffic:
    """Averages of the last minutes: what is published to a topic, and what consumers and readers get."""

    topic: str
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class SubscriptionBehind:
    """A subscription that has not acknowledged everything: how much, and for how long. bytes: what it keeps stored."""

    topic: str
    subscription: str
    messages: int
    bytes: int
    oldest_age_s: float
    consumers: int


@dataclass(frozen=True, slots=True)
class ClusterTraffic:
    """The whole cluster, and what is largest in it.

    topics     the busiest first
    behind     the subscriptions that keep most bytes first
    silent     brokers that did not answer: their shards are missing here
    """

    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float
    topics: tuple[TopicTraffic, ...]
    behind: tuple[SubscriptionBehind, ...]
    silent: tuple[str, ...]


def cluster_traffic(found: admin_pb2.DescribeTrafficResponse) -> ClusterTraffic:
    return ClusterTraffic(
        found.total.messages_per_s,
        found.total.bytes_per_s,
        found.total.delivered_bytes_per_s,
        tuple(
            TopicTraffic(one.topic, one.messages_per_s, one.bytes_per_s, one.delivered_bytes_per_s)
            for one in found.topics
        ),
        tuple(
            SubscriptionBehind(one.topic, one.subscription, one.messages, one.bytes, one.oldest_age_s, one.consumers)
            for one in found.behind
        ),
        tuple(found.silent_brokers),
    )
