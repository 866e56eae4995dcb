"""Decides which series keep growing. Pure.

All samples are taken at the same point of a repeated workload, so the retained data is the same in each. The first half
of a run fills the retention periods, and is ignored. A series grows if each of PARTS parts of the second half has a
higher minimum than the part before, if the minimum rises by at least ITEMS_MIN in all, and if the maximum rises too.

A short run has too few samples to tell a slow leak from noise. Each of its samples is a part, so it finds only series
that grow in every cycle.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise

PARTS = 3
SHORT_CYCLES_MAX = 24
ITEMS_MIN = 4
BYTES_PER_ITEM = 8
"""Records become a few bytes longer as their numbers get more digits."""


def growing(samples: Sequence[Mapping[str, int]]) -> dict[str, list[int]]:
    """Returns the values of the series that have not levelled off. There is one sample for each cycle."""
    half = len(samples) // 2
    assert half > ITEMS_MIN, "the run is too short to be judged"
    size = 1 if len(samples) <= SHORT_CYCLES_MAX else half // PARTS
    found = {}
    for series in sorted(samples[-1]):
        values = [sample.get(series, 0) for sample in samples]
        judged = values[-(half // size * size) :]
        parts = [judged[start : start + size] for start in range(0, len(judged), size)]
        lows = [min(part) for part in parts]
        if max(parts[-1]) <= max(parts[0]):
            continue
        items = (lows[-1] - lows[0]) / (BYTES_PER_ITEM if series.startswith("bytes") else 1)
        if items >= ITEMS_MIN and all(before < after for before, after in pairwise(lows)):
            found[series] = values
    return found
