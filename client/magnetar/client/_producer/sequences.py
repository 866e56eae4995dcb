"""Validates the sequence numbers that an application assigns to the messages of a named producer.

A shard remembers only a producer's last sequence number, and treats every lower number as stored. Suppose that message
5 is skipped, for example because `send_nowait` raised QueueFull, and message 6 is stored. If message 5 were sent now,
the shard would discard it as a duplicate, and it would be lost. This module rejects such a message if the same
producer skipped it. `ProducerChain.runs` finds the numbers that an earlier producer with the same name skipped.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import deque

from magnetar.client.errors import InvalidArgument

RANGES_MAX = 1000
"""The number of contiguous ranges of sequence numbers that are remembered."""


class Numbering:
    """Remembers the most recent sequence numbers that one producer has sent.

    Attributes:
        _lowest: Numbers below this one may have been used for messages that the application did not number.
        _unsent: The sequence numbers, ascending, of calls that ended before their messages were sent. The caller may
            send these messages again.
    """

    __slots__ = ("_lowest", "_ranges", "_unsent")

    def __init__(self, lowest: int = 0) -> None:
        self._lowest = lowest
        self._ranges: deque[tuple[int, int]] = deque(maxlen=RANGES_MAX)
        self._unsent: list[int] = []

    def send(self, first: int, count: int = 1) -> None:
        """Records messages with consecutive sequence numbers. Call it in sending order. Repeats are allowed.

        Raises InvalidArgument for a number that is lower than a sent number but was not sent itself. Numbers below all
        remembered ranges count as repeats, because an earlier producer with the same name may have sent them.
        """
        if first < self._lowest:
            raise InvalidArgument(
                "this producer has sent messages without a sequence, which were numbered automatically, so this "
                "message could be taken for a duplicate: use a "
                f"higher sequence (sequence=`{first}` lowest_sequence=`{self._lowest}`)"
            )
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
        """Records that a call was cancelled or failed before its messages, starting at `first`, were sent."""
        at = bisect_left(self._unsent, first)
        if (not self._ranges or first > self._ranges[-1][1]) and self._unsent[at : at + 1] != [first]:
            self._unsent.insert(at, first)

    def _check_unsent(self, first: int) -> None:
        lowest = self._unsent[0]
        if lowest < first:
            raise InvalidArgument(
                "an earlier message was cancelled or failed before it was sent, and after this higher sequence "
                "the broker would discard that message as a duplicate: send it again first, or open the producer "
                f"again without it (sequence=`{first}` cancelled_sequence=`{lowest}`)"
            )

    def _check_repetition(self, first: int, last: int) -> None:
        """Raises InvalidArgument unless the numbers all lie within one remembered range, or below all ranges."""
        ranges = self._ranges
        at = max(0, bisect_right(ranges, (first, ranges[-1][1])) - 1)
        if (missing := max(first, ranges[at][1] + 1)) <= last:
            raise left_out(missing, ranges[-1][1])


def left_out(sequence: int, last_sequence: int) -> InvalidArgument:
    return InvalidArgument(
        "a sequence that was left out cannot be sent after a higher sequence, because the broker would "
        "discard it as a duplicate: give the message a sequence above last_sequence "
        f"(sequence=`{sequence}` last_sequence=`{last_sequence}`)"
    )
