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
        for family, name, text, value in _values(statistics):
            metric = family(f"magnetar_pipeline_{name}", text, labels=["pipeline"])
            if value is not None:
                metric.add_metric([self._pipeline], float(value))
            yield metric
        commits = SummaryMetricFamily("magnetar_pipeline_commit_seconds", "Duration of commits", labels=["pipeline"])
        commits.add_metric([self._pipeline], count_value=statistics.commits, sum_value=statistics.commits_s)
        yield commits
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


def _values(run: RunStatistics) -> list[tuple[type[CounterMetricFamily | GaugeMetricFamily], str, str, float | None]]:
    """Returns the kind, name, help text and value of each simple metric. An unknown value is None."""
    counter, gauge = CounterMetricFamily, GaugeMetricFamily
    busy_s = 0.0 if run.received_at is None else time.monotonic() - run.received_at
    closed_at = None if run.event_time is None else run.event_time.timestamp()
    return [
        (gauge, "active", "Whether this process is the active instance", run.role is Role.ACTIVE),
        (gauge, "standby", "Whether this process is on standby", run.role is Role.STANDBY),
        (gauge, "unavailable_targets", "Tables that cannot be written to", run.unavailable_targets),
        (gauge, "busy_seconds", "Time since the active instance last looked for new rows", busy_s),
        (counter, "rows", "Rows handled", run.counts[ROWS]),
        (counter, "results", "Results returned by functions", run.counts[RESULTS]),
        (counter, "starts", "Times the state was loaded", run.starts),
        (counter, "dead_letters", "Rows that became dead letters", run.counts[DEAD_LETTERS]),
        (counter, "late_rows", "Rows that arrived after their windows closed", run.counts[LATE_ROWS]),
        (counter, "missing_rows", "Rows deleted before the pipeline read them", run.counts[MISSING_ROWS]),
        (gauge, "pending_results", "Results not yet written to a table", run.pending_results),
        (gauge, "state_bytes", "Size of the state", run.state_bytes),
        (gauge, "lag_messages", "Messages that the pipeline has not processed yet", run.behind),
        (gauge, "event_time_seconds", "Time up to which windows have closed", closed_at),
    ]
