"""Decides over how many bookies a broker spreads its shards.

The width starts at 0, which stands for a single ensemble. It multiplies while bookies are saturated. If that makes no
difference, as on a disk that all bookies share, it returns to its former value, and the next attempt has to wait. After
minutes with room to spare, it shrinks by one ensemble at a time.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf

SETTLE_S = 4.0
"""After shards have moved, the reports of the bookies need this long to show the effect."""
GAIN_MIN = 1.1
RETRY_S = 60.0
RETRY_MAX_S = 3600.0
SLACK_S = 300.0
SHRINK_S = 60.0
SLACK_SHARE = 0.6
"""The remaining bookies must stay below this fraction of the rate at which a bookie was last saturated."""


@dataclass(frozen=True, slots=True)
class _Attempt:
    former_width: int
    former_members: frozenset[str]
    rates: Mapping[str, float]


class Width:
    """The width of one broker.

    Attributes:
        bookies: How many bookies share the shards, or 0 for a single ensemble.
    """

    def __init__(self) -> None:
        self.bookies = 0
        self._attempt: _Attempt | None = None
        self._settled_at = self._retries_at = self._shrinks_at = -inf
        self._retry_s = RETRY_S
        self._limit_bytes_per_s = 0.0

    @property
    def limit_bytes_per_s(self) -> float:
        """The rate at which a bookie was last saturated, or infinity if a single ensemble is enough."""
        return self._limit_bytes_per_s if self.bookies else inf

    def is_settled(self, now: float) -> bool:
        return now >= self._settled_at

    def may_grow(self, now: float) -> bool:
        return now >= self._retries_at

    def shards_moved(self, now: float) -> None:
        self._settled_at = now + SETTLE_S

    def bookie_joined(self) -> None:
        self._retries_at, self._retry_s = -inf, RETRY_S

    def note_saturation(self, bytes_per_s: float, now: float) -> None:
        self._limit_bytes_per_s, self._shrinks_at = bytes_per_s, now + SLACK_S

    def grow(self, bookies: int, in_use: Collection[str], rates: Mapping[str, float]) -> None:
        """Starts an attempt with more bookies. `rates` has the bytes per second that each bookie takes so far."""
        self._attempt, self.bookies = _Attempt(self.bookies, frozenset(in_use), rates), bookies

    def give_up(self) -> None:
        """Returns to the width before the attempt."""
        if self._attempt is not None:
            self.bookies, self._attempt = self._attempt.former_width, None

    def conclude(
        self, members: Collection[str], saturated: Collection[str], rates: Mapping[str, float], now: float
    ) -> None:
        """Ends an attempt that has settled. It has failed if most members are saturated without any gain."""
        if (attempt := self._attempt) is None:
            return
        names = attempt.former_members.union(members)
        before, after = (sum(some.get(name, 0.0) for name in names) for some in (attempt.rates, rates))
        if 2 * sum(name in saturated for name in members) > len(members) and after < GAIN_MIN * before:
            self.give_up()
            self._retries_at, self._retry_s = now + self._retry_s, min(2 * self._retry_s, RETRY_MAX_S)
        else:
            self._attempt, self._retry_s = None, RETRY_S

    def shrink_if_due(self, own: Mapping[str, float], others_bytes_per_s: float, step: int, now: float) -> None:
        """Drops `step` bookies if the others have room for their writes.

        Args:
            own: The bytes per second that this broker writes to each bookie.
            others_bytes_per_s: What an average member takes from other brokers.
        """
        remaining = max(step, self.bookies - step)
        has_room = sum(own.values()) / remaining + others_bytes_per_s <= SLACK_SHARE * self._limit_bytes_per_s
        if not has_room:
            self._shrinks_at = max(self._shrinks_at, now + SHRINK_S)
        elif self.bookies and now >= self._shrinks_at:
            self.bookies, self._shrinks_at = remaining if remaining > step else 0, now + SHRINK_S
