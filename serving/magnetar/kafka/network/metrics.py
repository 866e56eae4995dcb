"""Metrics of the Kafka listener."""

from collections.abc import Callable

from prometheus_client import CollectorRegistry, Counter, Gauge

from magnetar.kafka.protocol.apis import ApiKey


class KafkaMetrics:
    """The connection and request metrics. `connections` returns the number of open connections."""

    def __init__(self, registry: CollectorRegistry, connections: Callable[[], int]) -> None:
        Gauge("magnetar_kafka_connections", "Open connections of Kafka clients", registry=registry).set_function(
            connections
        )
        self.fetch_sessions = Gauge(
            "magnetar_kafka_fetch_sessions", "Open fetch sessions of Kafka consumers", registry=registry
        )
        requests = Counter("magnetar_kafka_requests", "Requests of Kafka clients, by API", ("api",), registry=registry)
        self.requests = {int(key): requests.labels(key.name.lower()) for key in ApiKey}
        self.disconnects = Counter(
            "magnetar_kafka_cut_connections",
            "Connections of Kafka clients that the broker closed",
            registry=registry,
        )
