"""How often a consumer reads the clock to find out whether its turn is over. Pure.

Reading it takes a tenth of the time of a message that needs hardly any work. So while messages are that quick, several
of them pass between two readings: a stride. Strides begin with one message and double, so that a handler that is slow
for every few messages never gets long ones.
"""

from __future__ import annotations

STRIDE_MESSAGES_MAX = 16
"""So many slow messages can hold up other tasks, once, if they follow as many quick ones."""
QUICK_S = 0.0002
"""A stride that takes longer is followed by one of a single message."""


class Stride:
    """left   messages that may be received before `begins` is asked again; the consumer counts them down"""

    __slots__ = ("_messages", "_messages_max", "_quick_until", "left")

    def __init__(self, messages_max: int = STRIDE_MESSAGES_MAX) -> None:
        self.left = 0
        self._messages = 1
        self._messages_max = messages_max
        self._quick_until = 0.0

    def begins(self, now: float, turn_ends: float) -> bool:
        """Begins the next stride. False: the turn is over."""
        if now >= self._quick_until:
            self._messages = 1
        elif self._messages < self._messages_max:
            self._messages *= 2
        if now >= turn_ends:
            return False
        self.left = self._messages
        self._quick_until = now + QUICK_S
        return True
