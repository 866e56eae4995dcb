"""The event loop of blocking callers, while one of them stops it."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue

import pytest

from magnetar.client import ClientClosed
from magnetar.client._core.portal import Portal

PATIENCE_S = 20


def test_calls_that_wait_or_begin_during_the_stop_end() -> None:
    """Behind the stop nothing would answer them."""
    portal, begun, cancelled = Portal(), threading.Event(), threading.Event()
    ends: SimpleQueue[None] = SimpleQueue()

    async def wait() -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()
            await asyncio.to_thread(ends.get)

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(lambda: portal.run(wait()))
        assert begun.wait(PATIENCE_S)
        stopping = [threads.submit(portal.stop)]
        assert cancelled.wait(PATIENCE_S)
        late = threads.submit(lambda: portal.run(asyncio.sleep(0)))
        stopping.append(threads.submit(portal.stop))
        with pytest.raises(ClientClosed, match="connect again"):
            late.result(PATIENCE_S)
        assert not portal.post(lambda: None)
        ends.put(None)
        for stop in stopping:
            stop.result(PATIENCE_S)
        with pytest.raises(ClientClosed, match="may or may not have been carried out"):
            waiting.result(PATIENCE_S)
