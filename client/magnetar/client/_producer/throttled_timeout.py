"""A timeout that starts again whenever a broker reports that a rate limit delays the producer."""

import asyncio
from collections.abc import Awaitable, Callable


async def wait_while_throttled(
    wait: Callable[[], Awaitable[None]], timeout_s: float, throttled_at: Callable[[], float]
) -> None:
    """Awaits `wait()`, which is cancelled and called again each time the timeout is extended.

    Args:
        throttled_at: Returns the event loop time of the latest report from a broker.

    Raises:
        TimeoutError: No broker has reported a delay for `timeout_s`.
    """
    loop = asyncio.get_running_loop()
    due_s = loop.time() + timeout_s
    while True:
        try:
            async with asyncio.timeout_at(due_s):
                return await wait()
        except TimeoutError:
            due_s = throttled_at() + timeout_s
            if due_s <= loop.time():
                raise
