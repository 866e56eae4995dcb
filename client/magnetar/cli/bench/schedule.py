"""Schedules the calls of a load.

A load without a rate makes a call as soon as a worker is free, and its latencies are the durations of the calls. A load
with a rate has a fixed due time for each call, and latencies are measured from the due time. They therefore include the
time during which a call was due but all workers were waiting for slow responses; leaving that time out is known as
"coordinated omission". For the same reason, calls that are overdue at the end of the run are still made, for up to one
more run duration.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

IN_FLIGHT_MAX = 10_000
IN_FLIGHT_BYTES = 100_000_000


def in_flight_at_a_rate(call_bytes: int) -> int:
    """Returns how many calls of this size may be in flight.

    The limit is high enough that calls do not wait for each other, but low enough that a run finishes in time.
    """
    return max(1, min(IN_FLIGHT_MAX, IN_FLIGHT_BYTES // max(1, call_bytes)))


class Schedule:
    """Returns the due time of each call until the run ends. With `per_s` 0, every call is due immediately."""

    def __init__(self, seconds: float, per_s: float = 0.0, clock: Callable[[], float] = time.perf_counter) -> None:
        self._clock = clock
        self._begin = clock()
        self._end = self._begin + seconds
        self._overtime_end = self._end + seconds
        self._per_s = per_s
        self._returned = 0

    async def next(self) -> float | None:
        """Waits until the next call is due and returns its due time, or None if there are no more calls."""
        now = self._clock()
        due = self._begin + self._returned / self._per_s if self._per_s else now
        if due >= self._end or now >= self._overtime_end:
            return None
        self._returned += 1
        if due > now:
            await asyncio.sleep(due - now)
        return due


async def call_when_free(schedule: Schedule, call: Callable[[float], Awaitable[None]], at_once: int) -> None:
    """Keeps `at_once` calls in flight. Used for a schedule without a rate."""

    async def work() -> None:
        while (due := await schedule.next()) is not None:
            await call(due)

    async with asyncio.TaskGroup() as workers:
        for _ in range(at_once):
            workers.create_task(work())


async def call_when_due(schedule: Schedule, call: Callable[[float], Awaitable[None]], at_once_max: int) -> None:
    """Makes each call at its due time, without waiting for earlier calls. Used for a schedule with a rate."""
    free = asyncio.Semaphore(at_once_max)

    async def work(due: float) -> None:
        try:
            await call(due)
        finally:
            free.release()

    async with asyncio.TaskGroup() as calls:
        while (due := await schedule.next()) is not None:
            await free.acquire()
            calls.create_task(work(due))
