"""Paces all background work of one bookie, with the reports of the brokers (see `controller.py`).

The most urgent kind of work that is running gets the controller's rate. The other kinds continue at their floors.

Bookies cannot call brokers. Each broker therefore keeps one report in flight, and sends the next when the bookie
responds. An idle bookie holds the response back until it has work, so the controller starts with current reports.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from math import inf

from magnetar.ledger.pacing.controller import FLOOR, STEP_S, UNLIMITED, RateController
from magnetar.ledger.pacing.recent_rate import RecentRate
from magnetar.ledger.pacing.throttle import Throttle
from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import Pace, TimedWrites
from magnetar.metadata.model.records import CopyReason

REPORT_S = 0.2
IDLE_REPORT_S = 3.0
"""The longest time for which a response is held back. A broker's call times out after five seconds."""
BRIEF_S = 0.05
"""Brokers do not learn of work that ends within this time, such as a search for garbage that finds none."""
SILENT_S = 1.5
"""A broker does not report if its next report has not arrived this long after the response."""
LINGER_S = 1.0
"""Work still counts as running for this long after it has asked for its rate."""
RESTART_S = 3.0
"""After a pause of this length, the rate is found anew."""
REWRITING_COST_PER_S = 4 * FLOOR
"""At the floor, the store spends a quarter of the time on rewriting."""

CLIENTS = "clients"
UNMEASURED = "unmeasured"
THROTTLE = "throttle"
CAPACITY = "capacity"
LIMITS = CLIENTS, UNMEASURED, THROTTLE, CAPACITY


class Work(IntEnum):
    """The kinds of background work, the most urgent first."""

    REPAIR = 1
    DRAIN = 2
    REBALANCE = 3
    REWRITE = 4
    SCRUB = 5


def work_of(reason: CopyReason) -> Work:
    if reason is CopyReason.REBALANCE:
        return Work.REBALANCE
    return Work.DRAIN if reason is CopyReason.DRAINING else Work.REPAIR


