"""Broker metrics. Label cardinality is bounded: only the metrics of lag, pauses and limits are labelled by topic,
and only for a limited number of subscriptions."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from magnetar.ledger.metrics import PlainCounter
from magnetar.metadata.model.controls import DeliveryControls
from magnetar.v1 import common_pb2

PAUSE_BUCKETS_S = (0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0)


class LagMetrics:
    """Consumer lag of the subscriptions that are furthest behind. Other subscriptions have no time series."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"magnetar_subscription_{name}", text, ("topic", "subscription"), registry=registry)

        scope = "in this broker's shards, for the subscriptions with the largest backlogs"
        self._gauges = (
            gauge("backlog_messages", f"Unacknowledged messages {scope}; aggregate across brokers with sum"),
            gauge(
                "backlog_bytes",
                f"Bytes from the first unacknowledged message onward {scope}; aggregate across brokers with sum",
            ),
            gauge(
                "oldest_seconds", f"Age of the oldest unacknowledged message {scope}; aggregate across brokers with max"
            ),
        )
        self._shown: set[tuple[str, str]] = set()

    def show(self, lags: Mapping[tuple[str, str], tuple[float, float, float]]) -> None:
        """Sets the lag gauges and removes the series of all subscriptions that are not in `lags`.

        A series that remains is never removed temporarily, because a scrape can happen at any time.

        Args:
            lags: Lag in messages, bytes and seconds, by topic and subscription.
        """
        for labels, values in lags.items():
            for gauge, value in zip(self._gauges, values, strict=True):
                gauge.labels(*labels).set(value)
        for labels in self._shown - lags.keys():
            for gauge in self._gauges:
                gauge.remove(*labels)
        self._shown = set(lags)


class ControlMetrics:
    """The pause and the limits of the subscriptions that have any."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            text += "; every broker reports it, so aggregate across brokers with max"
            return Gauge(f"magnetar_subscription_{name}", text, ("topic", "subscription"), registry=registry)

        self._gauges = (
            gauge("paused", "1 while the subscription is paused"),
            gauge("rate_limit", "The subscription's limit on deliveries per second"),
            gauge("concurrency_limit", "The subscription's limit on outstanding deliveries"),
            gauge("fair", "1 if the queue serves its keys in rotation"),
            gauge("per_key_limit", "The queue's limit on the outstanding deliveries of each key"),
        )
        self._shown: set[tuple[Gauge, tuple[str, str]]] = set()

    def show(self, controls: Mapping[tuple[str, str], DeliveryControls]) -> None:
        """Sets a series for each control that is set, by topic and subscription, and removes all others."""
        shown = set()
        for key, one in controls.items():
            values = bool(one.paused_us), one.rate_per_s, one.concurrency, one.is_fair, one.per_key
            for gauge, value in zip(self._gauges, values, strict=True):
                if value:
                    gauge.labels(*key).set(value)
                    shown.add((gauge, key))
        for gauge, key in self._shown - shown:
            gauge.remove(*key)
        self._shown = shown


class DetectionMetrics:
    """Metrics of failure detection."""

    def __init__(self, registry: CollectorRegistry) -> None:
        takeovers = "Takeovers from other brokers, by reason; aggregate across brokers with max"
        self.takeovers = Counter("magnetar_broker_takeovers", takeovers, ("reason",), registry=registry)
        unfit = "1 while the broker accepts no shards because it was cut off from bookies or from other brokers"
        self.unfit = Gauge("magnetar_broker_unfit", unfit, registry=registry)


class RelayMetrics:
    """Metrics of the traffic that this broker relays between clients and other brokers."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str) -> Counter:
            return Counter(f"magnetar_broker_{name}", text, ("protocol",), registry=registry)

        streams = "Open streams of clients that are relayed to other brokers"
        self.streams = Gauge("magnetar_broker_relayed_streams", streams, ("protocol",), registry=registry)
        self.bytes = counter("relayed_bytes", "Bytes relayed in both directions")
        self.failures = counter("relay_failures", "Requests to relay that were refused or lost the other broker")


