"""Latencies in an HdrHistogram: any number of them in constant memory, exact to three digits."""

from __future__ import annotations

from typing import Any

from magnetar.cli.framework.command import CommandFailed
from magnetar.cli.servers.installation import server_missing

LATENCY_US_MAX = 3600 * 10**6
DIGITS = 3
PERCENTILES = {"p50": 50.0, "p95": 95.0, "p99": 99.0, "p999": 99.9}


class Latencies:
    """The latencies of calls or messages. Raises CommandFailed if the HdrHistogram library is not installed."""

    def __init__(self) -> None:
        try:
            from hdrh.histogram import HdrHistogram
        except ModuleNotFoundError as error:
            raise CommandFailed(server_missing(error)) from None
        self._histogram: Any = HdrHistogram(1, LATENCY_US_MAX, DIGITS)

    def record(self, latency_s: float, count: int = 1) -> None:
        self._histogram.record_value(min(max(1, round(latency_s * 1e6)), LATENCY_US_MAX), count)

    def __len__(self) -> int:
        return int(self._histogram.get_total_count())

    def figures_ms(self) -> dict[str, float]:
        """Returns the percentiles by name and the maximum, or an empty dict if nothing was recorded."""
        if not len(self):
            return {}
        at = self._histogram.get_value_at_percentile
        figures = {name: at(percentile) / 1e3 for name, percentile in PERCENTILES.items()}
        return {**figures, "max": self._histogram.get_max_value() / 1e3}
