"""Assigns the shards of a stream subscription to its consumers, and decides when a shard moves.

The owner of each shard decides for that shard alone. All owners see the same list of the topic's unsealed shards and,
after a short delay, the same consumers, so together they produce a balanced assignment without coordinating. While
owners see different consumers, the assignment is briefly uneven. A shard still has only one active consumer, because
only its owner decides.

If there are more consumers than shards, only the consumers that started first get a shard, so starting another consumer
moves no shard. Start times come from the consumers' own clocks. If each owner used the time at which a consumer
connected to it, the owners could disagree about the order. A wrong clock can cause an unnecessary move, but nothing
worse.

A shard without an active consumer goes to the chosen consumer immediately. A shard that another consumer holds is moved
only after the set of consumers has been stable:

1. Normally for SETTLED_S, so that consumers that start one after another are assigned their shards in one step.
2. For BUSY_SETTLED_S if the shard was moved MOVES_MAX times within BUSY_S. Otherwise, consumers that constantly join
   and leave would keep the other consumers from working.

Pure: this module does no I/O.
"""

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


def longest_running(started_us: Mapping[str, int], count: int) -> Collection[str]:
    """Returns the `count` consumers that started first.

    Pulsar's clients report no start time, so they all tie. Ties are broken in the same way as in `assigned`.
    """
    if len(started_us) <= count:
        return started_us.keys()
    latest_us = sorted(started_us.values())[count - 1] if count else -1
    earlier = [name for name, time_us in started_us.items() if time_us < latest_us]
    tied = [name for name, time_us in started_us.items() if time_us == latest_us]
    return earlier + nlargest(count - len(earlier), tied, key=lambda name: _hash(name.encode()))


def assigned(shards: Sequence[int], consumers: Collection[str]) -> Mapping[int, str]:
    """Returns the consumer of each shard. The shard counts of any two consumers differ by at most one.

    A small change in the shards or consumers moves only a few shards.

    Args:
        shards: All open shards, in slot order.
    """
    return _assigned(tuple(shards), tuple(sorted(set(consumers))))


@lru_cache(maxsize=64)  # Cached because every shard of a topic requests the same assignment.
def _assigned(shards: tuple[int, ...], consumers: tuple[str, ...]) -> Mapping[int, str]:
    if not consumers:
        return {}
    hashes = {name: _hash(name.encode()) for name in consumers}
    # Limits the candidates. Otherwise thousands of standby consumers would be compared for every shard.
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
        # Each consumer gets `least` shards, and `more` consumers get one extra. A consumer that has `least` shards
        # remains a candidate only while extra shards are left.
        free = [one for one in free if counts[one] < least + (more > 0)]
    return chosen


def _hash(data: bytes) -> int:
    """Returns a nonzero hash below the prime. Multiplying two hashes ranks the consumers differently for each shard."""
    return 1 + int.from_bytes(blake2b(data, digest_size=8).digest(), "big") % (_PRIME - 1)


class Settling:
    """Tracks when a shard's consumers have been stable long enough to move the shard. All times use the same clock."""

    def __init__(self) -> None:
        self._changed_at = 0.0
        self._moved_at: deque[float] = deque(maxlen=MOVES_MAX)

    def changed(self, now_s: float) -> None:
        """Records that consumers or shards were added or removed."""
        self._changed_at = now_s

    def moved(self, now_s: float) -> None:
        self._moved_at.append(now_s)

    @property
    def settled_at(self) -> float:
        """Returns the time at which the shard may move, unless there is another change before then."""
        is_busy = len(self._moved_at) == MOVES_MAX and self._changed_at - self._moved_at[0] < BUSY_S
        return self._changed_at + (BUSY_SETTLED_S if is_busy else SETTLED_S)
