"""Keeps the batches of a producer without sequence numbers in order after some of them have failed.

A client sends several batches without waiting for responses. If one of them fails and the broker accepts the next, the
retry of the failed batch is stored behind that next batch. The broker therefore remembers the checksums of the failed
batches, and accepts only their retries, in the original order. For any other batch, the broker cannot tell whether the
client sent it before or after seeing the failure. If such a batch arrives, the broker therefore closes the connection.
The client reconnects and resends everything in order.

Pure: this module does no I/O.
"""

from magnetar.kafka.protocol.errors import ErrorCode

FAILED_MAX = 100
"""The number of failed batches that are remembered. After more failures, the client has to reconnect."""

RETRIABLE = frozenset(
    {
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
    }
)
"""The errors after which clients resend a batch."""

_FORGOTTEN = -1
"""Takes the place of the checksums beyond FAILED_MAX. No batch has this checksum."""


class ExpectedRetries:
    """The failed batches of one connection and partition, oldest first."""

    def __init__(self) -> None:
        self._checksums: dict[int, None] = {}

    def failed(self, checksum: int) -> None:
        """Records that a batch got an error after which the client resends it."""
        if checksum not in self._checksums:
            self._checksums[checksum if len(self._checksums) < FAILED_MAX else _FORGOTTEN] = None

    def admit(self, checksum: int) -> bool:
        """Returns whether this batch may be stored next. If it is the oldest failed batch, it is forgotten."""
        if not self._checksums:
            return True
        if next(iter(self._checksums)) != checksum:
            return False
        del self._checksums[checksum]
        return True
