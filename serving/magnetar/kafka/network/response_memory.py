"""Tracks the memory of responses that Kafka clients have not yet read, and limits the size of new responses.

A stalled client keeps its last response in the broker's memory. Each new response is therefore limited to a fraction of
the remaining budget, but contains at least one batch. Responses are small when many clients are stalled, and large when
only a few clients read slowly.

Pure: this module does no I/O.
"""

UNREAD_BYTES_MAX = 64 << 20
RESPONSE_BYTES_MAX = 8 << 20
RESPONSE_BYTES_LEAST = 64 << 10


class UnreadResponses:
    """The budget for unread responses. `size_bytes` is their total size over all connections."""

    def __init__(self) -> None:
        self.size_bytes = 0

    @property
    def next_bytes_max(self) -> int:
        """The maximum size of the next response. A single batch may exceed it."""
        left_bytes = UNREAD_BYTES_MAX - self.size_bytes
        return max(left_bytes * RESPONSE_BYTES_MAX // UNREAD_BYTES_MAX, RESPONSE_BYTES_LEAST)
