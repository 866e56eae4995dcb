"""Results that cover all topics: storage usage, the subscription search, and the details of a broker."""

from dataclasses import dataclass

from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class TopicUsage:
    """The approximate space that a topic uses on bookies, including all replicas."""

    topic: str
    bytes: int


@dataclass(frozen=True, slots=True)
class ClusterUsage:
    """The space used on bookies, and the topics that use the most.

    Attributes:
        bytes: The total size of all replicas, including those of topics that are not listed.
        topics: The topics, largest first.
        silent: The brokers that did not report. The segments that they are still writing are not counted.
    """

    bytes: int
    topics: tuple[TopicUsage, ...]
    silent: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SubscriptionMatch:
    """A subscription of a topic or, if `kafka` is true, a Kafka consumer group with committed offsets in the topic."""

    subscription: str
    topic: str
    kafka: bool


@dataclass(frozen=True, slots=True)
class SubscriptionMatches:
    """One page of the results of a subscription search.

    Attributes:
        matches: The matches, ordered by name and then by topic.
        total: The number of matches on all pages.
        silent: The brokers that did not report. The Kafka consumer groups that they coordinate are missing.
    """

    matches: tuple[SubscriptionMatch, ...]
    total: int
    silent: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ShardTraffic:
    """A shard's publish and delivery rates over about the last 10 seconds."""

    shard: int
    topic: str
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class BrokerDetails:
    """A broker's traffic over about the last 10 seconds, its shards and its settings.

    Attributes:
        shards: The shards that the broker owns, busiest first.
        settings: The settings by name, except addresses, paths and URLs.
    """

    id: str
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float
    shards: tuple[ShardTraffic, ...]
    settings: dict[str, str]


def cluster_usage(found: admin_pb2.DescribeUsageResponse) -> ClusterUsage:
    topics = tuple(TopicUsage(one.topic, one.bytes) for one in found.topics)
    return ClusterUsage(found.bytes, topics, tuple(found.silent_brokers))


def subscription_matches(found: admin_pb2.SearchSubscriptionsResponse) -> SubscriptionMatches:
    matches = tuple(SubscriptionMatch(one.subscription, one.topic, one.kafka) for one in found.matches)
    return SubscriptionMatches(matches, found.total, tuple(found.silent_brokers))


def broker_details(broker: str, found: admin_pb2.DescribeBrokerResponse) -> BrokerDetails:
    shards = tuple(
        ShardTraffic(one.shard_id, one.topic, one.messages_per_s, one.bytes_per_s, one.delivered_bytes_per_s)
        for one in found.shards
    )
    total, settings = found.total, dict(sorted(found.settings.items()))
    return BrokerDetails(broker, total.messages_per_s, total.bytes_per_s, total.delivered_bytes_per_s, shards, settings)
