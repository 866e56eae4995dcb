"""Limits how long a consumer's other topics wait for a higher-priority topic.

The wait ends when the broker reports that it has delivered all messages of the high-priority topic. The broker does not
send this report while it holds messages that only other consumers can receive, so each wait also has a timeout. Each
delivery restarts that timeout, so a high-priority topic that keeps delivering single messages could block the other
topics forever. The total waiting time is therefore limited too. Once that limit is reached, the other topics are
delivered without waiting, for a period equal to the total time that they waited.

Pure: this module does no I/O.
"""

from math import inf

WAITS_MAX = 10
"""The limit on the total waiting time, as a multiple of one full wait."""


class UrgentWait:
    """Tracks the wait for one high-priority topic while its broker may have more messages.

    Args:
        wait_s: The longest wait for each delivery.
    """

    def __init__(self, wait_s: float) -> None:
        self._wait_s = wait_s
        self._began: float | None = None
        self._waited_s = 0.0
        self._paused_until = -inf

    def until(self, now: float) -> float:
        """Returns the time until which the next batch, which belongs to a lower-priority topic, must wait."""
        if now < self._paused_until:
            return now
        if self._began is None:
            self._began = now
        return self._began + self._wait_s

    def delivered(self, now: float) -> None:
        """Records a delivery from the high-priority topic, so that the next wait gets its full timeout."""
        if self._began is None:
            return
        self._waited_s += min(now - self._began, self._wait_s)
        self._began = None
        if self._waited_s >= WAITS_MAX * self._wait_s:
            self._paused_until = now + self._waited_s
            self._waited_s = 0.0
