"""Maps an asynchronous function over many items with limited concurrency."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable

AT_ONCE = 16


async def bounded_map[T, R](
    function: Callable[[T], Awaitable[R]], items: Iterable[T], at_once: int = AT_ONCE
) -> list[R]:
    """Calls `function` for each item, at most `at_once` at a time, and lets other tasks run after each call.

    The first error reaches the caller at once, and does not cancel the other calls. If the caller is cancelled, the
    running calls are cancelled and no more are started.

    Returns:
        The results, in the order of the items.
    """
    listed = list(items)
    if len(listed) == 1:
        return [await function(listed[0])]
    results: dict[int, R] = {}
    waiting = enumerate(listed)

    async def work() -> None:
        for number, item in waiting:
            results[number] = await function(item)
            await asyncio.sleep(0)

    await asyncio.gather(*(work() for _ in range(min(at_once, len(listed)))))
    return [results[number] for number in range(len(listed))]
