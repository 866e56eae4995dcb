"""Flow control for delivery: consumer credit, limits on unacknowledged messages, and stream buffer watermarks.

The client grants credit in messages and in bytes. A delivery spends the number of selected messages and the size of the
whole batch that carries them. Both credits must be positive before a delivery. A delivery may overdraw the byte credit.
A protocol that sends only the selected messages refunds the bytes that it saves.

Pure: this module does no I/O.
"""

from typing import Protocol

CREDIT_MESSAGES_MAX = (1 << 31) - 1
CREDIT_BYTES_MAX = (1 << 47) - 1
"""The maximum unused credit of one consumer."""

CONSUMER_UNACKED_MAX = 50_000
"""Maximum number of unacknowledged messages per consumer of a queue subscription, in one shard."""

SUBSCRIPTION_UNACKED_MAX = 200_000
"""Maximum number of unacknowledged messages across all consumers of a subscription, in one shard."""

TIME_SLICE_MESSAGES_MAX = 10_000
"""Maximum number of messages that a queue consumer receives before the next consumer is served, however much credit it
has.
"""


class InvalidCredit(ValueError):
    """The credit is empty or negative, or exceeds the maximum for one consumer."""


class Credits:
    """The remaining credit of one consumer. A large batch may make both numbers negative.

    Attributes:
        is_stopped: Whether the consumer wants nothing until its next grant, which then replaces the remaining credit.
    """

    __slots__ = ("is_stopped", "messages", "size_bytes")

    def __init__(self, messages: int = 0, size_bytes: int = 0) -> None:
        self.messages = messages
        self.size_bytes = size_bytes
        self.is_stopped = False

    @property
    def open(self) -> bool:
        return self.messages > 0 and self.size_bytes > 0 and not self.is_stopped

    def grant(self, messages: int, size_bytes: int) -> None:
        """Adds message and byte credit. If it raises InvalidCredit, nothing is added."""
        if messages < 0 or size_bytes < 0 or not (messages or size_bytes):
            raise InvalidCredit(
                f"a credit grant must add messages or bytes (messages=`{messages}` bytes=`{size_bytes}`)"
            )
        if self.is_stopped:
            self.messages = self.size_bytes = 0
        if self.messages + messages > CREDIT_MESSAGES_MAX or self.size_bytes + size_bytes > CREDIT_BYTES_MAX:
            raise InvalidCredit(
                f"the credit of a consumer would exceed its maximum (messages=`{self.messages + messages}` "
                f"bytes=`{self.size_bytes + size_bytes}`)"
            )
        self.is_stopped = False
        self.messages += messages
        self.size_bytes += size_bytes

    def spend(self, messages: int, size_bytes: int) -> None:
        self.messages -= messages
        self.size_bytes -= size_bytes

    def refund(self, messages: int, size_bytes: int) -> None:
        """Restores the credit for a delivery that was dropped before it was sent."""
        self.messages += messages
        self.size_bytes += size_bytes


class Pacer(Protocol):
    """Applies delivery rate limits to one consumer. `message_bytes` is the average size of a batch's messages."""

    @property
    def is_waiting(self) -> bool:
        """Whether the consumer is waiting for a rate limit. `Dispatch.pause` is called when the wait ends."""

    @property
    def is_limiting(self) -> bool:
        """Whether any rate limit applies to the consumer now."""

    @property
    def splits_batches(self) -> bool:
        """Whether the client can receive a batch of a stream in parts."""

    def allow(self, messages: int, message_bytes: float) -> int:
        """Returns how many of these messages may be delivered now. If none may, the consumer starts waiting."""

    def spend(self, messages: int, message_bytes: float) -> None:
        """Records a delivery."""


class Unpaced:
    """The pacer of a consumer to which no rate limit can apply."""

    is_waiting = is_limiting = False
    splits_batches = True

    def allow(self, messages: int, message_bytes: float) -> int:
        return messages

    def spend(self, messages: int, message_bytes: float) -> None:
        pass


def share(undelivered: int, consumers: int) -> int:
    """Returns the size of a *time slice*: how many messages a consumer receives before the next consumer is served.

    A time slice is an equal share of the undelivered messages. With a long backlog, a share consists of whole batches,
    so each batch is sent only once. With a short backlog, shares are small, so the messages are spread across all
    consumers.
    """
    return max(1, min(TIME_SLICE_MESSAGES_MAX, -(-undelivered // consumers)))


class Watermarks:
    """Counts buffered bytes. The buffer becomes `full` at `high_bytes` and stays full until it drops to `low_bytes`."""

    __slots__ = ("full", "high_bytes", "low_bytes", "size_bytes")

    def __init__(self, high_bytes: int, low_bytes: int) -> None:
        assert 0 <= low_bytes < high_bytes
        self.high_bytes = high_bytes
        self.low_bytes = low_bytes
        self.size_bytes = 0
        self.full = False

    def add(self, size_bytes: int) -> bool:
        """Adds bytes, and returns whether this made the buffer full."""
        self.size_bytes += size_bytes
        if self.full or self.size_bytes < self.high_bytes:
            return False
        self.full = True
        return True

    def remove(self, size_bytes: int) -> bool:
        """Removes bytes, and returns whether the buffer stopped being full as a result."""
        self.size_bytes -= size_bytes
        if not self.full or self.size_bytes > self.low_bytes:
            return False
        self.full = False
        return True
