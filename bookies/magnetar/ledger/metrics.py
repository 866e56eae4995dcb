"""Prometheus metrics of the ledger layer. Each registry has one set of metric families."""

from collections.abc import Callable, Iterator
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from magnetar.ledger.effects import Report, ReportKind
from magnetar.ledger.ensembles.metrics import EnsembleMetrics


class PlainCounter(Collector):
    """A counter for hot paths.

    `value` is a plain number that is read at each scrape. Only the event loop updates it.
    """

    def __init__(self, name: str, text: str, registry: CollectorRegistry) -> None:
        self.value = 0
        self._read: Callable[[], int] = lambda: self.value
        self._name = name
        self._text = text
        registry.register(self)

    def set_function(self, read: Callable[[], int]) -> None:
        """Makes the counter report the result of `read`, for a value that is counted elsewhere."""
        self._read = read

    def collect(self) -> Iterator[CounterMetricFamily]:
        yield CounterMetricFamily(self._name, self._text, value=self._read())

    describe = collect  # Lets the Prometheus registry learn the metric name.


class LedgerMetrics:
    """The metrics of the ledger layer.

    Obtain an instance with `of`, because a registry accepts each metric family only once.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"magnetar_ledger_{name}", text, labels, registry=registry)

        self.confirmed_entries = PlainCounter(
            "magnetar_ledger_confirmed_entries", "Entries confirmed by an ack quorum", registry
        )
        self.add_frames = PlainCounter("magnetar_ledger_add_frames", "Frames of entries sent to bookies", registry)
        self.lost = counter("lost", "Open ledgers that their writer lost, by reason", "reason")
        # Create the series now, because an alert on its increase would miss the increment that creates it.
        self.lost.labels("fenced")
        self.unreplicated = counter(
            "unreplicated_ranges", "Ranges of entries that a bookie lacked when their ledger was closed"
        )
        self.recoveries = counter("recoveries", "Ledger recoveries by outcome", "outcome")
        self.hedges = counter("read_hedges", "Reads sent to another replica because none had responded in time")
        self.failed_reads = counter("failed_reads", "Reads that no replica could serve")
        self.other_rack_read_bytes = counter(
            "other_rack_read_bytes", "Bytes that a broker with a rack read from bookies outside that rack"
        )
        self.background_wait = counter(
            "background_wait_seconds", "Time that background work waited because live traffic has priority"
        )
        self.ensembles = EnsembleMetrics(registry)
        reports = counter("reports", "Events of ensemble members by kind", "kind")
        self._reports = {kind: reports.labels(kind.name.lower()) for kind in ReportKind}

    @classmethod
    def of(cls, registry: CollectorRegistry) -> LedgerMetrics:
        metrics = _metrics.get(registry)
        if metrics is None:
            metrics = _metrics[registry] = cls(registry)
        return metrics

    def count(self, report: Report) -> None:
        self._reports[report.kind].inc()


_metrics: WeakKeyDictionary[CollectorRegistry, LedgerMetrics] = WeakKeyDictionary()
