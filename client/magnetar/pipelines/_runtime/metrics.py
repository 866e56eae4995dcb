"""Metrics of a running pipeline, in Prometheus's format."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.registry import Collector

from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._runtime.steps import DEAD_LETTERS, LATE_ROWS, MISSING_ROWS

HOST = "127.0.0.1"


class RunCollector(Collector):
    """Reads the statistics of a run on each scrape."""

    def __init__(self, run: PipelineRun) -> None:
        self._run = run

    def collect(self) -> Iterator[Metric]:
        run, labels = self._run, ["pipeline"]
        rows = CounterMetricFamily("magnetar_pipeline_rows", "Rows handled", labels=labels)
        results = CounterMetricFamily("magnetar_pipeline_results", "Results returned by functions", labels=labels)
        starts = CounterMetricFamily("magnetar_pipeline_starts", "Times the state was loaded", labels=labels)
        pending = GaugeMetricFamily(
            "magnetar_pipeline_pending_results", "Results not yet written to a table", labels=labels
        )
        dead = CounterMetricFamily("magnetar_pipeline_dead_letters", "Rows that became dead letters", labels=labels)
        late = CounterMetricFamily(
            "magnetar_pipeline_late_rows", "Rows that arrived after their windows closed", labels=labels
        )
        missing = CounterMetricFamily(
            "magnetar_pipeline_missing_rows", "Rows deleted before the pipeline read them", labels=labels
        )
        size = GaugeMetricFamily("magnetar_pipeline_state_bytes", "Size of the state", labels=labels)
        behind = GaugeMetricFamily(
            "magnetar_pipeline_lag_messages", "Messages that the pipeline has not processed yet", labels=labels
        )
        closed = GaugeMetricFamily(
            "magnetar_pipeline_event_time_seconds", "Time up to which windows have closed", labels=labels
        )
        commits = SummaryMetricFamily("magnetar_pipeline_commit_seconds", "Duration of commits", labels=labels)
        of_run = [run.pipeline.name]
        rows.add_metric(of_run, run.rows)
        results.add_metric(of_run, run.results)
        starts.add_metric(of_run, run.statistics.starts)
        pending.add_metric(of_run, run.statistics.pending_results)
        dead.add_metric(of_run, run.statistics.counts[DEAD_LETTERS])
        late.add_metric(of_run, run.statistics.counts[LATE_ROWS])
        missing.add_metric(of_run, run.statistics.counts[MISSING_ROWS])
        size.add_metric(of_run, run.statistics.state_bytes)
        if run.statistics.behind is not None:
            behind.add_metric(of_run, run.statistics.behind)
        if run.statistics.event_time is not None:
            closed.add_metric(of_run, run.statistics.event_time.timestamp())
        commits.add_metric(of_run, count_value=run.statistics.commits, sum_value=run.statistics.commits_s)
        yield from (rows, results, starts, dead, late, missing, pending, size, behind, closed, commits)


def serve_metrics(run: PipelineRun, port: int) -> int:
    """Serves the metrics on a port of 127.0.0.1 (0 picks a free port) and returns the port. Raises OSError."""
    registry = CollectorRegistry()
    registry.register(RunCollector(run))
    server, _ = start_http_server(port, HOST, registry)
    return server.server_port
