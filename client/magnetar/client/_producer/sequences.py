"""The sequences that a user gives to messages of a named producer. Pure.

A shard remembers only the last sequence of a producer, and treats every lower one as stored. So a message that was left
out, as when `send_nowait` raised QueueFull, must not be sent behind later ones: it would count as stored, and be lost.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque

from magnetar.client.errors import InvalidArgument

RANGES_MAX = 1000
"""Ranges without a gap that are remembered."""


class Numbering:
    """The sequences that one producer has sent, as far as they are remembered.

    _unsent   of calls that ended before their messages were sent, ascending: the caller may send them again
    """

    __slots__ = ("_ranges", "_unsent")

    def __init__(self) -> None:
        self._ranges: deque[tuple[int, int]] = deque(maxlen=RANGES_MAX)
        self._unsent: list[int] = []

    def send(self, first: int, count: int = 1) -> None:
        """Call it for messages with consecutive sequences, in the order in which they are sent. A repetition is fine.

        Raises InvalidArgument for one that is lower than others and was not sent. Those below everything that is
        remembered count as repetitions: an earlier producer of the name may have sent them.
        """
        if self._unsent:
            self._check_unsent(first)
        ranges, last = self._ranges, first + count - 1
        highest = ranges[-1][1] if ranges else -2
        if first <= highest:
            self._check_repetition(first, min(last, highest))
        if first <= highest + 1:
            ranges[-1] = ranges[-1][0], max(last, highest)
        else:
            ranges.append((first, last))
        if self._unsent:
            del self._unsent[: bisect_right(self._unsent, last)]

    def cancelled(self, first: int) -> None:
        """A call was cancelled, or failed, before its messages, from this one on, were sent."""
        at = bisect_left(self._unsent, first)
        if (not self._ranges or first > self._ranges[-1][1]) and self._unsent[at : at + 1] != [first]:
            self._unsent.insert(at, first)

    def _check_unsent(self, first: int) -> None:
        lowest = self._unsent[0]
        if lowest < first:
            raise InvalidArgument(
                f"a message was cancelled or failed before it was sent, and would be lost behind this one: send it "
                f"again first, or open the producer again without it: sequence=`{first}` cancelled_sequence=`{lowest}`"
            )

    def _check_repetition(self, first: int, last: int) -> None:
        """All of them are in one range, or below all ranges."""
        ranges = self._ranges
        at = max(0, bisect_right(ranges, (first, ranges[-1][1])) - 1)
        left_out = max(first, ranges[at][1] + 1)
        if left_out <= last:
            raise InvalidArgument(
                f"a sequence that was left out cannot be sent behind a higher one: give the message a new one: "
                f"sequence=`{left_out}` last_sequence=`{ranges[-1][1]}`"
            )