class ReshardMetrics:
    """Metrics for splits and merges of this broker's shards, and for the sealed shards that they leave behind."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._outcomes = Counter(
            "magnetar_broker_cuts", "Splits and merges of shards by outcome", ("kind", "outcome"), registry=registry
        )
        self._pause = Histogram(
            "magnetar_broker_cut_pause_seconds",
            "Time from when shards stop accepting batches for a split or merge until the new shards are served",
            buckets=PAUSE_BUCKETS_S,
            registry=registry,
        )

        self._decisions = Counter(
            "magnetar_broker_scale_decisions",
            "Autoscaling decisions about busy and quiet shards, by decision",
            ("decision",),
            registry=registry,
        )
        self._sealed_shards = Gauge(
            "magnetar_broker_sealed_shards",
            "Loaded shards that were split or merged and are not fully consumed yet",
            registry=registry,
        )
        self._blocked_subscriptions = Gauge(
            "magnetar_broker_barred_subscriptions",
            "Subscriptions that are blocked in a new shard until its parent shards are fully consumed",
            registry=registry,
        )

    def watch(self, sealed_shards: Callable[[], int], blocked_subscriptions: Callable[[], int]) -> None:
        self._sealed_shards.set_function(sealed_shards)
        self._blocked_subscriptions.set_function(blocked_subscriptions)

    def decided(self, decision: str) -> None:
        self._decisions.labels(decision).inc()

    def done(self, kind: str, paused_s: float) -> None:
        self._outcomes.labels(kind, "done").inc()
        self._pause.observe(paused_s)

    def given_up(self, kind: str) -> None:
        self._outcomes.labels(kind, "given up").inc()


class RedeliveryMetrics:
    """Metrics for messages that are redelivered or delayed."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.stalled_seconds = Counter(
            "magnetar_broker_stalled_seconds",
            "Time during which subscriptions delivered nothing for no known reason, which indicates a bug in the "
            "broker",
            registry=registry,
        )
        self._returned = Counter(
            "magnetar_broker_returned_messages",
            "Queue messages that were returned for redelivery, by cause",
            ("cause",),
            registry=registry,
        )
        self._delayed = Gauge(
            "magnetar_broker_delayed_messages",
            "Queue messages that are waiting for a redelivery delay to expire",
            registry=registry,
        )
        self._leased = Gauge(
            "magnetar_broker_leased_messages",
            "Queue messages that gateways have handed out, and that are hidden for their visibility timeout",
            registry=registry,
        )

    def watch(self, delayed_messages: Callable[[], int], leased_messages: Callable[[], int]) -> None:
        self._leased.set_function(leased_messages)
        self._delayed.set_function(delayed_messages)

    def add(self, cause: str, messages: int) -> None:
        """Counts messages that were released for redelivery.

        Args:
            cause: "nack", "close" (the application held the messages when it closed the consumer) or "lost" (the
                consumer disconnected while holding them).
            messages: The number of messages.
        """
        self._returned.labels(cause).inc(messages)


class ScheduleMetrics:
    """Metrics for scheduled messages that are waiting for their due time."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self._messages = Gauge(
            "magnetar_broker_scheduled_messages",
            "Scheduled messages that have not been published to their topic yet",
            registry=registry,
        )
        self._late = Gauge(
            "magnetar_broker_schedule_late_seconds",
            "Longest time by which an unpublished scheduled message is overdue",
            registry=registry,
        )

    def watch(self, messages: Callable[[], int], late_s: Callable[[], float]) -> None:
        self._messages.set_function(messages)
        self._late.set_function(late_s)


class IdempotencyMetrics:
    """Metrics for idempotency keys."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.keys = Gauge("magnetar_broker_idempotency_keys", "Idempotency keys in memory", registry=registry)
        self.repeats = Counter(
            "magnetar_broker_repeated_messages",
            "Messages that were not stored because an earlier message had their idempotency key",
            registry=registry,
        )
        self.reused = Counter(
            "magnetar_broker_reused_idempotency_keys",
            "Messages that were not stored because an earlier message with another payload had their idempotency key",
            registry=registry,
        )
        self.refusals = Counter(
            "magnetar_broker_idempotency_refusals",
            "Batches rejected because a shard or the broker remembers too many idempotency keys",
            registry=registry,
        )


