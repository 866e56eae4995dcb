"""The way from other threads into an event loop: one ordered queue of calls, which the loop runs in bulk.

Waking the loop costs a system call and several thread switches, which is far more than a send or an acknowledgement
costs. A thread that makes many calls therefore posts them through a `Window`, which wakes the loop only once.

A call is handed over with a single `append`, so Ctrl-C cannot leave half of it behind.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from magnetar.client._core.process_mark import process_mark
from magnetar.client._core.real_time import monotonic_clock

Call = tuple[Callable[..., object], tuple[Any, ...]]
"""A function and its arguments."""


class Inbox:
    """Runs functions in an event loop, in the order in which any threads have posted them."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.clock = monotonic_clock()
        self.calls = deque[Call]()
        self.is_closed = False
        self.process = process_mark()
        """Its item 0 is false in a forked child."""
        self._is_woken = False
        self._is_draining = False

    def post(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Has the loop call the function soon. Returns False if the inbox is closed."""
        return self.add((function, arguments), CLOSED_WINDOW)

    def add(self, call: Call, window: Window) -> bool:
        """Like `post`, but while the window is open, the call may wait for the window's end."""
        if self.is_closed or not self.process[0]:
            return False
        self.calls.append(call)
        # These checks follow the append, because the loop changes each of the values before it drains the inbox.
        if not self._is_woken and self.clock() >= window.ends:
            self.wake()
        return not self.is_closed

    def is_last(self, call: Call, window: Window) -> bool:
        """Returns whether the call is the last one that waits, and will run without another call to `add`."""
        try:
            if self.calls[-1] is not call:
                return False
        except IndexError:
            return False
        return (self._is_woken or self.clock() < window.ends) and self.process[0] == 1

    def wake(self) -> None:
        """Has the loop run the waiting calls soon. Any thread may call this method."""
        if self.calls and not self._is_woken:
            try:
                self._is_woken = True
                self.loop.call_soon_threadsafe(self._woken)
            except BaseException:
                self._is_woken = False  # After Ctrl-C, the next call has to wake the loop.
                if not self.loop.is_closed():
                    raise

    def _woken(self) -> None:
        self._is_woken = False
        self.drain()

    def drain(self) -> None:
        """Runs the calls that were posted so far. Later calls wait, so that a fast thread cannot occupy the loop."""
        if self._is_draining:
            return
        self._is_draining, take = True, self.calls.popleft
        try:
            for _ in range(len(self.calls)):
                function, arguments = take()
                try:
                    function(*arguments)
                except Exception as error:
                    self.loop.call_exception_handler({"message": "a posted call has failed", "exception": error})
        finally:
            self._is_draining = False


class Window:
    """A short period during which calls collect in an inbox. A timer drains the inbox at its end.

    Attributes:
        ends: The end of the period on the inbox's clock.
    """

    __slots__ = ("_timer", "ends")

    def __init__(self) -> None:
        self.ends = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def open(self, inbox: Inbox, seconds: float) -> None:
        """Starts the period, unless its timer is still running. Only the event loop may call this method."""
        if self._timer is None:
            self.ends = inbox.clock() + seconds
            self._timer = inbox.loop.call_later(seconds, self._expire, inbox)

    def end_early(self) -> None:
        """Keeps later calls from waiting. Any thread may call this method."""
        self.ends = 0.0

    def close(self) -> None:
        """Ends the period. Only the event loop may call this method, and it must then drain or wake the inbox."""
        self.ends = 0.0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self, inbox: Inbox) -> None:
        self.close()
        inbox.drain()


CLOSED_WINDOW = Window()
"""A window that is never opened, for calls that must not wait."""
