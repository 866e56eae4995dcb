"""The list of messages that a schedule is publishing, as its cursor stores it. Pure.

1. A list is stored before any of its messages is published. The next one follows when all of them are stored in their
   topic and acknowledged here. So a new owner finds the list, and publishes the rest of it again.
2. Each message has a number, under which its topic stores it once. Numbers ascend, and none is used again: not even
   after a loss of cursors, since they never lie behind the clock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

LIST_MESSAGES_MAX = 1_000


@dataclass(frozen=True, slots=True)
class OutgoingList:
    """`offsets[i]` has the number first_number + i. Empty when everything is published.

    to_itself   they go to the end of the schedule, so that its log can be trimmed
    """

    first_number: int
    offsets: tuple[int, ...] = ()
    to_itself: bool = False

    @property
    def next_number(self) -> int:
        return self.first_number + len(self.offsets)

    def followed_by(self, offsets: Sequence[int], now_us: int, *, to_itself: bool = False) -> OutgoingList:
        """The next list."""
        return OutgoingList(max(self.next_number, now_us), tuple(offsets), to_itself)

    def behind(self, number: int) -> OutgoingList:
        """The rest of the list, if everything before this number is published, and its own message is not meant."""
        return OutgoingList(number + 1, self.offsets[number + 1 - self.first_number :], self.to_itself)

    def done(self) -> OutgoingList:
        """Everything in it is published."""
        return OutgoingList(self.next_number)


NOTHING_OUTGOING = OutgoingList(0)
