"""A stepped timeout expires through silence, and not through a blocked event loop."""

import asyncio
import time
from itertools import count

import pytest

from magnetar.runtime.timeouts import STEPS, stepped_timeout


async def test_a_slow_event_loop_gets_an_iteration_for_each_step():
    iterations = count()

    async def block():
        async with stepped_timeout(0.001):
            while next(iterations) < 10 * STEPS:
                time.sleep(0.002)  # noqa: ASYNC251
                await asyncio.sleep(0)

    with pytest.raises(TimeoutError):
        await block()
    assert next(iterations) >= STEPS


async def test_the_timeout_starts_again_with_each_progress():
    calls = count()
    with pytest.raises(TimeoutError):
        async with stepped_timeout(0.001, lambda: min(next(calls), 50)):
            await asyncio.Event().wait()
    assert next(calls) == 1 + 50 + STEPS
