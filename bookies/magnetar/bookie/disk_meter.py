"""Measures the commits of a bookie for its `DiskLoad`, by which brokers place their segments.

Pure: the current time, in seconds, is passed as the argument `now`.
"""

from dataclasses import dataclass
from math import inf

from magnetar.ledger.transport.bookie_rpc import SMALL_COMMIT_BYTES, DiskLoad

WINDOW_S = 1.0
SYNC_VALID_S = 5.0
TEST_PAUSE_S = 2.0
"""A test commit is made only if no small commit has ended for this long, however many brokers ask for one."""
STUCK_S = 2.0
"""A commit that has taken this long counts as a small one, whatever its size."""


@dataclass(slots=True)
class _Window:
    began: float
    busy_s: float = 0.0
    commits: int = 0
    size_bytes: int = 0
    sync_s: float = inf


class DiskMeter:
    """The load of the current window and the one before it. A window ends with a commit, or while none is running."""

    def __init__(self, now: float) -> None:
        self._previous, self._current = _Window(now), _Window(now)
        self._running_since = inf
        self._sync_s, self._synced_at = inf, -inf

    def begin(self, now: float) -> None:
        self._advance(now)
        self._running_since = now

    def end(self, size_bytes: int, now: float) -> None:
        window, duration_s = self._current, now - self._running_since
        self._running_since = inf
        window.busy_s += duration_s
        window.commits += 1
        window.size_bytes += size_bytes
        if size_bytes <= SMALL_COMMIT_BYTES:
            self._sync_s = window.sync_s = min(window.sync_s, duration_s)
            self._synced_at = now

    def needs_test(self, now: float) -> bool:
        return now - self._synced_at >= TEST_PAUSE_S

    def load(self, now: float, idle_s: float) -> DiskLoad:
        running_s = max(0.0, now - self._running_since)
        if self._running_since == inf:
            self._advance(now)
        previous, current = self._previous, self._current
        ended_busy_s, elapsed_s = previous.busy_s + current.busy_s, max(WINDOW_S, now - previous.began)
        sync_s = self._sync_s if now - self._synced_at <= SYNC_VALID_S else None
        if sync_s is not None and self._synced_at >= current.began >= now - WINDOW_S:
            sync_s = min(sync_s, previous.sync_s) if current.began - previous.began < SYNC_VALID_S else sync_s
        return DiskLoad(
            busy_share=min(1.0, (ended_busy_s + running_s) / elapsed_s),
            bytes_per_s=round((previous.size_bytes + current.size_bytes) / max(WINDOW_S, elapsed_s - running_s)),
            commit_s=max(running_s, ended_busy_s / max(1, previous.commits + current.commits)),
            sync_s=running_s if running_s >= STUCK_S else sync_s,
            idle_s=idle_s,
        )

    def _advance(self, now: float) -> None:
        if now - self._current.began >= WINDOW_S:
            self._previous, self._current = self._current, _Window(now)
