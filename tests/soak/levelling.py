"""Decides whether the use of a resource has levelled off. Pure.

The first third of a run fills caches and retention, and is ignored. A series still grows if both of these hold:

1. The median of the last third exceeds that of the middle third by more than 3% plus the resource's tolerance.
2. The lower quartile of the last third exceeds the upper quartile of the middle third. Use that only swings, as disk
   use does between compactions, overlaps more than that.

A bookie's RocksDB caches and memtables take about 9 MB more until it has stored some 35,000 ledgers, which can take the
whole hour. Repeat a run that fails only for that much with `MINUTES=180` before you look for a leak.

A broker's memory can also rise for a while, because closed shards wait for a garbage collection. A leak would raise the
lowest values of `malloc_bytes.used` or `blocks` in the broker's probe.
"""

from collections.abc import Mapping, Sequence
from statistics import quantiles

GROWTH_MAX = 1.03
TOLERANCES = {
    "memory": 2 << 20,
    "tasks": 8,
    "threads": 4,
    "descriptors": 4,
    "keys": 8,
    "records": 4 << 10,
    "disk": 8 << 20,
}
"""By resource. Memory, records and disk are in bytes."""
SAMPLES_MIN = 5
"""In each third."""
FULLEST_BOOKIE, OTHER_BOOKIES = "disk fullest bookie", "disk other bookies"

Sample = Mapping[str, float]
"""Values by series, whose name is a resource, a space and its user. A value that could not be measured is left out."""


def by_rank(disk_bytes: Sequence[int]) -> dict[str, int]:
    """Returns the series for the disk use of the bookies.

    Brokers write to a few bookies at a time, and those use about twice as much disk as the others. A series for each
    bookie would therefore grow whenever the writes move to that bookie.
    """
    return {FULLEST_BOOKIE: max(disk_bytes), OTHER_BOOKIES: sum(disk_bytes) - max(disk_bytes)}


def thirds(samples: Sequence[Sample], series: str) -> list[list[float]]:
    parts = (samples[len(samples) * third // 3 : len(samples) * (third + 1) // 3] for third in range(3))
    return [[sample[series] for sample in part if series in sample] for part in parts]


def growth(samples: Sequence[Sample], series: str) -> str | None:
    """Returns why the series has not levelled off, or None if it has."""
    _, middle, last = thirds(samples, series)
    if min(len(middle), len(last)) < SAMPLES_MIN:
        return "too few samples"
    (_, before, upper), (lower, after, _) = quantiles(middle), quantiles(last)
    if after > before * GROWTH_MAX + TOLERANCES[series.partition(" ")[0]] and lower > upper:
        return f"the median grew from {before:,.0f} to {after:,.0f}"
    return None
