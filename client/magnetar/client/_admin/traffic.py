"""The traffic of a cluster, as `client.admin.cluster.traffic` returns it, and the overview in a health check."""

from dataclasses import dataclass

from magnetar.client._admin.undo.window import UndoWindow, undo_window
from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class TopicTraffic:
    """A topic's publish rate and its delivery rate to consumers and readers, averaged over the last few minutes."""

    topic: str
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class SubscriptionBehind:
    """The size and age of a subscription's backlog. `bytes` is the amount of storage that the backlog retains."""

    topic: str
    subscription: str
    messages: int
    bytes: int
    oldest_age_s: float
    consumers: int


@dataclass(frozen=True, slots=True)
class ClusterTraffic:
    """The cluster's total traffic, its busiest topics and its largest backlogs.

    Attributes:
        topics: The topics, busiest first.
        behind: The subscriptions with a backlog, in descending order of retained bytes.
        silent: The brokers that did not respond. Their shards are not included.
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


@dataclass(frozen=True, slots=True)
class RunningRebalance:
    """A rebalance that has not ended. `moves_done` includes the skipped moves."""

    id: str
    of_bookies: bool
    paused: bool
    moves: int
    moves_done: int


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The capacity, the traffic of the last 10 seconds, and the running moves of a cluster.

    Attributes:
        disk_total_bytes: The size of the running bookies' disks. A disk that bookies share is counted once.
        fullest_disk: The fraction of the fullest disk that is in use.
        traffic_incomplete: Whether a broker did not report its traffic.
        pending_copies: The copies of ledgers that repair, drains and rebalances have scheduled.
        undo: How far back topics can be restored, or None if the broker is too old to report that.
    """

    disk_total_bytes: int
    disk_free_bytes: int
    fullest_disk: float
    messages_per_s: float
    bytes_per_s: float
    delivered_bytes_per_s: float
    traffic_incomplete: bool
    pending_copies: int
    rebalances: tuple[RunningRebalance, ...]
    undo: UndoWindow | None = None


def cluster_overview(found: admin_pb2.ClusterOverview) -> ClusterOverview:
    return ClusterOverview(
        found.disk_total_bytes,
        found.disk_free_bytes,
        found.fullest_disk,
        found.messages_per_s,
        found.bytes_per_s,
        found.delivered_bytes_per_s,
        found.traffic_incomplete,
        found.pending_copies,
        tuple(
            RunningRebalance(one.operation_id, one.of_bookies, one.paused, one.moves, one.moves_done)
            for one in found.rebalances
        ),
        undo_window(found.undo) if found.HasField("undo") else None,
    )
