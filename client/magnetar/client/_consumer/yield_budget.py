"""How often a consumer reads the clock to find out whether its turn is over. Pure.

Reading it takes a seventh of the time of a message that needs hardly any work. So while messages are that quick,
several of them pass between two readings: a stride. Strides begin with one message and double, so that a handler that
is slow for every few messages never gets long ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Generic, TypeVar

T = TypeVar("T")

YIELD_BUDGET_MESSAGES_MAX = 16
"""So many slow messages can hold up other tasks, once, if they follow quick ones."""
QUICK_S = 0.0002
"""A stride that takes longer is followed by one of a single message."""

_NONE: Iterator[Any] = iter(())


class YieldBudget(Generic[T]):
    """Its messages are received without any check. So it ends with its turn, and when something fails or is closed.

    messages   those that may be received before the next `begin`. A counter would cost as much as the clock
    """

    __slots__ = ("_in_turn", "_length", "_quick_until", "messages")

    def __init__(self, in_turn: list[Callable[[], None]]) -> None:
        """`in_turn`: the `strides` of the client's `TimeSlice`."""
        self.messages: Iterator[T] = _NONE
        self._in_turn = in_turn
        self._length = 1
        self._quick_until = 0.0

    def begin(self, now: float, messages: Iterator[T]) -> None:
        """Begins the next stride, within a turn. The caller takes its first message from the given ones."""
        if now >= self._quick_until:
            self._length = 1
        elif self._length < YIELD_BUDGET_MESSAGES_MAX:
            self._length *= 2
        self._quick_until = now + QUICK_S
        if self.messages is _NONE:
            self._in_turn.append(self._end)
        self.messages = islice(messages, self._length - 1)

    def _end(self) -> None:
        self.messages = _NONE
