"""Decides whether the next commit may block the event loop: only while the disk is fast. Pure.

Reads, and the renewal of the bookie's lease, wait for such a commit. So the first slow one sends those after it to a
thread, until some were short again: the slower it was, the more. On a busy machine some commits in a hundred are a
little slow, and a long wait after each of them would keep most commits in the thread.
"""

from __future__ import annotations

from math import ceil

SHORT_S = 0.002
SHORT_COMMITS = 32
"""The most short commits that it takes. A disk that is slow once a second keeps the loop waiting once for each."""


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
