"""The Prometheus metrics of repair. Bookies in one process share the metrics and differ by a label."""

from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge


class RepairMetrics:
    """The metrics of repair. Obtain an instance with `of`, because a registry accepts each metric only once."""

    def __init__(self, registry: CollectorRegistry) -> None:
        def counter(name: str, text: str, *labels: str) -> Counter:
            return Counter(f"magnetar_repair_{name}", text, ("bookie", *labels), registry=registry)

        def gauge(name: str, text: str, *labels: str) -> Gauge:
            return Gauge(f"magnetar_repair_{name}", text, labels, registry=registry)

        self.copied_bytes = counter("copied_bytes", "Bytes of entries copied to this bookie", "reason")
        self.copied_entries = counter("copied_entries", "Entries copied to this bookie", "reason")
        self.copies = counter("copies", "Copies of ledgers to this bookie, by outcome", "reason", "outcome")
        self.scrubbed_bytes = counter("scrubbed_bytes", "Bytes of entries read and verified by the scrub")
        self.scrub_findings = counter("scrub_findings", "Ledgers in which the scrub found a missing or damaged entry")
        self.last_scrub = Gauge(
            "magnetar_repair_last_scrub_timestamp_seconds",
            "When the last complete scrub of this bookie ended, 0 = none since the process started",
            ("bookie",),
            registry=registry,
        )
        self.rate = gauge("rate_bytes_per_second", "The recent rate of the most urgent background work", "bookie")
        self.limited = gauge("limited", "1 for what limits the rate of that work", "bookie", "by")
        self.remaining = gauge(
            "remaining_seconds", "Estimated time for the copies that are assigned to this bookie", "bookie"
        )
        self.tasks = gauge("tasks", "Copies still to be made, as seen by the elected auditor", "reason")
        self.failing_tasks = gauge("failing_tasks", "Kinds of background tasks that keep failing", "bookie")
        self.unassigned = gauge("unassigned_tasks", "Copies that no bookie can accept")
        self.lost_bookies = gauge("lost_bookies", "Bookies without a session")
        self.under_replicated = gauge(
            "under_replicated_ledgers", "Closed ledgers with fewer copies than configured, as of the last audit"
        )
        self.lacking_racks = gauge(
            "ledgers_lacking_racks", "Closed ledgers in fewer racks than possible, as of the last complete audit"
        )
        self.lacking_hosts = gauge(
            "ledgers_lacking_hosts", "Closed ledgers on fewer hosts than possible, as of the last complete audit"
        )
        self.below_policy = gauge(
            "ledgers_below_policy", "Closed ledgers with fewer copies than their topic's policy demands", "copies"
        )
        self.in_maintenance = gauge("bookies_in_maintenance", "Bookies whose maintenance has not ended")
        self.rebalance_remaining = gauge(
            "rebalance_remaining_bytes", "Bytes that rebalancing has yet to move, as seen by the elected process"
        )
        self.rebalance_problems = gauge("rebalance_problems", "Reasons why rebalancing makes no progress")
        self.balancing_state = gauge("balancing_state", "1 for the current state of automatic balancing", "state")
        self.balancing_skew = gauge("balancing_skew", "The skew of the bookies at the last automatic check")
        self.balancing_skew.set(float("nan"))
        self.balancing_rounds = Counter(
            "magnetar_repair_balancing_rounds", "Rounds of automatic balancing", ("reason",), registry=registry
        )
        self.last_audit = gauge("last_audit_timestamp_seconds", "When this process last completed an audit, 0 = never")

    @classmethod
    def of(cls, registry: CollectorRegistry) -> RepairMetrics:
        metrics = _metrics.get(registry)
        if metrics is None:
            metrics = _metrics[registry] = cls(registry)
        return metrics


_metrics: WeakKeyDictionary[CollectorRegistry, RepairMetrics] = WeakKeyDictionary()