class TaskMetrics:
    """The failures of a broker's background tasks."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.failing = Gauge(
            "magnetar_broker_failing_tasks", "Kinds of background tasks that keep failing", registry=registry
        )
        self._failures = Counter(
            "magnetar_broker_task_failures", "Failures of background tasks", ("task",), registry=registry
        )

    def count_failure(self, task: str) -> None:
        self._failures.labels(task).inc()


class RetentionMetrics:
    """Metrics for the data that shards drop or reject because of topic policies."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str) -> Counter:
            return Counter(f"magnetar_broker_{name}", text, registry=registry)

        self.trim_failures = counter("trim_failures", "Failed attempts to trim a shard")
        self.expired_messages = counter(
            "expired_messages", "Messages dropped from subscriptions by their topic's TTL or backlog quota"
        )
        self.quota_refusals = counter(
            "quota_refusals", "Batches and producers rejected because a backlog quota was reached"
        )


def schema_requests(registry: CollectorRegistry) -> Counter:
    text = "HTTP requests to the schema registry, by method and status"
    return Counter("magnetar_broker_schema_requests", text, ("method", "status"), registry=registry)


def pulsar_admin_requests(registry: CollectorRegistry) -> Counter:
    text = "Requests to Pulsar's HTTP API, by method and status"
    return Counter("magnetar_broker_pulsar_admin_requests", text, ("method", "status"), registry=registry)


class LimitMetrics:
    """The metrics of the namespaces and principals that have limits and use this broker."""

    def __init__(self, registry: CollectorRegistry) -> None:
        labels = ("scope", "name")
        self.throttled_seconds = Counter(
            "magnetar_broker_throttled_seconds",
            "Time during which a namespace or principal was held to a rate limit",
            (*labels, "direction"),
            registry=registry,
        )
        self.connections = Gauge(
            "magnetar_broker_limited_connections",
            "Connections of a namespace or principal that has limits",
            labels,
            registry=registry,
        )
        self.refused_connections = Counter(
            "magnetar_broker_refused_connections",
            "Attempts to publish or consume that a connection limit rejected",
            labels,
            registry=registry,
        )

    def add(self, scope: str, name: str) -> None:
        for metric, labels in self._series(scope, name):
            metric.labels(*labels)

    def remove(self, scope: str, name: str) -> None:
        for metric, labels in self._series(scope, name):
            metric.remove(*labels)

    def _series(self, *labels: str) -> list[tuple[Counter | Gauge, tuple[str, ...]]]:
        return [
            (self.throttled_seconds, (*labels, "publish")),
            (self.throttled_seconds, (*labels, "delivery")),
            (self.connections, labels),
            (self.refused_connections, labels),
        ]


