"""Samples which slots of a busy shard receive its traffic, so that a split can divide the traffic evenly.

A slot is the 16-bit hash of a message key. Older traffic has less weight: its weight halves every HALF_LIFE_US. Quiet
shards are not sampled, because a broker may have thousands of them. Batches without keys are not counted, because their
producers spread them across all shards.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from magnetar.catalog.policy import DEFAULT

BUSY_BYTES_PER_S = 1_600_000
BUSY_BATCHES_PER_S = 350
"""A shard is sampled if it reaches either of these rates, each a tenth of the rate that triggers a split.

Both rates scale with the policy's `split_above`. Otherwise a shard that splits at a lower rate would have no sample of
its busy keys.
"""

WINDOW_US = 1_000_000
"""The window over which the traffic rate is measured."""

INTERVAL_US = 20_000
SLOTS_PER_BATCH_MAX = 50
"""How often a batch is sampled, and how many of its messages are used. Sampling takes about 0.1% of a broker's time."""

SLOTS_KEPT = 4_096
HALF_LIFE_US = 60 * 1_000_000
OBSERVATIONS_MIN = 1_000
"""Minimum number of observations for the sample to be meaningful."""


class Division(NamedTuple):
    """Where to split a shard: the first slot of every part except the first, and each part's share of the traffic."""

    first_slots: list[int]
    shares: list[float]


class SlotSample:
    """A weighted sample of the slots that receive one shard's traffic. `split_above` comes from the topic's policy."""

    __slots__ = (
        "_batches",
        "_began_us",
        "_bytes",
        "_is_busy",
        "_next_us",
        "_observations",
        "_unit_us",
        "_unsampled_bytes",
        "_weights",
        "split_above",
    )

    def __init__(self) -> None:
        self.split_above = DEFAULT.scaling.split_above
        self._weights: dict[int, float] = {}
        self._observations = 0
        self._unit_us = 0
        """The reference time for weights. A byte stored at this time has a weight of 1, and later bytes weigh more."""
        self._began_us = 0
        self._bytes = self._batches = self._unsampled_bytes = 0
        self._next_us = 0
        self._is_busy = False

    def stored(self, now_us: int, batches: int, size_bytes: int) -> bool:
        """Counts batches that were stored. Returns whether to `add` the slots of one of them."""
        self._batches += batches
        self._bytes += size_bytes
        self._unsampled_bytes += size_bytes
        elapsed_us = now_us - self._began_us
        if elapsed_us >= WINDOW_US:
            scale = elapsed_us / 1e6 * self.split_above / DEFAULT.scaling.split_above
            self._is_busy = self._bytes >= BUSY_BYTES_PER_S * scale or self._batches >= BUSY_BATCHES_PER_S * scale
            self._began_us, self._bytes, self._batches = now_us, 0, 0
        return self._is_busy and now_us >= self._next_us

    def add(self, slots: Sequence[int], now_us: int) -> None:
        """Samples the slots of one batch's messages, which represent all bytes stored since the previous sample.

        `slots` is empty if the batch has no keys.
        """
        self._next_us = now_us + INTERVAL_US
        size_bytes, self._unsampled_bytes = self._unsampled_bytes, 0
        if not slots:
            return
        some = slots[:: -(-len(slots) // SLOTS_PER_BATCH_MAX)]
        self._observations += len(some)
        if now_us - self._unit_us > 10 * HALF_LIFE_US:
            self._fade(now_us)
        weight = size_bytes / len(some) * 2.0 ** ((now_us - self._unit_us) / HALF_LIFE_US)
        weights = self._weights
        for slot in some:
            weights[slot] = weights.get(slot, 0.0) + weight
        if len(weights) > 2 * SLOTS_KEPT:
            heaviest = sorted(weights.items(), key=lambda item: item[1], reverse=True)[:SLOTS_KEPT]
            self._weights = dict(heaviest)

    def _fade(self, now_us: int) -> None:
        """Rescales the weights to the current time, so that the numbers stay small."""
        factor = 2.0 ** (max(-1000.0, (self._unit_us - now_us) / HALF_LIFE_US))
        self._weights = {slot: weight * factor for slot, weight in self._weights.items()}
        self._unit_us = now_us

    def division(self, first_slot: int, last_slot: int, parts: int) -> Division | None:
        """Divides the slots into at most `parts` parts with roughly equal traffic.

        A slot with at least half of the traffic gets a part of its own. Returns None if the sample is too small or the
        slots cannot be divided.
        """
        total = sum(self._weights.values())
        if self._observations < OBSERVATIONS_MIN or total <= 0.0 or first_slot == last_slot:
            return None
        hottest = max(self._weights, key=self._weights.__getitem__)
        is_hot = self._weights[hottest] >= total / 2
        wanted = [hottest, hottest + 1] if is_hot else self._equal_parts(total, parts)
        bounds = sorted({slot for slot in wanted if first_slot < slot <= last_slot})
        return Division(bounds, self.traffic_fractions([first_slot, *bounds, last_slot + 1])) if bounds else None

    def traffic_fractions(self, bounds: Sequence[int]) -> list[float]:
        """Returns the share of the traffic between consecutive bounds, or all zeros if the sample is too small."""
        total = sum(self._weights.values())
        if self._observations < OBSERVATIONS_MIN or total <= 0.0:
            return [0.0] * (len(bounds) - 1)
        return [
            sum(weight for slot, weight in self._weights.items() if first <= slot < end) / total
            for first, end in pairwise(bounds)
        ]

    def _equal_parts(self, total: float, parts: int) -> list[int]:
        """Returns the slot boundaries that best divide the traffic equally, rounding each to the nearer slot edge."""
        bounds: list[int] = []
        below = 0.0
        for slot, weight in sorted(self._weights.items()):
            while len(bounds) < parts - 1 and below + weight >= (target := total * (len(bounds) + 1) / parts):
                bounds.append(slot if target - below < below + weight - target else slot + 1)
            below += weight
        return bounds
