"""Metrics of a bookie's commits, kept as plain numbers and converted to Prometheus metrics at each scrape.

The Prometheus client classes need a lock and several calls per update, and when messages arrive one at a time there is
a commit for every message. Only the event loop updates these numbers, so they need no lock.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from math import inf

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from magnetar.bookie.admission import AdmissionResult
from magnetar.ledger.transport.bookie_rpc import STORED, AddResult, AddStatus

_SECONDS = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
_ITEMS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)
_OK = AddStatus.OK.name


class PlainHistogram:
    """Counts values in buckets with the given upper bounds, plus one bucket for all larger values."""

    __slots__ = ("_bounds", "_counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self._bounds = (*map(float, bounds), inf)
        self._counts = [0] * len(self._bounds)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self._counts[bisect_left(self._bounds, value)] += 1
        self.total += value

    def buckets(self) -> list[tuple[str, float]]:
        """Returns each upper bound in Prometheus notation, with the cumulative count of values up to that bound."""
        names = ["+Inf" if bound == inf else str(bound) for bound in self._bounds]
        return list(zip(names, accumulate(self._counts), strict=True))


class CommitCounts:
    """The commit statistics of one bookie."""

    __slots__ = ("adds", "bytes", "entries", "groups", "items", "queue_bytes", "seconds")

    def __init__(self) -> None:
        self.groups = self.entries = self.bytes = self.queue_bytes = 0
        self.adds = dict.fromkeys((status.name for status in AddStatus), 0)
        self.items = PlainHistogram(_ITEMS)
        self.seconds = PlainHistogram(_SECONDS)

    def count_group(self, admission: AdmissionResult, queue_bytes: int) -> None:
        verdicts, entries = admission.verdicts, admission.writes.entries
        self.groups += 1
        self.queue_bytes = queue_bytes
        self.items.observe(len(verdicts))
        self.entries += len(entries)
        for _, _, data in entries:
            self.bytes += len(data)
        if (table := admission.writes.table) is not None:
            self.entries += table.entries
            self.bytes += table.size_bytes
        stored = verdicts.count(STORED)
        self.adds[_OK] += stored
        if stored < len(verdicts):
            for verdict in verdicts:
                if isinstance(verdict, AddResult) and verdict != STORED:
                    self.adds[verdict.status.name] += 1


class CommitCollector(Collector):
    """Exports the commit statistics of all bookies that share a registry."""

    def __init__(self) -> None:
        self._bookies: dict[str, CommitCounts] = {}

    def counts_of(self, bookie_id: str) -> CommitCounts:
        """Returns the bookie's statistics. A bookie that restarts within the same process keeps its counts."""
        return self._bookies.setdefault(bookie_id, CommitCounts())

    def collect(self) -> Iterator[Metric]:
        bookies = self._bookies.copy()  # A scrape runs in its own thread.

        def numbers(
            kind: type[CounterMetricFamily | GaugeMetricFamily], name: str, text: str, of: Callable[[CommitCounts], int]
        ) -> Metric:
            family = kind(f"magnetar_bookie_{name}", text, labels=["bookie"])
            for bookie_id, counts in bookies.items():
                family.add_metric([bookie_id], of(counts))
            return family

        def histogram(name: str, text: str, of: Callable[[CommitCounts], PlainHistogram]) -> Metric:
            family = HistogramMetricFamily(f"magnetar_bookie_{name}", text, labels=["bookie"])
            for bookie_id, counts in bookies.items():
                family.add_metric([bookie_id], of(counts).buckets(), of(counts).total)
            return family

        yield numbers(CounterMetricFamily, "added_entries", "Entries stored", lambda counts: counts.entries)
        yield numbers(
            CounterMetricFamily, "added_bytes", "Bytes stored, with their envelopes", lambda counts: counts.bytes
        )
        yield numbers(
            CounterMetricFamily,
            "groups",
            "Group commits; each writes one batch and calls fsync once",
            lambda counts: counts.groups,
        )
        yield numbers(
            GaugeMetricFamily, "queue_bytes", "Bytes queued or being committed", lambda counts: counts.queue_bytes
        )
        yield histogram("group_items", "Adds and fences in a commit", lambda counts: counts.items)
        yield histogram("commit_seconds", "Duration of a commit, with its fsync", lambda counts: counts.seconds)
        adds = CounterMetricFamily(
            "magnetar_bookie_adds", "Add requests by response status", labels=["bookie", "status"]
        )
        for bookie_id, counts in bookies.items():
            for status, count in counts.adds.items():
                adds.add_metric([bookie_id, status], count)
        yield adds

    describe = collect  # Lets the Prometheus registry learn the metric names.