class BrokerMetrics:
    """Registers the metrics of one broker."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str, labels: tuple[str, ...] = ()) -> Counter:
            return Counter(f"magnetar_broker_{name}", text, labels, registry=registry)

        def plain(name: str, text: str) -> PlainCounter:
            return PlainCounter(f"magnetar_broker_{name}", text, registry)

        def gauge(name: str, text: str, labels: tuple[str, ...] = ()) -> Gauge:
            return Gauge(f"magnetar_broker_{name}", text, labels, registry=registry)

        self.published_messages = plain("published_messages", "Messages stored")
        self.published_bytes = plain("published_bytes", "Bytes of stored batches")
        self.published_batches = plain("published_batches", "Batches stored")
        self.duplicate_batches = counter("duplicate_batches", "Duplicate batches that were not stored again")
        self.delivered_messages = counter("delivered_messages", "Messages sent to consumers and readers")
        self.delivered_bytes = counter("delivered_bytes", "Bytes of batches sent to consumers and readers")
        self.read_cache_hits = plain("read_cache_hits", "Log reads served from the broker's read cache")
        self.read_cache_misses = plain("read_cache_misses", "Log reads served by bookies")
        self.shard_loads = counter("shard_loads", "Shards claimed and opened")
        self.shard_load_failures = counter("shard_load_failures", "Shards that could not be claimed or opened")
        self.shards_released = counter("shards_released", "Shards that another broker took over")
        self.rested_shards = counter("rested_shards", "Idle shards closed")
        self.rest_failures = counter("rest_failures", "Idle shards that could not be closed")
        self.claimed_together = counter(
            "claimed_together", "Shards claimed in bulk from lost brokers, without opening them"
        )
        self.forgotten_producers = counter(
            "forgotten_producers", "Idle producers removed from the deduplication tables of shards"
        )
        self.assignment_moves = counter("assignment_moves", "Stream shards that moved to another consumer")
        self.filtered_messages = counter("filtered_messages", "Messages that the filters of subscriptions skipped")
        self.tasks = TaskMetrics(registry)
        self.keeping = RetentionMetrics(registry)
        self.schema_requests = schema_requests(registry)
        self.pulsar_admin_requests = pulsar_admin_requests(registry)
        self.hand_offs = _by_outcome(registry, "hand_offs", "Shard hand-offs by outcome")
        self.hand_off_pause = Histogram(
            "magnetar_broker_hand_off_pause_seconds",
            "Time from when a shard stops accepting batches here until another broker serves it",
            buckets=PAUSE_BUCKETS_S,
            registry=registry,
        )
        self.balancer_moves = _by_outcome(
            registry, "balancer_moves", "Shard moves requested by the balancer of this broker, by outcome"
        )
        self.joining_moves = _by_outcome(
            registry, "joining_moves", "Shard moves requested by this broker for newly joined brokers, by outcome"
        )
        self.rebalance_remaining = gauge(
            "rebalance_remaining_shards", "Shards that this broker's rebalancing has yet to move"
        )
        self.rebalance_problems = gauge(
            "rebalance_problems", "Reasons why this broker's rebalancing is not making progress"
        )
        self.pending_bytes = gauge("pending_bytes", "Bytes of batches accepted and not yet stored")
        self.batches_waiting = gauge("batches_waiting", "Batches that wait to be accepted because the bookies are busy")
        self.delayed_batches = plain("delayed_batches", "Batches that had to wait before they were accepted")
        self.large_batches = gauge("large_batches", "Batches above 5 MiB that are being received or stored")
        self.large_batches_waiting = gauge("large_batches_waiting", "Batches above 5 MiB that wait for their turn")
        self.served_shards = gauge("served_shards", "Shards open at this broker")
        self.shards_at_rest = gauge(
            "shards_at_rest", "Idle shards that this broker owns and keeps closed until they are used"
        )
        self.owned_shards = gauge("owned_shards", "Shards whose metadata records name this broker as owner")
        self.access_age = gauge("access_age_seconds", "Time since the broker last read all tokens and grants")
        self.anonymous_streams = gauge("anonymous_streams", "Open streams of clients without a token")
        self.streams = gauge("streams", "Open client streams by kind", ("kind",))
        self.refusals = counter("refusals", "Rejected requests, handles and streams, by reason", ("reason",))
        self._add_groups(registry)
        self._create_series()

    def _create_series(self) -> None:
        """An alert on the increase of a series would miss the increment that creates it."""
        self.hand_offs.labels("stayed")
        self.refusals.labels("internal")

    def _add_groups(self, registry: CollectorRegistry) -> None:
        self.detection = DetectionMetrics(registry)
        self.relay = RelayMetrics(registry)
        self.cuts = ReshardMetrics(registry)
        self.idempotency = IdempotencyMetrics(registry)
        self.limits = LimitMetrics(registry)
        self.lag = LagMetrics(registry)
        self.controls = ControlMetrics(registry)
        self.returned = RedeliveryMetrics(registry)
        self.schedules = ScheduleMetrics(registry)

    def refused(self, reason: common_pb2.ErrorReason) -> None:
        name = common_pb2.ErrorReason.Name(reason).removeprefix("ERROR_REASON_").lower()
        self.refusals.labels(name).inc()

    def watch(self, **values: Callable[[], int]) -> None:
        """Sets the functions from which these gauges and counters read their values."""
        for name, value in values.items():
            getattr(self, name).set_function(value)

    @contextmanager
    def stream(self, kind: str) -> Iterator[None]:
        """Counts a stream while it is open."""
        open_streams = self.streams.labels(kind)
        open_streams.inc()
        try:
            yield
        finally:
            open_streams.dec()


def _by_outcome(registry: CollectorRegistry, name: str, text: str) -> Counter:
    return Counter(f"magnetar_broker_{name}", text, ("outcome",), registry=registry)
