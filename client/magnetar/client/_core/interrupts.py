"""Keeps Ctrl-C working while the main thread waits for the client.

Windows only records a signal, and does not interrupt a thread that waits for a lock. Other systems behave alike if they
deliver the signal to another thread. The main thread therefore waits in slices, between which Python runs its handlers.
"""

import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

from magnetar.client._core.real_time import monotonic_clock

SLICE_S = 0.1


def _is_main_thread() -> bool:
    return threading.get_ident() == threading.main_thread().ident


def wait_for_future(future: Future[Any], timeout: float | None = None) -> float | None:
    """In the main thread, waits until the future is done or `timeout` has passed. Returns what is left of `timeout`."""
    if not _is_main_thread():
        return timeout
    now = monotonic_clock()
    deadline = inf if timeout is None else now() + timeout
    # The future's own methods end a slice with TimeoutError, which the application's signal handlers may raise too.
    with future._condition:
        while not future.done() and (left_s := deadline - now()) > 0:
            future._condition.wait(min(left_s, SLICE_S))
    return 0.0


def next_item[T](queue: SimpleQueue[T]) -> T:
    """Removes and returns the queue's next item, once there is one."""
    timeout = SLICE_S if _is_main_thread() else None
    while True:
        with suppress(Empty):
            return queue.get(timeout=timeout)


@contextmanager
def keeping_wakeup_descriptor() -> Iterator[None]:
    """Protects the main thread's event loop while the block creates or closes another loop.

    On Windows, both actions replace the descriptor through which a signal wakes the main thread's loop.
    """
    if sys.platform != "win32" or not _is_main_thread():
        yield
        return
    descriptor = signal.set_wakeup_fd(-1)
    try:
        yield
    finally:
        signal.set_wakeup_fd(descriptor)
