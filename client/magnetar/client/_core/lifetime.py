"""Tracks whether a client, producer, consumer or reader can be used.

Each object is entered once, closed once, and used only in the event loop and process in which its client was entered.
"""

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
"""While messages are buffered, a consumer yields to the event loop's other tasks at least this often.

One of those tasks sends the acknowledgements, and each group of acknowledgements costs the servers an fsync. With
shorter time slices, a fast queue would double the servers' work.
"""

BURST_S = 0.01
"""The longest burst (see `_consumer/bursts.py`). A crash can repeat the work that was finished during this time."""

TIMEOUT_S_MAX = 86_400.0


def checked_timeout(timeout: float) -> float:
    """Returns the timeout. Raises InvalidArgument if it is out of range."""
    if not isinstance(timeout, int | float) or not 0.0 < timeout <= TIMEOUT_S_MAX:
        raise InvalidArgument(f"timeout must be above 0 and at most {TIMEOUT_S_MAX:.0f} seconds (timeout=`{timeout}`)")
    return timeout


class OnlyAsync:
    """Raises a helpful error if an asyncio object is used in a `with` or `for` statement without `async`."""

    def __enter__(self) -> NoReturn:
        raise InvalidArgument(
            "write `async with` instead of `with`, in an `async def`; `magnetar.client.sync` has the same API for "
            "programs without asyncio"
        )

    def __exit__(self, *_: object) -> None:
        """Exists only because Python does not call `__enter__` unless this method is defined."""

    def __iter__(self) -> NoReturn:
        raise InvalidArgument("write `async for` instead of `for`, in an `async def`")


class _State(Enum):
    NEW = "new"
    OPENING = "opening"
    OPEN = "open"
    CLOSING = "closing"
    CLOSED = "closed"


class TimeSlice:
    """A period during which the client's event loop runs only one caller.

    The period ends when the caller yields to other tasks. It starts when a call has verified that it runs in the right
    loop. Later calls from the same thread skip that check.

    Attributes:
        loop: The only event loop in which the client can be used. None before the client is entered.
        thread: The caller's thread id. 0 if other tasks have run since the last call.
        ends: When the caller should yield to other tasks.
        budgets: For each consumer with an active yield budget (`_consumer/yield_budget.py`), the function that ends
            that budget.
    """

    __slots__ = ("budgets", "ends", "loop", "thread")

    def __init__(self) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.thread = 0
        self.ends = 0.0
        self.budgets: list[Callable[[], None]] = []

    def begin(self, kind: str) -> None:
        """Starts a time slice, unless one is active.

        Raises:
            ClientClosed: The caller is in another event loop or thread. A call from there would wait forever and would
                break the client for its owner.
        """
        thread = get_ident()
        if thread == self.thread or self.loop is None:
            return
        if running_loop() is not self.loop:
            raise ClientClosed(
                f"this {kind} belongs to another event loop: connect again in the current loop, or run the call in "
                "the other loop with "
                "asyncio.run_coroutine_threadsafe(); a client of magnetar.client.sync can be used from all threads"
            )
        self.thread = thread
        self.ends = time.monotonic() + TIME_SLICE_S
        self.loop.call_soon(self._end)

    def end_budgets(self) -> None:
        """Ends all yield budgets. Call this when one of the client's objects has a failure to raise or is unusable."""
        while self.budgets:
            self.budgets.pop()()

    def _end(self) -> None:
        self.thread = 0
        self.ends = 0.0
        self.end_budgets()


class Lifetime:
    """The lifecycle state of a client, or of one of its children: a producer, consumer or reader.

    Attributes:
        over: The reason why the object cannot be used. None while it is usable.
        time_slice: The client's time slice, which all its objects share.
        closer: Closes the object. It is called if the parent is closed first.
        calls_user: Whether closing the object calls an application callback.
    """

    def __init__(self, kind: str, closer: Callable[[], Awaitable[None]] | None = None, parent: Lifetime | None = None):
        self.over: MagnetarError | None = ClientClosed(
            f"this {kind} is not open: use `async with` (or `with`, in magnetar.client.sync)"
        )
        self.closer = closer
        self.calls_user = False
        self.time_slice: TimeSlice = TimeSlice() if parent is None else parent.time_slice
        self.children: dict[Lifetime, None] = {}
        self._kind = kind
        self._parent = parent
        self._state = _State.NEW
        self._is_beside = False
        self._ended: asyncio.Event | None = None
        """Created when a call has to wait for another call to finish closing the object."""

    def beside(self) -> Lifetime:
        """Returns a lifetime for a helper object that this object uses and closes.

        The helper may be opened while this object or its client is closing.
        """
        beside = Lifetime(self._kind, parent=self._parent)
        beside._is_beside = True
        return beside

    @property
    def is_open(self) -> bool:
        """Whether the object has been opened and not yet closed. An open object may have failed."""
        return self._state is _State.OPEN

    @property
    def is_closed(self) -> bool:
        """Whether the object is closed or closing."""
        return self._state in (_State.CLOSING, _State.CLOSED)

    def check_open(self) -> None:
        """If the object cannot be used, raises the error that says why."""
        if self.over is not None:
            raise self.over.again()

    def check(self) -> None:
        """Like `check_open`, but also raises ClientClosed in another event loop or thread."""
        self.check_open()
        self.check_loop()

    def check_loop(self) -> None:
        """Raises ClientClosed in another event loop or thread."""
        self.time_slice.begin(self._kind)

    def begin(self) -> None:
        """Marks the object as opening. Raises ClientClosed if it was opened before, or if its client is not open."""
        if self._parent is not None and not self._is_beside:
            self._parent.check()
        if self._state is not _State.NEW:
            raise ClientClosed(f"a {self._kind} can be entered only once: create another one")
        self._state = _State.OPENING
        if self._parent is not None:
            self._parent.children[self] = None
        else:
            self.time_slice.loop = asyncio.get_running_loop()
            _clients.add(self)

    def opened(self) -> None:
        """Marks the object as usable."""
        if self._state is _State.OPENING:
            self._state = _State.OPEN
            self.over = None

    def fail(self, error: MagnetarError) -> None:
        """Marks the object as unusable because of this error, without closing it."""
        self.over = error
        self.time_slice.end_budgets()

    def close(self) -> bool:
        """Marks the object as closing. Returns False if it is not open. Raises ClientClosed in another event loop."""
        was_open = self._state is _State.OPEN
        if was_open:
            self.check_loop()
            self._state = _State.CLOSING
            self.fail(ClientClosed(f"this {self._kind} is closed: create another one"))
        return was_open

    async def closed(self) -> None:
        """Waits for a close in progress to finish. Raises ClientClosed in another event loop."""
        if self._state is _State.CLOSING:
            self.check_loop()
            self._ended = self._ended or asyncio.Event()
            await self._ended.wait()

    def end(self) -> None:
        """Marks the object as closed and removes it from its parent."""
        self._state = _State.CLOSED
        if self._ended is not None:
            self._ended.set()
        if self._parent is not None:
            self._parent.children.pop(self, None)
        _clients.discard(self)

    def forked(self) -> None:
        """Marks this object and its children as closed in a forked child, because the parent owns the connections."""
        for lifetime in (self, *self.children):
            lifetime._state = _State.CLOSED
            lifetime.fail(ClientClosed(f"this {lifetime._kind} belongs to the parent process: {forks.remedy()}"))


_clients: weakref.WeakSet[Lifetime] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for lifetime in tuple(_clients):
        lifetime.forked()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
