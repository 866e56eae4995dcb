"""Decides whether a fair queue starves a small tenant. Pure.

It counts the large tenant's jobs that start while a small tenant's job waits. Unlike a time, that number does not grow
when a fault stops the whole queue.
"""

from collections.abc import Callable, Hashable

AHEAD_MAX = 32


class Turns:
    """`report` is called with the kind and the details of a problem.

    Attributes:
        most_ahead: The most jobs of the large tenant that have started while one job waited.
    """

    def __init__(self, report: Callable[[str, str], None]) -> None:
        self.most_ahead = 0
        self._report = report
        self._unconfirmed: set[Hashable] = set()
        self._ahead: dict[Hashable, int] = {}

    def sending(self, job: Hashable) -> None:
        self._unconfirmed.add(job)

    def confirmed(self, job: Hashable) -> None:
        """The job waits from now on, unless it has started before its confirmation arrived."""
        if job in self._unconfirmed:
            self._unconfirmed.remove(job)
            self._ahead[job] = 0

    def small_started(self, job: Hashable) -> None:
        self._unconfirmed.discard(job)
        self._ahead.pop(job, None)

    def large_started(self) -> None:
        for job in self._ahead:
            self._ahead[job] += 1
            self.most_ahead = max(self.most_ahead, self._ahead[job])
            if self._ahead[job] == AHEAD_MAX + 1:
                self._report("a small tenant starved", f"more than {AHEAD_MAX} jobs started before {job}")
