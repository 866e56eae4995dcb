"""The gateway's Prometheus metrics. They have no labels for topics or callers, so anyone may read them."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

PUBLISH_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0)


class GatewayMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.registry = registry
        self.requests = Counter(
            "magnetar_gateway_requests",
            "Finished requests, by protocol, operation, and error code or `ok`",
            ["protocol", "operation", "code"],
            registry=registry,
        )
        self.published = Counter("magnetar_gateway_published_messages", "Messages published", registry=registry)
        self.delivered = Counter("magnetar_gateway_delivered_messages", "Messages sent to callers", registry=registry)
        self.expired = Counter(
            "magnetar_gateway_expired_deliveries",
            "Deliveries that were not acknowledged or nacked at this gateway within their visibility timeout",
            registry=registry,
        )
        self.publish_s = Histogram(
            "magnetar_gateway_publish_seconds",
            "Time until the messages of a publish request are durable",
            buckets=PUBLISH_BUCKETS_S,
            registry=registry,
        )
        self.in_use = Gauge(
            "magnetar_gateway_in_use",
            "Open clients, producers, queues and streams, the pulls among those streams, unacknowledged deliveries, "
            "and bytes of requests in flight",
            ["resource"],
            registry=registry,
        )
