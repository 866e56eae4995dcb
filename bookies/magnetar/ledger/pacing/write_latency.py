"""Counts the writes of a broker that are much slower than usual, which makes bookies slow their background work.

1. Time is divided into slots, and the slowest write of a slot stands for all of them. A write that stalls is the only
   one to be timed meanwhile, so it counts once for each multiple of the limit.
2. The *usual* latency is the median of the 99th percentiles of the last few blocks of slots.
3. While a bookie works faster than its floor, the usual latency may only fall. Otherwise the background work would
   raise its own limit. If writes become slower for another reason, the bookies fall to their floors, and it rises.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections import deque
from math import inf
from statistics import median_low

SLOT_S = 0.01
BLOCK_S = 2.0
BLOCK_SLOTS_MIN = 10
BLOCKS = 5
SLOW_FACTOR = 2.0
SLOW_MARGIN_S = 0.015
"""A write must also take this much longer than usual to be slow.

A single chunk of a copy can delay a write by several milliseconds at any rate, so a smaller margin would keep the rate
near its floor without making producers much faster.
"""
FIRST_USUAL_S = 0.01
STALL_COUNT_MAX = 20
DISTURBED_S = 2.0
"""For this long after fast background work, disks may still be writing its data."""


class WriteLatency:
    """The latency of one broker's writes.

    Attributes:
        writes: How many slots have had a write.
        slow: How many slow writes there have been.
        limit_s: The latency above which a write is slow.
    """

    def __init__(self) -> None:
        self.writes = self.slow = 0
        self._percentiles: deque[float] = deque(maxlen=BLOCKS)
        self._set_usual(FIRST_USUAL_S)
        self._slot_began = self._block_began = self._disturbed_until = -inf
        self._block: list[float] = []

    def observe(self, latency_s: float, now: float) -> None:
        block = self._block
        if 0 <= now - self._slot_began < SLOT_S:
            if latency_s <= block[-1]:
                return
            self.slow -= self._times_slow(block[-1])
            block[-1] = latency_s
        else:
            if not block or (len(block) >= BLOCK_SLOTS_MIN and not 0 <= now - self._block_began < BLOCK_S):
                self._end_block(now)
            self._slot_began = now
            self.writes += 1
            block.append(latency_s)
        self.slow += self._times_slow(latency_s)

    def disturb(self, now: float) -> None:
        """Records that a bookie is working faster than its floor."""
        self._disturbed_until = now + DISTURBED_S

    def _times_slow(self, latency_s: float) -> int:
        return min(int(latency_s / self.limit_s), STALL_COUNT_MAX) if latency_s > self.limit_s else 0

    def _end_block(self, now: float) -> None:
        if block := self._block:
            percentile = sorted(block)[len(block) * 99 // 100]
            if self._block_began >= self._disturbed_until or percentile < self._usual_s:
                self._percentiles.append(percentile)
                self._set_usual(median_low(self._percentiles))
            block.clear()
        self._block_began = now

    def _set_usual(self, usual_s: float) -> None:
        self._usual_s = usual_s
        self.limit_s = max(SLOW_FACTOR * usual_s, max(0.0, usual_s) + SLOW_MARGIN_S)
