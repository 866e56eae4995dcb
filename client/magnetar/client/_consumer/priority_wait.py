"""How long the other topics of a consumer wait for a more urgent one. Pure.

The broker reports when it has delivered everything, but not while it has messages that only other consumers can get. So
each wait ends after a time. And as an urgent topic may deliver single messages more often than that, the sum of the
waits is limited, too: then the others go on without waiting for as long.
"""

from __future__ import annotations

from math import inf

WAITS_MAX = 10
"""The limit of the sum, in full waits."""


class UrgentWait:
    """For one topic, from a time at which its broker may have more. `wait_s`: the limit for each delivery."""

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._began: float | None = None
        self._waited_s = 0.0
        self._paused_until = -inf

    def until(self, now: float) -> float:
        """Another topic is next. Returns the time until which it waits."""
        if now < self._paused_until:
            return now
        if self._began is None:
            self._began = now
        return self._began + self._wait_s

    def delivered(self, now: float) -> None:
        """The urgent topic has delivered something: the next wait has its whole time."""
        if self._began is None:
            return
        self._waited_s += min(now - self._began, self._wait_s)
        self._began = None
        if self._waited_s >= WAITS_MAX * self._wait_s:
            self._paused_until = now + self._waited_s
            self._waited_s = 0.0
