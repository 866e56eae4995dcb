"""Runs a function at the end of Uvicorn's shutdown.

After a graceful shutdown, Uvicorn restores the default handler of SIGTERM and raises the signal again. The process then
ends without running its `atexit` functions. Uvicorn has no hook for libraries, and a signal handler of our own would
change how the application stops, so `Server.shutdown` is wrapped instead.
"""

import asyncio
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from typing import Any


def after_shutdown(function: Callable[[], None]) -> None:
    """Has the function called in a thread, after the requests and the lifespan handler of a server have ended.

    Does nothing if the application has not imported Uvicorn, or if the function is registered already.
    """
    server: Any = getattr(sys.modules.get("uvicorn.server"), "Server", None)
    shutdown = getattr(server, "shutdown", None)
    if shutdown is None or getattr(shutdown, "magnetar_calls", None) is function:
        return

    @wraps(shutdown)
    async def shutdown_and_call(*arguments: Any, **keywords: Any) -> None:
        try:
            await shutdown(*arguments, **keywords)
        finally:
            # The loop's own threads may all be taken by requests that the shutdown has given up on.
            with ThreadPoolExecutor(1, "magnetar-flush") as thread:
                await asyncio.get_running_loop().run_in_executor(thread, function)

    vars(shutdown_and_call)["magnetar_calls"] = function
    server.shutdown = shutdown_and_call
    _before_signal_is_raised(function)


def _before_signal_is_raised(function: Callable[[], None]) -> None:
    """Covers a server that is stopping already, and may have called `shutdown` before it was wrapped.

    The only later step that can be intercepted is the server's loop over the signals that it has captured.
    """

    class Signals(list[int]):
        def __reversed__(self) -> Iterator[int]:
            function()
            return super().__reversed__()

    server: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    if captured := getattr(server, "_captured_signals", None):
        server._captured_signals = Signals(captured)
