"""Whether an object of this library can be used: it is entered once, closed once, and used only in the event loop and
process where its client was entered."""

from __future__ import annotations

import asyncio
import os
import time
import weakref
from asyncio import _get_running_loop as running_loop
from collections.abc import Awaitable, Callable
from enum import Enum
from threading import get_ident
from typing import NoReturn

from magnetar.client._core import forks
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError

TIME_SLICE_S = 0.025
"""As long as messages are buffered, other tasks of the event loop run at least this often. One of them sends the
acknowledgements, and each group of these costs an fsync: with shorter turns a fast queue doubles the servers' work."""


TIMEOUT_S_MAX = 86_400.0


def checked_timeout(timeout: float) -> float:
    """Raises InvalidArgument."""
    if not isinstance(timeout, int | float) or not 0.0 < timeout <= TIMEOUT_S_MAX:
        raise InvalidArgument(f"timeout must be above 0 and at most {TIMEOUT_S_MAX:.0f} seconds: timeout=`{timeout}`")
    return timeout


class OnlyAsync:
    """An object of `magnetar.client` in a `with` or `for` without `async`."""

    def __enter__(self) -> NoReturn:
        raise InvalidArgument(
            "write `async with` instead of `with`, in an `async def`; `magnetar.client.sync` has the same for programs "
            "without asyncio"
        )

    def __exit__(self, *_: object) -> None:
        """Without it, Python does not call `__enter__`."""

    def __iter__(self) -> NoReturn:
        raise InvalidArgument("write `async for` instead of `for`, in an `async def`")


class _State(Enum):
    NEW = "new"
    OPENING = "opening"
    OPEN = "open"
    CLOSING = "closing"
    CLOSED = "closed"


class TimeSlice:
    """The time in which the client's event loop runs nothing but one caller.

    It begins when a call has found that it is in the right loop. Calls of the thread that follow need not look again:
    that takes a system call in Python 3.11.

    loop      the only event loop in which the client can be used; None before it is entered
    thread    of the caller; 0: other tasks had their turn since the last call
    ends      when the caller should let other tasks run
    strides   for each consumer that has a stride (`_consumer/yield_budget.py`), the function that ends it
    """

    __slots__ = ("ends", "loop", "strides", "thread")

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread = 0
        self.ends = 0.0
        self.strides: list[Callable[[], None]] = []

    def begin(self, kind: str) -> None:
        """Raises ClientClosed in another event loop or thread, where a call would wait without end, and would break the
        client for its owner."""
        thread = get_ident()
        if thread == self.thread or self.loop is None:
            return
        if running_loop() is not self.loop:
            raise ClientClosed(
                f"this {kind} belongs to another event loop: connect in this one, or run the call there with "
                "asyncio.run_coroutine_threadsafe(); a client of magnetar.client.sync can be used from all threads"
            )
        self.thread = thread
        self.ends = time.monotonic() + TIME_SLICE_S
        self.loop.call_soon(self._end)

    def end_strides(self) -> None:
        """Call it when an object of the client has a failure to raise, or can no longer be used."""
        while self.strides:
            self.strides.pop()()

    def _end(self) -> None:
        self.thread = 0
        self.ends = 0.0
        self.end_strides()


class Lifetime:
    """The state of a client, or of one of its producers, consumers and readers, which are its children.

    over      why it cannot be used; None while it can
    turn      of the client, for all its objects
    closer    closes the object; called when its parent is closed first
    calls_user   closing the object calls a function of the user
    """

    def __init__(self, kind: str, closer: Callable[[], Awaitable[None]] | None = None, parent: Lifetime | None = None):
        self.over: MagnetarError | None = ClientClosed(
            f"this {kind} is not open: use `async with` (or `with`, in magnetar.client.sync)"
        )
        self.closer = closer
        self.calls_user = False
        self.turn: TimeSlice = TimeSlice() if parent is None else parent.turn
        self.children: dict[Lifetime, None] = {}
        self._kind = kind
        self._parent = parent
        self._state = _State.NEW
        self._is_beside = False
        self._ended: asyncio.Event | None = None
        """While a call waits for another one that closes it."""

    def beside(self) -> Lifetime:
        """For an object that this one needs, and closes. It may be opened while this one or its client is closing."""
        beside = Lifetime(self._kind, parent=self._parent)
        beside._is_beside = True
        return beside

    @property
    def is_open(self) -> bool:
        """It was opened, and not closed yet. It may have failed."""
        return self._state is _State.OPEN

    @property
    def is_closed(self) -> bool:
        """It was closed, or is being closed."""
        return self._state in (_State.CLOSING, _State.CLOSED)

    def check_open(self) -> None:
        """Raises the reason if the object cannot be used."""
        if self.over is not None:
            raise self.over.again()

    def check(self) -> None:
        """As `check_open`. Raises ClientClosed also in another event loop or thread."""
        self.check_open()
        self.check_loop()

    def check_loop(self) -> None:
        """Raises ClientClosed in another event loop or thread."""
        self.turn.begin(self._kind)

    def begin(self) -> None:
        """It is being opened. Raises ClientClosed if it was opened before, or if its client is not open."""
        if self._parent is not None and not self._is_beside:
            self._parent.check()
        if self._state is not _State.NEW:
            raise ClientClosed(f"a {self._kind} can be entered only once: create another one")
        self._state = _State.OPENING
        if self._parent is not None:
            self._parent.children[self] = None
        else:
            self.turn.loop = asyncio.get_running_loop()
            _clients.add(self)

    def opened(self) -> None:
        """It can be used."""
        if self._state is _State.OPENING:
            self._state = _State.OPEN
            self.over = None

    def fail(self, error: MagnetarError) -> None:
        """It can no longer be used, for this reason. That does not close it."""
        self.over = error
        self.turn.end_strides()

    def close(self) -> bool:
        """It is being closed. False: it is not open. Raises ClientClosed in another event loop."""
        was_open = self._state is _State.OPEN
        if was_open:
            self.check_loop()
            self._state = _State.CLOSING
            self.fail(ClientClosed(f"this {self._kind} is closed: create another one"))
        return was_open

    async def closed(self) -> None:
        """Returns when a call that is closing it has done so. Raises ClientClosed in another event loop."""
        if self._state is _State.CLOSING:
            self.check_loop()
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()

    def end(self) -> None:
        """It is closed. Its parent forgets it."""
        self._state = _State.CLOSED
        if self._ended is not None:
            self._ended.set()
        if self._parent is not None:
            self._parent.children.pop(self, None)
        _clients.discard(self)

    def forked(self) -> None:
        """This is a copy in a child process after a fork: the connections belong to the parent."""
        for lifetime in (self, *self.children):
            lifetime._state = _State.CLOSED
            lifetime.fail(ClientClosed(f"this {lifetime._kind} belongs to the parent process: {forks.remedy()}"))


_clients: weakref.WeakSet[Lifetime] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for lifetime in tuple(_clients):
        lifetime.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
