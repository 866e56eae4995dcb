"""Token buckets that serve their clients in order.

A bucket has two counters that only grow: the tokens that were charged, and the tokens that were earned as time passed.
A charge always succeeds, and its client waits until the bucket has earned everything up to and including that charge. A
large batch therefore waits in proportion to its size, and smaller batches that arrive later cannot overtake it. A new
rate also applies to clients that are waiting.

Pure: this module does no I/O.
"""

import math
from collections.abc import Iterable, Sequence

BURST_S = 0.5
"""An idle bucket saves up the tokens of this many seconds, and at least one token."""
ROUNDING_S = 0.001
"""A wait that is shorter than this is skipped, because timers are not precise enough for it."""


class Bucket:
    """One rate of one namespace or principal on this broker.

    Attributes:
        limit: The tokens per second for the whole cluster, or 0 for no limit.
        rate: This broker's share of the limit.
        demand: The tokens per second that clients asked for in the last interval, or infinity if they had to wait.
        abandoned: The value of `charged` after the last charge whose client stopped waiting for it.
        prepaid: The value of `charged` after the last charge for a large batch (`prepayment.py`).
    """

    __slots__ = ("_had_debt", "_measured", "abandoned", "charged", "demand", "earned", "limit", "prepaid", "rate")

    def __init__(self) -> None:
        self.limit: float = 0
        self.rate = self.charged = self.abandoned = self.earned = self.demand = self._measured = 0.0
        self.prepaid = 0.0
        self._had_debt = False

    @property
    def burst(self) -> float:
        return max(self.rate * BURST_S, 1.0) if self.limit else math.inf

    def set_limit(self, limit: float) -> None:
        if limit == self.limit:
            return
        was_limited, self.limit, self.rate = bool(self.limit), limit, limit
        if limit and not was_limited:
            self.earned = self.charged + self.burst

    def earn(self, tokens: float) -> None:
        self.earned = min(self.earned + tokens, self.charged + self.burst)

    def charge(self, tokens: float, debt_s_max: float) -> float:
        """Charges the tokens, and returns the new total of charged tokens.

        Tokens are waived if earning back the debt would otherwise take longer than `debt_s_max`.
        """
        if self.limit:
            self.charged += min(tokens, max(self.earned + debt_s_max * self.rate - self.charged, 0.0))
            self._had_debt |= self.charged > self.earned
        return self.charged

    def wait_s(self, total: float) -> float:
        """Returns the time until the total of earned tokens reaches the given total."""
        return max(total - self.earned, 0.0) / self.rate if self.limit else 0.0

    def measure(self, interval_s: float) -> None:
        """Ends an interval and updates `demand`."""
        self.demand = math.inf if self._had_debt else (self.charged - self._measured) / interval_s
        self._measured, self._had_debt = self.charged, self.charged > self.earned


class Meter:
    """The message rate and the byte rate of one direction, which is either publishing or delivery.

    Attributes:
        throttled_s: The total time during which either bucket was in debt, however many clients were waiting.
    """

    __slots__ = ("_now_s", "bytes", "messages", "throttled_s")

    def __init__(self, now_s: float) -> None:
        self.messages = Bucket()
        self.bytes = Bucket()
        self.throttled_s = 0.0
        self._now_s = now_s

    @property
    def is_limited(self) -> bool:
        return bool(self.messages.limit or self.bytes.limit)

    @property
    def debt_s(self) -> float:
        return max(self.messages.wait_s(self.messages.charged), self.bytes.wait_s(self.bytes.charged))

    @property
    def abandoned_debt_s(self) -> float:
        """The time until the buckets have earned the tokens of all abandoned charges."""
        return max(self.messages.wait_s(self.messages.abandoned), self.bytes.wait_s(self.bytes.abandoned))

    def advance(self, now_s: float) -> None:
        """Adds the tokens that were earned up to this time."""
        passed_s, self._now_s = now_s - self._now_s, now_s
        self.throttled_s += min(passed_s, self.debt_s)
        self.messages.earn(passed_s * self.messages.rate)
        self.bytes.earn(passed_s * self.bytes.rate)


class Charge:
    """Messages and bytes that were charged to several meters. The slowest meter determines the wait.

    Args:
        debt_s_max: The most debt that this charge may cause, measured in the seconds needed to earn it back. It is
            needed for clients that cannot be made to wait indefinitely, whose debt could otherwise grow without end and
            block all other clients of the meter.
    """

    __slots__ = ("_totals",)

    def __init__(
        self, meters: Sequence[Meter], messages: float, size_bytes: float, now_s: float, debt_s_max: float = math.inf
    ) -> None:
        self._totals: list[tuple[Meter, Bucket, float, float]] = []
        for meter in meters:
            meter.advance(now_s)
            for bucket, tokens in ((meter.messages, messages), (meter.bytes, size_bytes)):
                if bucket.limit and tokens:
                    self._totals.append((meter, bucket, tokens, bucket.charge(tokens, debt_s_max)))

    def wait_s(self, now_s: float) -> float:
        """Returns the time until the charge is paid at the current rates, or 0 if it is paid."""
        wait_s = 0.0
        for meter, bucket, _, total in self._totals:
            meter.advance(now_s)
            wait_s = max(wait_s, bucket.wait_s(total))
        return wait_s if wait_s >= ROUNDING_S else 0.0

    def abandon(self) -> None:
        """Records that the client has stopped waiting for this charge, although it used the tokens."""
        for _, bucket, _, total in self._totals:
            bucket.abandoned = max(bucket.abandoned, total)

    def refund(self, now_s: float, fraction: float = 1.0) -> None:
        """Gives this fraction of the tokens back to the meters, because they were not used."""
        for meter, bucket, tokens, _ in self._totals:
            meter.advance(now_s)
            bucket.earn(tokens * fraction)


def broker_share(limit: float, other_demands: Iterable[float]) -> float:
    """Returns the part of a limit that this broker may use, given the demands on the other brokers.

    Brokers that need less than an equal share get what they need, and the remaining brokers divide the rest equally.
    """
    demands = sorted(other_demands, reverse=True)
    while demands and demands[-1] < limit / (len(demands) + 1):
        limit -= demands.pop()
    return limit / (len(demands) + 1)
