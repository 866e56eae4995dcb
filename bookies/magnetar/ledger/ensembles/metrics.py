"""Prometheus metrics of a broker's current ensembles."""

from prometheus_client import CollectorRegistry, Counter, Gauge


class EnsembleMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self.moves = Counter(
            "magnetar_ledger_moves",
            "Open ledgers that were ended so that their shard uses other bookies",
            ["reason"],
            registry=registry,
        )
        self.bookies_in_use = Gauge(
            "magnetar_ledger_bookies_in_use", "Bookies to which the broker is writing messages", registry=registry
        )
        self.slow_bookies = Gauge(
            "magnetar_ledger_slow_bookies", "Bookies that the broker avoids because they are slow", registry=registry
        )
