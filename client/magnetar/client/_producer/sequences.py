"""Validates the sequence numbers that an application assigns to the messages of a named producer.

A shard remembers only a producer's last sequence number, and treats every lower number as stored. Suppose that message
5 is skipped, for example because `send_nowait` raised QueueFull, and message 6 is stored. If message 5 were sent now,
the shard would discard it as a duplicate, and it would be lost. `GapCheck` therefore rejects message 6, unless
the application has declared that skipped numbers belong to no message. If it breaks that promise, `Numbering` rejects a
number that the same producer skipped, and `ProducerChain.runs` one that an earlier producer skipped recently.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections import deque

from magnetar.client.errors import InvalidArgument

RANGES_MAX = 1000
"""The number of contiguous ranges of sequence numbers that are remembered."""


class SequenceGap(InvalidArgument):
    """A sequence number does not follow the last one of its producer's name."""


class GapCheck:
    """Keeps the numbers of one name consecutive, over all shards of a topic and of its schedule.

    Args:
        unused: The number after the highest one that is stored under the name, or 0 if none is.
        is_complete: False if another cluster may have stored higher numbers.
    """

    __slots__ = ("_allows_gaps", "_first", "_is_new", "_next")

    def __init__(self, unused: int = 0, *, is_complete: bool = True, allows_gaps: bool = True) -> None:
        self._allows_gaps, self._is_new = allows_gaps, not unused
        self._next = unused if unused and is_complete else None
        self._first = 0
        """The number with which a new name began. No lower number can be a repeat."""

    def check(self, first: int) -> None:
        """Raises InvalidArgument if this number would leave a gap, or precedes the first one of a new name."""
        if self._next is None:
            return
        if first < self._first:
            raise left_out(first, self._next - 1)
        if first > self._next and not self._allows_gaps:
            raise SequenceGap(
                "a sequence was skipped, and its message would be discarded as a duplicate if it came later: number "
                "the messages consecutively, use idempotency keys for row ids, or pass sequence_gaps=True for offsets "
                f"(sequence=`{first}` next_sequence=`{self._next}`)"
            )

    def sent(self, first: int, count: int = 1) -> None:
        """Records consecutive numbers that have passed `check`."""
        if self._next is None and self._is_new:
            self._first = first
        self._next = max(self._next or 0, first + count)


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
        self.check_first(first)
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

    def check_first(self, first: int) -> None:
        """Raises InvalidArgument if the number was used automatically, or a lower one has to be sent again first."""
        if first < self._lowest:
            raise InvalidArgument(
                "this producer has sent messages without a sequence, which were numbered automatically, so this "
                "message could be taken for a duplicate: use a "
                f"higher sequence (sequence=`{first}` lowest_sequence=`{self._lowest}`)"
            )
        if self._unsent and (lowest := self._unsent[0]) < first:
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
