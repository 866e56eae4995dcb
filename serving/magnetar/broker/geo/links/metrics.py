"""The metrics of a broker's links, with one time series for each replicated namespace."""

from collections.abc import Mapping, Sequence

from prometheus_client import CollectorRegistry, Counter, Gauge

from magnetar.shard.geo.link_task import LinkStatus


class LinkMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        def gauge(name: str, text: str) -> Gauge:
            return Gauge(f"magnetar_geo_{name}", text, ("namespace",), registry=registry)

        self._gauges = (
            gauge("link_up", "0 if an error keeps a shard of this broker from replicating to the peer, otherwise 1"),
            gauge("backlog_bytes", "Bytes that this broker has not yet replicated; aggregate across brokers with sum"),
            gauge("lag_seconds", "Age of the oldest message that is not replicated; aggregate across brokers with max"),
            gauge(
                "ack_lag_messages",
                "Acknowledgements that the peer has not confirmed; aggregate across brokers with sum",
            ),
        )
        self.dropped_messages = Counter(
            "magnetar_geo_dropped_messages",
            "Messages that a TTL or backlog quota dropped before they were replicated",
            ("namespace",),
            registry=registry,
        )
        self._shown: set[str] = set()

    def show(self, statuses: Mapping[str, Sequence[LinkStatus]], ack_lags: Mapping[str, int], now_us: int) -> None:
        """Sets the gauges from the statuses of each namespace's shards, and removes the series of other namespaces."""
        for namespace, found in statuses.items():
            values = (
                not any(status.problem for status in found),
                sum(status.backlog_bytes for status in found),
                max((status.lag_s(now_us) for status in found), default=0.0),
                ack_lags.get(namespace, 0),
            )
            for gauge, value in zip(self._gauges, values, strict=True):
                gauge.labels(namespace).set(value)
            self.dropped_messages.labels(namespace)  # An alert sees the first increase only if the series exists.
        for namespace in self._shown - statuses.keys():
            for gauge in self._gauges:
                gauge.remove(namespace)
        self._shown = set(statuses)
