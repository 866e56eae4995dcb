"""Hides the stalls of a busy machine from the timers of an event loop."""

import asyncio
import threading
from collections.abc import AsyncIterator

import pytest

TICK_S = 0.02
STEP_S_MAX = 0.05


@pytest.fixture
async def steady_clock() -> AsyncIterator[None]:
    """Lets the running loop's time advance by at most STEP_S_MAX between two readings.

    Timeouts still expire while the loop is idle, but not because the process did not run. All servers whose time
    matters must run in this loop.
    """
    loop, thread = asyncio.get_running_loop(), threading.get_ident()
    real_time = loop.time
    steady_s = read_s = real_time()

    def time() -> float:
        nonlocal steady_s, read_s
        if threading.get_ident() == thread:
            before_s, read_s = read_s, real_time()
            steady_s += min(read_s - before_s, STEP_S_MAX)
        return steady_s

    def tick() -> None:
        nonlocal timer
        timer = loop.call_later(TICK_S, tick)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", time)
        timer = loop.call_later(TICK_S, tick)
        try:
            yield
        finally:
            timer.cancel()