class Pacer:
    """The pace of one bookie.

    Attributes:
        brokers: Returns the brokers that must report. Without any, the bookie's own live traffic means the floor.
        unchecked: How many ledgers a bookie that has lost data has yet to check.
    """

    def __init__(self, priority: Priority | None = None) -> None:
        self.brokers: Callable[[], Collection[str]] = tuple
        self.unchecked = 0
        self._priority = priority or Priority()
        self._now = asyncio.get_running_loop().time
        self._controller = RateController()
        self._throttles = {work: Throttle(FLOOR, 0.0) for work in Work}
        self._running: Counter[Work] = Counter()
        self._lingers_until = dict.fromkeys(Work, -inf)
        self._worked_at = self._stepped_at = -inf
        self._has_begun = asyncio.Event()
        self._is_closed = False
        self._due_at: dict[str, float] = {}
        """When each broker's next report is overdue."""
        self._is_measured = True
        self._limit = CAPACITY, -inf
        """What the most urgent work has last waited for, and until when that counts."""
        self._bytes, self._copies = RecentRate(0.0), RecentRate(0.0)

    def close(self) -> None:
        """Responds to the reports that are held back."""
        self._is_closed = True
        self._has_begun.set()

    # --- for the work ---

    @contextmanager
    def doing(self, work: Work) -> Iterator[None]:
        self._advance()
        self._running[work] += 1
        try:
            yield
        finally:
            self._running[work] -= 1
            self._worked_at = self._now()

    def rate(self, work: Work, floor: float = FLOOR) -> float:
        """Returns the limit of this kind of work, in bytes of copies per second."""
        self._advance()
        first = self._most_urgent()
        return max(floor, self._controller.rate) if first is None or work <= first else floor

    def measured_rate(self) -> float:
        return self._bytes.per_s(self._now())

    def count(self, work: Work, size_bytes: int, copies: float = 0.0) -> None:
        """Records progress. `copies` may be the fraction of a ledger that was copied."""
        now = self._now()
        self._copies.add(copies, now)
        if work is self._most_urgent():
            self._bytes.add(size_bytes, now)

    async def pay(
        self, work: Work, cost: float, floor: float = FLOOR, ceiling: Callable[[], Throttle | None] = lambda: None
    ) -> None:
        """Charges the cost, and returns when the work may continue.

        Args:
            ceiling: Returns the throttle for an operator's limit, which the caller has charged.
        """
        throttle = self._throttles[work]
        while True:
            rate, now = self.rate(work, floor), self._now()
            self._lingers_until[work] = now + LINGER_S
            throttle.set_rate(rate, now)
            throttle.spend(cost, now)
            own_s, operator_s = throttle.wait_s(now), 0.0 if (limit := ceiling()) is None else limit.wait_s(now)
            if rate >= UNLIMITED:
                own_s = 0.0
            if work is self._most_urgent():
                self._controller.spend(cost)
                if own_s or operator_s:
                    self._limit = THROTTLE if operator_s >= own_s else CLIENTS, now + LINGER_S
            if not own_s and not operator_s:
                return
            cost = 0.0
            await asyncio.sleep(min(max(own_s, operator_s), STEP_S))

    def rewriting_pause_factor(self) -> float:
        """Returns for how long the store must pause after a step of rewriting, relative to the step's duration."""
        return max(0.0, REWRITING_COST_PER_S / self.rate(Work.REWRITE) - 1)

    # --- for the brokers ---

    async def exchange(self, broker: str, timed: TimedWrites) -> Pace:
        """Takes a broker's report, and returns the pace when the next report is wanted."""
        now = self._now()
        self._controller.report(timed.writes, timed.slow, now)
        if broker not in self._due_at:
            self._due_at = {name: due for name, due in self._due_at.items() if due > now}
        self._due_at[broker] = now + IDLE_REPORT_S + REPORT_S + SILENT_S
        if self._most_urgent() is None and not self._is_closed:
            self._has_begun.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_REPORT_S):
                    await self._has_begun.wait()
                    await asyncio.sleep(0 if self._is_closed else BRIEF_S)
        elif not self._is_closed:
            self._advance()
            await asyncio.sleep(REPORT_S)
        self._due_at[broker] = self._now() + SILENT_S
        return self.pace()

    def pace(self) -> Pace:
        work, now = self._most_urgent(), self._now()
        if work is None:
            return Pace(unchecked=self.unchecked)
        limit, until = self._limit
        if work is Work.REWRITE:
            limit = CLIENTS if self._controller.rate < REWRITING_COST_PER_S else CAPACITY
        elif now >= until:
            limit = CAPACITY
        if limit == CLIENTS and not self._is_measured:
            limit = UNMEASURED
        bytes_per_s = 0 if work is Work.REWRITE else round(self._bytes.per_s(now))
        is_above_floor = self._controller.rate > FLOOR and (limit != THROTTLE or bytes_per_s > FLOOR)
        return Pace(work.name.lower(), limit, bytes_per_s, self._copies.per_s(now), is_above_floor, self.unchecked)

    def _most_urgent(self) -> Work | None:
        now = self._now()
        for work, until in self._lingers_until.items():
            if self._running.get(work) or now < until:
                return work
        return None

    def _advance(self) -> None:
        """Lets the controller take a step if one is due. Only call this for work that is running or about to run."""
        now, controller = self._now(), self._controller
        first = self._most_urgent()
        if first is None and now - self._worked_at > RESTART_S:
            controller.restart(now)
            self._bytes, self._copies = RecentRate(now), RecentRate(now)
        elif first is Work.REWRITE:
            controller.spend(min(controller.rate, REWRITING_COST_PER_S) * (now - self._worked_at))
        self._worked_at = now
        self._has_begun.set()
        if now >= self._stepped_at + STEP_S / 10:
            self._stepped_at, self._is_measured = now, self._do_all_report(now)
        controller.step(now, is_measured=self._is_measured)

    def _do_all_report(self, now: float) -> bool:
        if brokers := self.brokers():
            return all(self._due_at.get(broker, now) > now for broker in brokers)
        return any(due > now for due in self._due_at.values()) or not self._priority.has_live_traffic
