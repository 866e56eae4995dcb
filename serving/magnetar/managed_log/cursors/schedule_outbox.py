"""The list of messages that a schedule is publishing, as stored in the schedule's cursor.

A *schedule* is a companion topic that holds scheduled messages until they are due. The broker that owns its shard then
publishes them to the target topic, one list at a time.

1. A list is stored before any of its messages is published. The next list is started only after all of those messages
   are stored in the target topic and acknowledged in this cursor. A new owner therefore finds the list and republishes
   the remainder.
2. Each message has a sequence number, which the target topic uses to deduplicate it. Numbers increase, and a list never
   starts below the current time in microseconds. The clock therefore keeps numbers from being reused, even if the
   cursor that holds the last number is lost.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from dataclasses import dataclass

LIST_MESSAGES_MAX = 1_000


@dataclass(frozen=True, slots=True)
class OutgoingList:
    """A numbered list of messages to publish. `offsets[i]` has the number `first_number + i`.

    Attributes:
        offsets: The offsets of the messages. It is empty when everything is published.
        to_itself: Whether the messages are republished to the end of the schedule. Only older versions set it.
    """

    first_number: int
    offsets: tuple[int, ...] = ()
    to_itself: bool = False

    @property
    def next_number(self) -> int:
        return self.first_number + len(self.offsets)

    def followed_by(self, offsets: Sequence[int], now_us: int) -> OutgoingList:
        """Returns the next list, whose sequence numbers follow those of this list."""
        return OutgoingList(max(self.next_number, now_us), tuple(offsets))

    def behind(self, number: int) -> OutgoingList:
        """Returns the part of the list after the message `number`. Used to skip a message that was rejected."""
        return OutgoingList(number + 1, self.offsets[number + 1 - self.first_number :], self.to_itself)

    def done(self) -> OutgoingList:
        """Returns the empty list that remains once all messages in this list are published."""
        return OutgoingList(self.next_number)


NOTHING_OUTGOING = OutgoingList(0)
