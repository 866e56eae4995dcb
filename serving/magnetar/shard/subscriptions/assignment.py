"""Which consumer of a stream gets which shard, and when a shard moves. Pure.

The owner of each shard decides about its shard alone. All owners see the same open shards and, after a moment, the same
consumers: so together they give each consumer its share, without asking each other. While they see different consumers,
shares are uneven for a moment; a shard still has one active consumer, because only its owner decides.

A shard that no consumer has goes to the chosen one at once. One that another consumer has is moved only

1. when the consumers have been the same for SETTLED_S: those that start one after the other share the work at once;
2. for BUSY_SETTLED_S, if it was moved MOVES_MAX times within BUSY_S: consumers that come and go all the time would keep
   the others from their work.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from heapq import nlargest

SETTLED_S = 1.0
BUSY_SETTLED_S = 5.0
BUSY_S = 60.0
MOVES_MAX = 3

_PRIME = (1 << 61) - 1


def assigned(shards: Sequence[int], consumers: Collection[str]) -> Mapping[int, str]:
    """The consumer of each shard; of two consumers, neither has more than one shard more than the other.

    `shards`: all open ones, in the order of their slots. With few changes of shards and consumers, few shards move.
    """
    return _assigned(tuple(shards), tuple(sorted(set(consumers))))


@lru_cache(maxsize=64)  # Each shard of a topic asks for the same.
def _assigned(shards: tuple[int, ...], consumers: tuple[str, ...]) -> Mapping[int, str]:
    if not consumers:
        return {}
    hashes = {name: _hash(name.encode()) for name in consumers}
    # Without this, thousands of consumers on standby would each be compared for each shard.
    free = nlargest(len(shards), consumers, key=hashes.__getitem__)
    least, more = divmod(len(shards), len(free)) if free else (0, 0)
    counts = dict.fromkeys(free, 0)
    chosen: dict[int, str] = {}
    for shard in shards:
        by_shard = _hash(b"%d" % shard)
        name = max(free, key=lambda one: hashes[one] * by_shard % _PRIME)
        chosen[shard] = name
        counts[name] += 1
        if counts[name] > least:
            more -= 1
        # As long as some consumers may have one shard more, those with `least` take part.
        free = [one for one in free if counts[one] < least + (more > 0)]
    return chosen


def _hash(data: bytes) -> int:
    """From 1 to the prime: the product of two orders the consumers of each shard in another way."""
    return 1 + int.from_bytes(blake2b(data, digest_size=8).digest(), "big") % (_PRIME - 1)


class Settling:
    """When the consumers of a shard have been the same for long enough to move it. Times are those of one clock."""

    def __init__(self) -> None:
        self._changed_at = 0.0
        self._moved_at: deque[float] = deque(maxlen=MOVES_MAX)

    def changed(self, now_s: float) -> None:
        """Consumers or shards have come or gone."""
        self._changed_at = now_s

    def moved(self, now_s: float) -> None:
        self._moved_at.append(now_s)

    @property
    def settled_at(self) -> float:
        """Unless there is another change."""
        is_busy = len(self._moved_at) == MOVES_MAX and self._changed_at - self._moved_at[0] < BUSY_S
        return self._changed_at + (BUSY_SETTLED_S if is_busy else SETTLED_S)
