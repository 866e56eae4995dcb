"""Decides whether the next commit may block the event loop, which is only allowed while the disk is fast.

Committing on the event loop saves a switch to a thread, but reads and the renewal of the bookie's lease have to wait
meanwhile. After the first slow commit, commits therefore run in a thread until enough of them have been fast again. The
required number grows with the duration of the slow commit. A fixed, large number would not work: on a busy machine a
few percent of the commits are slightly slow, so most commits would run in the thread.

Pure: this module does no I/O.
"""

from math import ceil

SHORT_S = 0.002
SHORT_COMMITS = 32
"""The number of fast commits required, at startup and after a stall, before commits run on the event loop."""


class CommitTimes:
    """Tracks whether recent commits were fast."""

    def __init__(self) -> None:
        self._wanted = SHORT_COMMITS
        """The number of fast commits still required: one for each SHORT_S that the slow commits took."""

    @property
    def are_short(self) -> bool:
        return self._wanted == 0

    def add(self, duration_s: float) -> None:
        if duration_s > SHORT_S:
            self._wanted = min(self._wanted + ceil(duration_s / SHORT_S), SHORT_COMMITS)
        elif self._wanted:
            self._wanted -= 1
