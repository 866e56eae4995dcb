"""Reports a broker's write latency to each bookie, and learns how fast it works (see `ledger/pacing/pacer.py`)."""

import asyncio
from collections.abc import Callable

from magnetar.ledger.pacing.write_latency import WriteLatency
from magnetar.ledger.transport.bookie_rpc import Bookies, LacQuery, Pace, TimedWrites
from magnetar.ledger.transport.probe import NO_LEDGER

PAUSE_S = 0.01
RETRY_S = 1.0
"""The pause after a call has failed."""


class TrafficReports:
    """The reports of one broker.

    Attributes:
        latency: Must be told of each confirmed write, with the time that `now_us` returns.
        paces: The last response of each bookie that responds.
    """

    def __init__(self, bookies: Bookies, now_us: Callable[[], int]) -> None:
        self.latency = WriteLatency()
        self.paces: dict[str, Pace] = {}
        self._bookies = bookies
        self._now_us = now_us

    async def run(self, broker_id: str) -> None:
        """Reports to all registered bookies until cancelled."""
        changed = asyncio.Event()
        unsubscribe = self._bookies.on_change(changed.set)
        reporting: dict[str, asyncio.Task[None]] = {}
        try:
            async with asyncio.TaskGroup() as group:
                while True:
                    changed.clear()
                    registered = {bookie.bookie_id for bookie in self._bookies.registered()}
                    for name in reporting.keys() - registered:
                        reporting.pop(name).cancel()
                    for name in sorted(registered - reporting.keys()):
                        reporting[name] = group.create_task(self._report_to(name, broker_id.encode()))
                    await changed.wait()
        finally:
            unsubscribe()

    async def _report_to(self, bookie_id: str, token: bytes) -> None:
        latency = self.latency
        writes, slow = latency.writes, latency.slow
        try:
            while True:
                timed = TimedWrites(latency.writes - writes, latency.slow - slow)
                writes, slow = latency.writes, latency.slow
                pace = (await self._bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, token, timed=timed))).pace
                if pace is None:
                    self.paces.pop(bookie_id, None)
                else:
                    self.paces[bookie_id] = pace
                    if pace.is_above_floor:
                        latency.disturb(self._now_us() / 1e6)
                await asyncio.sleep(RETRY_S if pace is None else PAUSE_S)
        finally:
            self.paces.pop(bookie_id, None)
