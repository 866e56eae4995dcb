"""Metrics of a running mirror, in Prometheus's format."""

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from magnetar.pipelines._mirror.run import MirrorRun

HOST = "127.0.0.1"


class MirrorCollector(Collector):
    """Reads the statistics of a run on each scrape."""

    def __init__(self, run: MirrorRun) -> None:
        self._run = run

    def collect(self) -> Iterator[Metric]:
        run, labels = self._run, ["mirror"]
        messages = CounterMetricFamily(
            "magnetar_mirror_messages", "Messages published", labels=[*labels, "topic", "operation"]
        )
        snapshots = CounterMetricFamily("magnetar_mirror_snapshots", "Snapshots of tables completed", labels=labels)
        lag = GaugeMetricFamily("magnetar_mirror_lag_bytes", "PostgreSQL's log after the slot", labels=labels)
        confirmed = GaugeMetricFamily(
            "magnetar_mirror_confirmed_time_seconds", "Time at which the slot's position was confirmed", labels=labels
        )
        skipped = GaugeMetricFamily(
            "magnetar_mirror_skipped_tables", "Tables of the selected schemas that cannot be mirrored", labels=labels
        )
        skipped.add_metric([run.name], run.skipped)
        for (topic, operation), count in dict(run.counts).items():
            messages.add_metric([run.name, topic, operation], count)
        snapshots.add_metric([run.name], run.snapshots)
        if run.lag_bytes is not None and run.confirmed_at is not None:
            lag.add_metric([run.name], run.lag_bytes)
            confirmed.add_metric([run.name], run.confirmed_at)
        yield from (messages, snapshots, skipped, lag, confirmed)


def serve_metrics(run: MirrorRun, port: int) -> int:
    """Serves the metrics on a port of 127.0.0.1 (0 picks a free port) and returns the port. Raises OSError."""
    registry = CollectorRegistry()
    registry.register(MirrorCollector(run))
    server, _ = start_http_server(port, HOST, registry)
    return server.server_port
