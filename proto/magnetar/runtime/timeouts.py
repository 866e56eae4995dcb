"""A timeout for responses that does not blame the other side for a busy event loop."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

STEPS = 20


@asynccontextmanager
async def stepped_timeout(seconds: float, progress: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but the time is counted in STEPS steps, and a late step counts only once.

    A gRPC call needs about ten iterations of the event loop. If they are slow, a plain timeout ends every attempt
    shortly before its response is handled, and the new attempts keep the loop slow.

    Args:
        progress: The timeout starts again whenever the result of this function has changed.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def step(steps: int, before: object) -> None:
        nonlocal timer
        current = progress()
        steps = steps + 1 if current == before else 0
        if steps == STEPS:
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(seconds / STEPS, step, steps, current)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds / STEPS, step, 0, progress())
        try:
            yield
        finally:
            timer.cancel()
