"""Decides whether the next commit may block the event loop: only while the disk is fast. Pure.

Reads, and the renewal of the bookie's lease, wait for such a commit. So the first slow one sends those after it to a
thread, until enough of them were short again. The number grows with the time that the slow commit took: on a busy
machine a few commits in a hundred are slightly slow, and a high number for each would keep most commits in the thread.
"""

from __future__ import annotations

from math import ceil

SHORT_S = 0.002
SHORT_COMMITS = 32
"""Short commits that are needed at the start, and after a stall. The next stall then blocks the loop again."""


class CommitTimes:
    """How long the last commits took."""

    def __init__(self) -> None:
        self._wanted = SHORT_COMMITS
        """Short commits that are still needed: one for each SHORT_S that slow ones took."""

    @property
    def are_short(self) -> bool:
        return self._wanted == 0

    def add(self, duration_s: float) -> None:
        if duration_s > SHORT_S:
            self._wanted = min(self._wanted + ceil(duration_s / SHORT_S), SHORT_COMMITS)
        elif self._wanted:
            self._wanted -= 1
