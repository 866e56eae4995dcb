"""How much memory the answers take that Kafka clients have not read yet, and how large the next ones may be. Pure.

A client that stands still keeps its last answer in the broker's memory. So each new one has at most a part of what is
left, and at least one batch: many such clients have small ones, and few clients that read slowly have large ones.
"""

from __future__ import annotations

UNREAD_BYTES_MAX = 64 << 20
RESPONSE_BYTES_MAX = 8 << 20
RESPONSE_BYTES_LEAST = 64 << 10


class UnreadResponses:
    """`size_bytes`: those of all connections."""

    def __init__(self) -> None:
        self.size_bytes = 0

    @property
    def next_bytes_max(self) -> int:
        """How large the next answer may be. One batch may be larger."""
        left_bytes = UNREAD_BYTES_MAX - self.size_bytes
        return max(left_bytes * RESPONSE_BYTES_MAX // UNREAD_BYTES_MAX, RESPONSE_BYTES_LEAST)
