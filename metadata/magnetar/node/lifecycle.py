"""The lifecycle of a server process: it runs on uvloop until signalled, then stops its parts in reverse order."""

import asyncio
import ctypes
import gc
import resource
import signal
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

import structlog
import uvloop

from magnetar.node.logs import STDERR
from magnetar.runtime.supervisor import Supervisor

log = structlog.get_logger("magnetar.lifecycle")

GC_THRESHOLDS = (50_000, 20, 20)
"""The cycle collector runs rarely, because the hot paths create no cycles and its pauses raise the latency."""


MALLOPT_ARENA_MAX = -8
"""The value of the constant M_ARENA_MAX in glibc's malloc.h."""
ARENAS_MAX = 2

RELEASE_MEMORY_S = 10.0
"""The interval for `release_free_memory`. A busy process has to fetch the pages again after each call."""


OPEN_FILES_MAX = 65_536
"""The limit on open connections and files in one process."""


STOP_S = 10.0
"""The default time limit for stopping all parts of a process."""


class Stack:
    """The started parts of a process, which are stopped in reverse order.

    Every stop function runs, even if others raise.

    Attributes:
        stop_s: Returns the time limit for `close_in_time`. It is called when the process begins to stop.
        supervisors: The parts that are background tasks. The server adopts them, and so reports their failures.
    """

    def __init__(self) -> None:
        self.stop_s: Callable[[], float] = lambda: STOP_S
        self.supervisors: list[Supervisor] = []
        self._stops: list[tuple[str, Callable[[], Awaitable[None]]]] = []

    def push(self, name: str, stop: Callable[[], Awaitable[None]]) -> None:
        self._stops.append((name, stop))

    def push_tasks(self, name: str, tasks: Supervisor) -> None:
        self.supervisors.append(tasks)
        self.push(name, tasks.stop)

    async def close(self) -> None:
        while self._stops:
            name, stop = self._stops[-1]
            try:
                await stop()
            except Exception:
                log.exception("a part of the process failed to stop", part=name)
            self._stops.pop()

    async def close_in_time(self) -> bool:
        """Like `close`, but with a time limit. Returns False if the limit was reached and the process must exit now.

        Such an exit has the effect of a crash: no acknowledged data is lost, and other servers wait for the session to
        expire.
        """
        limit_s = self.stop_s()
        closing = asyncio.create_task(self.close(), name="stop")
        done, _ = await asyncio.wait({closing}, timeout=limit_s)
        if not done:
            left = [name for name, _ in reversed(self._stops)]
            log.warning(
                "shutdown took too long, exiting now: no acknowledged data is lost, but other servers must wait for "
                "the session to expire",
                limit_s=limit_s,
                left=left,
            )
            closing.cancel()
        return bool(done)


def limit_malloc_arenas() -> None:
    """Limits glibc's allocator, if it is in use, to ARENAS_MAX arenas.

    By default glibc creates eight arenas (memory pools) per core, and releases none of an arena's memory while one of
    its blocks is in use. With the storage and gRPC threads, that retains hundreds of megabytes after a burst of large
    frames.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).mallopt(MALLOPT_ARENA_MAX, ARENAS_MAX)


async def release_free_memory() -> None:
    """Returns the free pages of glibc's allocator, if it is in use, to the operating system.

    By itself glibc returns only the free end of an arena, so a process would keep the memory of its highest peak.
    """
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def run(main: Callable[[asyncio.Event], Coroutine[Any, Any, None]]) -> None:
    """Runs `main(stop)` on uvloop. SIGINT and SIGTERM set `stop`; a second signal ends the process at once."""
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()  # Imported objects live until exit, so exclude them from collections.
    _allow_open_files()
    limit_malloc_arenas()
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(_with_signals(main))
    finally:
        STDERR.flush()  # Flush the log before the caller prints why the process exits.


def _allow_open_files() -> None:
    """Raises the open file limit as far as allowed, so that connections do not use up the storage's descriptors."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):  # A system call filter may forbid this.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


async def _with_signals(main: Callable[[asyncio.Event], Coroutine[Any, Any, None]]) -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()

    def asked_to_stop(number: signal.Signals) -> None:
        if stop.is_set():
            loop.remove_signal_handler(number)
            signal.raise_signal(number)
        stop.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, asked_to_stop, number)
    await main(stop)
