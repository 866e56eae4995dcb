"""Detects that the cluster is unresponsive, so that a run reports it within seconds and can stop without waiting.

Stopping during an outage loses nothing: the next run rereads every row whose results were not committed.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager

RESPONSE_S = 3.0
"""A cluster that is silent for this long is considered unavailable. It normally responds in milliseconds."""

CLOSE_S = 1.0
"""How long a stopping run waits for its consumers and producers, which close once everything is confirmed."""

REPORT_S = 60.0
"""Minimum interval between reports about an outage."""

CHECK_S = 0.2


class OutageMonitor:
    """Tracks what a run is waiting for from the cluster, and for how long.

    Args:
        report: Receives a line of text when the cluster becomes unavailable and when it responds again.

    Attributes:
        what: What the run is waiting for, as a clause such as "a commit is stored". Empty if the run is not waiting for
            the cluster.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self.what = ""
        self._responded_at = time.monotonic()
        self._response_s = RESPONSE_S
        self._is_reported = False
        self._reported_at = -REPORT_S

    @contextmanager
    def on(self, what: str) -> Iterator[None]:
        """Expects the cluster to respond within the block. `what` describes the condition being waited for."""
        self.begin(what)
        yield
        self.on_response()

    def begin(self, what: str, response_s: float | None = None) -> None:
        """Starts waiting for the cluster, which is expected to respond within `response_s`."""
        if not self.what:
            self._responded_at = time.monotonic()
        self.what, self._response_s = what, RESPONSE_S if response_s is None else response_s

    def progressed(self) -> None:
        """Records a partial response. The wait continues."""
        self._responded_at = time.monotonic()

    def on_response(self) -> None:
        self.what = ""
        if self._is_reported:
            self._is_reported, self._reported_at = False, -REPORT_S
            self._report("the cluster is available again")

    def failed(self, error: Exception) -> None:
        """Reports that the cluster is unavailable because of this error."""
        if time.monotonic() - self._reported_at >= REPORT_S:
            self._is_reported, self._reported_at = True, time.monotonic()
            self._report(f"waiting for the cluster: {error}")

    @property
    def is_unavailable(self) -> bool:
        """Whether the run has waited for the cluster for longer than a response should take."""
        return bool(self.what) and time.monotonic() - self._responded_at >= self._response_s

    async def run(self, work: Coroutine[None, None, None], is_ending: Callable[[], bool]) -> bool:
        """Runs `work`. Returns False if it was cancelled because the run is stopping during an outage."""
        task, was_cancelled = asyncio.create_task(work), False
        try:
            while not (await asyncio.wait([task], timeout=CHECK_S))[0]:
                if not self.is_unavailable:
                    continue
                if not self._is_reported:
                    self._is_reported = True
                    self._report(f"the cluster is not responding: waiting until {self.what}")
                if is_ending():  # Cancel repeatedly: closing each consumer or producer waits for the cluster again.
                    was_cancelled = task.cancel()
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if was_cancelled and task.cancelled():
            return False
        task.result()
        return True
