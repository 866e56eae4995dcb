"""Tracks whether shards hold messages that this process has not received, according to the shard owners.

A shard may seem to have no new rows although it has some: its connection may have broken silently, or this process may
have stalled with messages waiting. Windows must not close in either case, because some of their rows may still arrive.
The pipeline therefore polls the shards' owners for their end offsets, through any broker.

Pure: this module does no I/O.
"""

from collections.abc import Container, Mapping
from typing import NamedTuple, TypeAlias

GIVEN_UP_S = 20.0
"""Time after which missing messages are assumed to be deleted. The client detects a broken connection before then."""

TopicShard: TypeAlias = tuple[str, int]


class MissingEnd(NamedTuple):
    """A shard's end offset that this process has not reached, and the monotonic time at which it was first seen."""

    offset: int
    since: float


class KnownEnds:
    """The end offsets that the shard owners last reported.

    Attributes:
        known_at: The monotonic time at which `has_more` was known to be accurate for all shards.
    """

    def __init__(self, now_s: float) -> None:
        self.known_at = now_s
        self._missing: dict[TopicShard, MissingEnd] = {}

    def on_response(self, asked_at: float, ends: Mapping[TopicShard, int], held_back: Container[str] = ()) -> None:
        """Records a response from all owners.

        Args:
            ends: The end offsets of the shards with unprocessed messages.
            held_back: The topics whose subscriptions are paused or limited, so that their messages can take any time.
        """
        former = {shard: known for shard, known in self._missing.items() if shard[0] not in held_back}
        self.known_at = asked_at
        self._missing = {
            shard: known if (known := former.get(shard)) and known.offset == end else MissingEnd(end, asked_at)
            for shard, end in ends.items()
        }

    def has_more(self, shard: TopicShard) -> bool:
        """Returns whether the shard has messages that are in flight or cannot be delivered at the moment."""
        missing = self._missing.get(shard)
        return missing is not None and self.known_at - missing.since < GIVEN_UP_S
