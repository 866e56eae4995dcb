"""Paces and logs the attempts of a thread that retries until it is stopped."""

import logging
from math import inf
from time import monotonic

PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 1.0
WARN_EVERY_S = 30.0

log = logging.getLogger("magnetar.celery")


class Retries:
    """Tracks the failures of one activity, which is given as a phrase such as "receive from orders"."""

    def __init__(self, activity: str) -> None:
        self.has_succeeded = False
        self._activity = activity
        self._pause_s = 0.0
        self._warned_s = -inf

    def failed(self, error: Exception) -> float:
        """Returns how long to wait before the next attempt. A single failure is not logged."""
        if self._pause_s and monotonic() >= self._warned_s + WARN_EVERY_S:
            self._warned_s = monotonic()
            log.warning("cannot %s, and will keep trying: %s", self._activity, error)
        self._pause_s = min(PAUSE_S_MAX, 2 * self._pause_s or PAUSE_S_MIN)
        return self._pause_s

    def succeeded(self) -> None:
        if self._warned_s > -inf:
            log.info("can %s again", self._activity)
        self.has_succeeded, self._pause_s, self._warned_s = True, 0.0, -inf
