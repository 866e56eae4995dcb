"""How often a consumer reads the clock to find out whether its turn is over. Pure.

Reading it takes a seventh of the time of a message that needs hardly any work. So while messages are that quick,
several of them pass between two readings: a stride. Strides begin with one message and double, so that a handler that
is slow for every few messages never gets long ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")

STRIDE_MESSAGES_MAX = 16
"""So many slow messages can hold up other tasks, once, if they follow as many quick ones."""
QUICK_S = 0.0002
"""A stride that takes longer is followed by one of a single message."""


class Strides:
    """Counts in an iterator, because a counter in Python costs as much as the clock."""

    __slots__ = ("_length", "_quick_until")

    def __init__(self) -> None:
        self._length = 1
        self._quick_until = 0.0

    def begin(self, now: float, messages: Iterator[T]) -> Iterator[T]:
        """The caller takes the first message of the next stride from `messages`. Returns those that follow in it."""
        if now >= self._quick_until:
            self._length = 1
        elif self._length < STRIDE_MESSAGES_MAX:
            self._length *= 2
        self._quick_until = now + QUICK_S
        return islice(messages, self._length - 1)
