"""Finds the rate at which a bookie's background work does not slow down producers.

Brokers time their writes until the ack quorum has confirmed them, and report how many were much slower than usual (see
`ledger/pacing/write_latency.py`). That time includes the disks, event loops, links and CPUs of all servers that a
producer waits for, and leaves out a slow replica that nobody waits for. After each STEP_S, the first of these applies:

1. If a broker does not report, the rate is FLOOR.
2. If nothing has been written for IDLE_S, the rate is UNLIMITED.
3. If more than SLOW_SHARE of the writes were slow, the rate falls to half of what the work has used, or to FLOOR.
4. Otherwise the rate rises: quickly until it has fallen for the first time, and slowly after that.

Rates are in bytes of copies per second. Other work is converted to that unit (see `pacer.py`).

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from math import inf

from magnetar.metadata.model.records import COPY_BYTES_PER_S

FLOOR = float(COPY_BYTES_PER_S)
UNLIMITED = 1e12
FIRST_RATE = 4 * FLOOR
STEP_S = 0.25
FAST_GROWTH = 2.0
SLOW_GROWTH = 1.15
HEADROOM = 2.0
"""The rate does not rise above this multiple of what the work uses, because such a rate has not been tested."""
SLOW_SHARE = 0.01
SLOW_BURST = 2.0
"""This many slow writes are tolerated after a calm period, because some writes are slow without any background work."""
IDLE_S = 2.0
IDLE_AFTER_SLOW_S = 10.0
"""After slow writes, a silence may mean that writes hang."""


class RateController:
    """Call `report` and `spend` as things happen, and `step` at any time.

    Attributes:
        rate: The current limit.
    """

    def __init__(self) -> None:
        self._live_until = -inf
        self.restart(0.0)

    def restart(self, now: float) -> None:
        """Forgets the rate, because it was found for work that has ended."""
        self.rate = FIRST_RATE if now < self._live_until else UNLIMITED
        self._growth = FAST_GROWTH
        self._tolerated = SLOW_BURST
        self._has_just_fallen = False
        self._used_before = 0.0
        self._begin_step(now)

    def report(self, writes: int, slow: int, now: float) -> None:
        """Counts the writes that a broker has timed since its previous report, and the slow ones among them."""
        self._writes += writes
        self._slow += slow
        if writes:
            self._live_until = max(self._live_until, now + (IDLE_AFTER_SLOW_S if slow else IDLE_S))

    def spend(self, cost: float) -> None:
        self._spent += cost

    def step(self, now: float, *, is_measured: bool) -> None:
        """Adjusts the rate. `is_measured` says whether all brokers report."""
        if not is_measured:
            self.rate = FLOOR
        if now < self._began + STEP_S:
            return
        # Chunks are large, so a single step may have seen none of them.
        latest = self._spent / (now - self._began)
        used, self._used_before = max(latest, (latest + self._used_before) / 2), latest
        if is_measured:
            self.rate = self._next_rate(used) if now < self._live_until else UNLIMITED
        self._begin_step(now)

    def _next_rate(self, used: float) -> float:
        if self._has_just_fallen:
            self._has_just_fallen = False  # These reports still describe the former rate.
            return self.rate
        tolerated = self._tolerated + SLOW_SHARE * self._writes - self._slow
        self._tolerated = min(max(0.0, tolerated), SLOW_BURST)
        if tolerated < 0:
            self._growth, self._has_just_fallen = SLOW_GROWTH, True
            return max(FLOOR, min(self.rate, used) / 2)
        tested = max(FLOOR, HEADROOM * used)
        if self.rate >= UNLIMITED:
            return max(FIRST_RATE, tested)
        return self.rate if self._slow else max(self.rate, min(self.rate * self._growth, tested))

    def _begin_step(self, now: float) -> None:
        self._began, self._spent = now, 0.0
        self._writes = self._slow = 0
