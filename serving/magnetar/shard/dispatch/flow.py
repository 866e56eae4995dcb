"""Limits of delivery: a consumer's credits, unacknowledged messages, and the buffer of a stream. Pure.

Credits are granted by the client and spent by deliveries: the selected messages, and the bytes of the whole batch that
carries them. A delivery needs both to be positive; it may overdraw the bytes, since a batch is sent whole.
"""

from __future__ import annotations

CREDIT_MESSAGES_MAX = (1 << 31) - 1
CREDIT_BYTES_MAX = (1 << 47) - 1
"""The most unused credit that a handle may have."""

CONSUMER_UNACKED_MAX = 50_000
"""Messages delivered to one consumer of a queue subscription in one shard and not acknowledged."""

SUBSCRIPTION_UNACKED_MAX = 200_000
"""The same for all consumers of a subscription in one shard."""

TIME_SLICE_MESSAGES_MAX = 10_000
"""Messages that a consumer of a queue gets in one turn, however large its credit is."""


class InvalidCredit(ValueError):
    """The credit is empty or negative, or exceeds the maximum of a handle."""


class Credits:
    """What one consumer may still get. A large batch may make both numbers negative.

    is_stopped   the consumer wants nothing before the next grant, which replaces what is left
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
        """Add to both. Raises InvalidCredit without adding anything."""
        if messages < 0 or size_bytes < 0 or not (messages or size_bytes):
            raise InvalidCredit(f"a credit must add messages or bytes messages=`{messages}` bytes=`{size_bytes}`")
        if self.is_stopped:
            self.messages = self.size_bytes = 0
        if self.messages + messages > CREDIT_MESSAGES_MAX or self.size_bytes + size_bytes > CREDIT_BYTES_MAX:
            raise InvalidCredit(
                f"the credit of a consumer would exceed its maximum messages=`{self.messages + messages}` "
                f"bytes=`{self.size_bytes + size_bytes}`"
            )
        self.is_stopped = False
        self.messages += messages
        self.size_bytes += size_bytes

    def spend(self, messages: int, size_bytes: int) -> None:
        self.messages -= messages
        self.size_bytes -= size_bytes

    def refund(self, messages: int, size_bytes: int) -> None:
        """A delivery was dropped before it was sent."""
        self.messages += messages
        self.size_bytes += size_bytes


def share(undelivered: int, consumers: int) -> int:
    """How many messages each of these consumers gets in its turn: an equal share of those that wait.

    In a long backlog these are whole batches, so that each is sent once. The last messages are spread over all.
    """
    return max(1, min(TIME_SLICE_MESSAGES_MAX, -(-undelivered // consumers)))


class Watermarks:
    """A count of buffered bytes. It is `full` from `high_bytes` on until it is back at `low_bytes`."""

    __slots__ = ("full", "high_bytes", "low_bytes", "size_bytes")

    def __init__(self, high_bytes: int, low_bytes: int) -> None:
        assert 0 <= low_bytes < high_bytes
        self.high_bytes = high_bytes
        self.low_bytes = low_bytes
        self.size_bytes = 0
        self.full = False

    def add(self, size_bytes: int) -> bool:
        """Returns whether this made it full."""
        self.size_bytes += size_bytes
        if self.full or self.size_bytes < self.high_bytes:
            return False
        self.full = True
        return True

    def remove(self, size_bytes: int) -> bool:
        """Returns whether this made room again."""
        self.size_bytes -= size_bytes
        if not self.full or self.size_bytes > self.low_bytes:
            return False
        self.full = False
        return True
