"""Lets workers react to stop signals without disabling the signal handlers of the surrounding program.

A *worker* is one call of `QueueConsumer.run`.

1. A signal stops every running worker. A handler that the program installed earlier is called too. Python's default
   handlers are not called, because they would end the program before the workers have finished their messages.
2. When the last worker returns, the earlier handler is restored, unless the program has installed another one since.
3. A forked child has no workers, so it gets the earlier handler back.
"""

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

STOP_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGTERM, signal.SIGINT)
if sys.platform == "win32":
    STOP_SIGNALS += (signal.SIGBREAK,)  # Windows delivers no SIGTERM, so other programs send Ctrl-Break.


class _StopHandler:
    """The handler of one signal while workers are running."""

    def __init__(self, former: Any) -> None:
        self.former = signal.SIG_DFL if former is None else former
        self.callbacks: list[Callable[[], object]] = []

    def is_installed(self, number: int) -> bool:
        return signal.getsignal(number) is self

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if not self.callbacks and self.is_installed(number):
            # No worker is running, but the program has reinstalled this handler, which it had saved earlier.
            signal.signal(number, self.former)
            signal.raise_signal(number)
            return
        for callback in tuple(self.callbacks):
            callback()
        if callable(self.former) and not _is_default(self.former):
            self.former(number, frame)


def _is_default(handler: object) -> bool:
    """Returns whether this is the Ctrl-C handler of Python or of `asyncio.run`."""
    owner = getattr(getattr(handler, "func", None), "__self__", None)
    return handler is signal.default_int_handler or isinstance(owner, asyncio.Runner)


@contextmanager
def calling_on(signals: Sequence[signal.Signals], signalled: Callable[[], object]) -> Iterator[None]:
    """Calls `signalled` for each of these signals within the block.

    Only the main thread receives signals, so this does nothing in other threads. The function must be safe to call from
    a signal handler. Several blocks may overlap and may exit in any order.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handlers: dict[signal.Signals, _StopHandler] = {}
    try:
        for number in dict.fromkeys(signals):
            current = signal.getsignal(number)
            handler = handlers[number] = current if isinstance(current, _StopHandler) else _StopHandler(current)
            handler.callbacks.append(signalled)
            _handled.add(number)
            signal.signal(number, handler)
        yield
    finally:
        for number, handler in handlers.items():
            handler.callbacks.remove(signalled)
            if not handler.callbacks and handler.is_installed(number):
                signal.signal(number, handler.former)


_handled: set[signal.Signals] = set()
"""The signals that workers have ever handled in this process."""

_forking = threading.local()


def _before_fork() -> None:
    # A signal that reached the child before its handlers are restored would be lost, so signals are blocked during the
    # fork.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, tuple(_handled))


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    for number in _handled:
        if isinstance(handler := signal.getsignal(number), _StopHandler):
            signal.signal(number, handler.former)
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)
