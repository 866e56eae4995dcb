"""Whether shards have more messages than came here, as their owners say. Pure.

A connection that breaks without notice looks like a shard without new rows, and so does one whose messages wait while
this process stands still. Windows must not close then. So the owners are asked again and again, by any broker.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

GIVEN_UP_S = 20.0
"""By then the client has noticed that a connection is broken. What has not come over one that works was deleted."""

TopicShard: TypeAlias = tuple[str, int]


class MissingEnd(NamedTuple):
    """An offset up to which messages are stored that did not come here. since: of a monotonic clock."""

    offset: int
    since: float


class KnownEnds:
    """known_at: all shards had no more messages then than `has_more` says. Of a monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self.known_at = now_s
        self._missing: dict[TopicShard, MissingEnd] = {}

    def answered(self, asked_at: float, ends: Mapping[TopicShard, int]) -> None:
        """All owners have answered. ends: of the shards that have more than was handled."""
        former, self.known_at = self._missing, asked_at
        self._missing = {
            shard: known if (known := former.get(shard)) and known.offset == end else MissingEnd(end, asked_at)
            for shard, end in ends.items()
        }

    def has_more(self, shard: TopicShard) -> bool:
        """Messages are on their way, or cannot come now."""
        missing = self._missing.get(shard)
        return missing is not None and self.known_at - missing.since < GIVEN_UP_S
