"""Lets a tool learn what its calls are waiting for, while they are still waiting.

The listener belongs to the current context, so it also applies to the tasks that are started from there. Without a
listener, nothing is reported and no timer is set.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

REPORT_AFTER_S = 2.0
REPEAT_S = 0.25


class Wait(NamedTuple):
    """A wait that has lasted at least REPORT_AFTER_S. It is reported repeatedly until it ends.

    Attributes:
        subject: What is awaited, such as "the object store".
        cause: The latest error, or "" if there has been none.
        topic: The topic, if one of its shards is awaited.
    """

    subject: str
    cause: str = ""
    topic: str = ""


_listener: ContextVar[Callable[[Wait], None] | None] = ContextVar("magnetar_waits", default=None)


@contextmanager
def listening(listener: Callable[[Wait], None] | None) -> Iterator[None]:
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def report(waited_s: float, describe: Callable[[], Wait]) -> None:
    """Reports a wait if it has lasted long enough."""
    if waited_s >= REPORT_AFTER_S and (listener := _listener.get()) is not None:
        listener(describe())


@contextmanager
def reporting(describe: Callable[[], Wait]) -> Iterator[None]:
    """Reports the block as a wait once it has lasted long enough."""
    if (listener := _listener.get()) is None:
        yield
        return
    timer: asyncio.TimerHandle

    def repeat() -> None:
        nonlocal timer
        timer = loop.call_later(REPEAT_S, repeat)
        listener(describe())

    loop = asyncio.get_running_loop()
    timer = loop.call_later(REPORT_AFTER_S, repeat)
    try:
        yield
    finally:
        timer.cancel()
