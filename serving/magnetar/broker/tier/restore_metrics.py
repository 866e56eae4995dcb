"""Metrics for the restores from an archive and to an earlier time."""

from collections.abc import Iterator
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, Counter, Gauge

from magnetar.v1.archive_pb2 import ArchiveReport


class RestoreMetrics:
    def __init__(self, registry: CollectorRegistry) -> None:
        self._reports: dict[int, ArchiveReport] = {}
        self.running = Gauge(
            "magnetar_broker_running_restores", "Restores of topics and subscriptions", registry=registry
        )
        self.running.set_function(lambda: len(self._reports))
        self.waiting = Gauge("magnetar_broker_waiting_restores", "Restores that wait for disk space", registry=registry)
        self.waiting.set_function(lambda: sum(bool(report.waiting) for report in list(self._reports.values())))
        self.ended = Counter("magnetar_broker_restores", "Ended attempts to restore", ["outcome"], registry=registry)
        self._finished, self._stopped = self.ended.labels("finished"), self.ended.labels("stopped")

    @contextmanager
    def measuring(self, report: ArchiveReport, *, dry_run: bool) -> Iterator[None]:
        """Counts the attempt that runs in the block, unless it is a dry run."""
        if dry_run:
            yield
            return
        self._reports[id(report)] = report
        try:
            with self._stopped.count_exceptions(BaseException):
                yield
            self._finished.inc()
        finally:
            del self._reports[id(report)]
