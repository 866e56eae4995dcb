"""Metrics of a running pipeline, in Prometheus's format."""

import time
from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.registry import Collector

from magnetar.pipelines._runtime.run_state import Role, RunStatistics
from magnetar.pipelines._runtime.steps import RESULTS, ROWS
from magnetar.pipelines._state.counters import DEAD_LETTERS, LATE_ROWS, MISSING_ROWS


class RunCollector(Collector):
    """Reads the statistics of a run on each scrape."""

    def __init__(self, pipeline: str, statistics: Callable[[], RunStatistics]) -> None:
        self._pipeline, self._statistics = pipeline, statistics

    def collect(self) -> Iterator[Metric]:
        statistics = self._statistics()
        yield from self._health(statistics)
        yield from self._progress(statistics)
        yield from self._inputs(statistics)

    def _inputs(self, statistics: RunStatistics) -> Iterator[Metric]:
        ages = {topic: max(0.0, time.time() - at) for topic, at in statistics.heartbeats_at.items()}
        for name, text, values in (
            ("mirror_ended", "Whether the mirror of an input no longer writes to it", statistics.ended_mirrors),
            ("heartbeat_age_seconds", "Age of the last processed heartbeat of Debezium", ages),
        ):
            gauge = GaugeMetricFamily(f"magnetar_pipeline_{name}", text, labels=["pipeline", "topic"])
            for topic, value in values.items():
                gauge.add_metric([self._pipeline, topic], float(value))
            yield gauge

    def _health(self, statistics: RunStatistics) -> Iterator[Metric]:
        received_at = statistics.received_at
        for name, text, value in (
            ("active", "Whether this process is the active instance", statistics.role is Role.ACTIVE),
            ("standby", "Whether this process is on standby", statistics.role is Role.STANDBY),
            ("unavailable_targets", "Tables that cannot be written to", statistics.unavailable_targets),
            (
                "busy_seconds",
                "Time since the active instance last looked for new rows",
                0.0 if received_at is None else time.monotonic() - received_at,
            ),
        ):
            gauge = GaugeMetricFamily(f"magnetar_pipeline_{name}", text, labels=["pipeline"])
            gauge.add_metric([self._pipeline], float(value))
            yield gauge

    def _progress(self, statistics: RunStatistics) -> Iterator[Metric]:
        labels = ["pipeline"]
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
        of_run = [self._pipeline]
        rows.add_metric(of_run, statistics.counts[ROWS])
        results.add_metric(of_run, statistics.counts[RESULTS])
        starts.add_metric(of_run, statistics.starts)
        pending.add_metric(of_run, statistics.pending_results)
        dead.add_metric(of_run, statistics.counts[DEAD_LETTERS])
        late.add_metric(of_run, statistics.counts[LATE_ROWS])
        missing.add_metric(of_run, statistics.counts[MISSING_ROWS])
        size.add_metric(of_run, statistics.state_bytes)
        if (lag := statistics.behind) is not None:
            behind.add_metric(of_run, lag)
        if statistics.event_time is not None:
            closed.add_metric(of_run, statistics.event_time.timestamp())
        commits.add_metric(of_run, count_value=statistics.commits, sum_value=statistics.commits_s)
        yield from (rows, results, starts, dead, late, missing, pending, size, behind, closed, commits)
