"""A histogram of latencies: any number of them in bounded memory, exact to three digits."""

import math
from bisect import bisect_left
from collections import Counter
from itertools import accumulate

LATENCY_US_MAX = 3600 * 10**6
SIGNIFICANT_BITS = 11
"""A bucket is at most 1/1024 of its value wide, so there are fewer than 24,000 buckets."""
PER_MILLE = {"p50": 500, "p95": 950, "p99": 990, "p999": 999, "max": 1000}


class Latencies:
    """The latencies of calls or messages."""

    def __init__(self) -> None:
        self._counts: Counter[int] = Counter()  # By the highest latency of the bucket, in microseconds.

    def record(self, latency_s: float, count: int = 1) -> None:
        latency_us = min(max(1, round(latency_s * 1e6)), LATENCY_US_MAX)
        width_us = 1 << max(0, latency_us.bit_length() - SIGNIFICANT_BITS)
        self._counts[latency_us | (width_us - 1)] += count

    def __len__(self) -> int:
        return self._counts.total()

    def figures_ms(self) -> dict[str, float]:
        """Returns the percentiles by name and the maximum, or an empty dict if nothing was recorded."""
        if not (total := len(self)):
            return {}
        buckets = sorted(self._counts)
        ranks = list(accumulate(self._counts[bucket] for bucket in buckets))
        return {
            name: buckets[bisect_left(ranks, math.ceil(total * share / 1000))] / 1e3
            for name, share in PER_MILLE.items()
        }
