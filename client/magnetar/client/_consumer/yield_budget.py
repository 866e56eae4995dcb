"""Limits how often a consumer reads the clock to check whether its time slice is over.

A consumer must regularly yield to the event loop's other tasks (see `TimeSlice` in `_core/lifetime.py`). If the
application does hardly any work per message, reading the clock for each message takes a seventh of the total time.
While messages are handled that quickly, the consumer therefore returns several of them between two clock readings. The
number of these messages is the *yield budget*. The budget starts at one message and doubles each time it is used up
quickly. If it is used up slowly, it falls back to one, so a handler that is slow on every few messages never gets a
large budget.

Pure: this module does no I/O.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

YIELD_BUDGET_MESSAGES_MAX = 16
"""The largest budget. If handling suddenly becomes slow, other tasks wait once for at most this many messages."""
QUICK_S = 0.0002
"""If a budget takes longer than this to use up, the next budget is a single message."""

_NONE: Iterator[Any] = iter(())


class YieldBudget[T]:
    """A number of messages that the application may receive without any check in between.

    During a budget, the consumer would not notice by itself that its time slice has ended, or that one of the client's
    objects has failed or been closed. Each of these events therefore revokes the budget.

    Attributes:
        messages: The messages that may be received before the next `begin`. This is an iterator because a counter would
            cost as much as reading the clock.
    """

    __slots__ = ("_in_time_slice", "_length", "_quick_until", "messages")

    def __init__(self, in_time_slice: list[Callable[[], None]]) -> None:
        """Creates an empty budget. `in_time_slice` is the `budgets` list of the client's `TimeSlice`."""
        self.messages: Iterator[T] = _NONE
        self._in_time_slice = in_time_slice
        self._length = 1
        self._quick_until = 0.0

    def begin(self, now: float, messages: Iterator[T]) -> None:
        """Starts the next budget within a time slice. The caller takes the first message directly from `messages`."""
        if now >= self._quick_until:
            self._length = 1
        elif self._length < YIELD_BUDGET_MESSAGES_MAX:
            self._length *= 2
        self._quick_until = now + QUICK_S
        if self.messages is _NONE:
            self._in_time_slice.append(self._end)
        self.messages = islice(messages, self._length - 1)

    def _end(self) -> None:
        self.messages = _NONE
