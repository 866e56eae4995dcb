"""Protects shared work from the cancellation of one caller that waits for it."""

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Works like `asyncio.shield`, but does not log an error that the work raises after the caller was cancelled.

    Python 3.14 logs such an error as unhandled, even if the other callers that wait for the same work handle it.
    """
    shared = asyncio.ensure_future(work)
    if shared.done():
        return shared
    waiter: asyncio.Future[T] = shared.get_loop().create_future()

    def pass_on(_: object) -> None:
        if shared.cancelled():
            waiter.cancel()
            return
        error = shared.exception()
        if waiter.cancelled():
            return
        if error is None:
            waiter.set_result(shared.result())
        else:
            waiter.set_exception(error)

    shared.add_done_callback(pass_on)
    waiter.add_done_callback(lambda _: shared.remove_done_callback(pass_on))
    return waiter
