"""Notices when the cluster does not answer. A run says so within seconds, and does not wait for it when it ends.

That loses nothing: the next start takes the rows again whose results were not committed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager

RESPONSE_S = 3.0
"""A cluster that has answered nothing for so long is away. It needs milliseconds."""

CLOSE_S = 1.0
"""A run that ends waits so long for consumers and producers, which close when all is confirmed."""

REPORT_S = 60.0
"""Between two lines about an outage."""

LOOK_S = 0.2


class OutageMonitor:
    """What a run waits for, and since when.

    what     what is true when the cluster has answered; empty: the run waits for nothing that the cluster does
    report   gets a line when the cluster is away, and when it answers again
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self.what = ""
        self._answered_at = time.monotonic()
        self._response_s = RESPONSE_S
        self._is_reported = False
        self._reported_at = -REPORT_S

    @contextmanager
    def on(self, what: str) -> Iterator[None]:
        """Within the block the cluster has to answer. what: what is true then."""
        self.begin(what)
        yield
        self.answered()

    def begin(self, what: str, response_s: float | None = None) -> None:
        """From now on the cluster has to answer, within this time."""
        if not self.what:
            self._answered_at = time.monotonic()
        self.what, self._response_s = what, RESPONSE_S if response_s is None else response_s

    def progressed(self) -> None:
        """It has answered in part, and what is waited for goes on."""
        self._answered_at = time.monotonic()

    def answered(self) -> None:
        self.what = ""
        if self._is_reported:
            self._is_reported, self._reported_at = False, -REPORT_S
            self._report("the cluster answers again")

    def failed(self, error: Exception) -> None:
        """It does not answer, for this reason."""
        if time.monotonic() - self._reported_at >= REPORT_S:
            self._is_reported, self._reported_at = True, time.monotonic()
            self._report(f"waiting for the cluster: {error}")

    @property
    def _is_unavailable(self) -> bool:
        return bool(self.what) and time.monotonic() - self._answered_at >= self._response_s

    async def run(self, work: Coroutine[None, None, None], is_ending: Callable[[], bool]) -> bool:
        """Do the work. False: it ended before, since the run ends and the cluster is away."""
        task, is_cut = asyncio.create_task(work), False
        try:
            while not (await asyncio.wait([task], timeout=LOOK_S))[0]:
                if not self._is_unavailable:
                    continue
                if not self._is_reported:
                    self._is_reported = True
                    self._report(f"the cluster does not answer: waiting until {self.what}")
                if is_ending():  # Again and again: each consumer and producer would wait when it closes.
                    is_cut = task.cancel()
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if is_cut and task.cancelled():
            return False
        task.result()
        return True
