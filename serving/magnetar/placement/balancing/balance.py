"""Decides from measured loads which shards should move to even out the load on the brokers.

Rules:

1. A shard has a fraction of the cluster's bytes/s and a fraction of its messages/s. The shard's load is the mean of the
   two fractions, so the whole cluster has a load of 1.0. A broker's load is the sum over its shards.
2. Nothing moves while the busiest broker is less than TRIGGER above the average. Once it is further above the average,
   moves continue until the busiest broker is less than TARGET above the average. The gap between the two thresholds
   keeps fluctuating loads from moving shards back and forth.
3. A move takes a shard from the busiest broker to the least busy broker, if that brings their loads closer together. It
   picks the largest shard whose load is at most half the difference between the two brokers. A shard that has moved is
   not moved again for COOL_DOWN_S.
4. A round has at most MOVES_PER_ROUND moves. A broker that accepts no shards receives none and is excluded from the
   average.
5. Nothing moves while the cluster's traffic is below WORTH_BYTES_PER_S, because a hand-off would cost more than it
   gains.

Pure: this module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from magnetar.placement.balancing.loads import ShardLoad

TRIGGER = 0.40
TARGET = 0.15
MOVES_PER_ROUND = 2
COOL_DOWN_S = 600.0
WORTH_BYTES_PER_S = 100_000.0
SHARDS_REMEMBERED_MAX = 10_000
ROUNDING = 1.0 + 1e-9
"""Tolerance factor for floating-point error in sums that should be equal."""


@dataclass(frozen=True, slots=True)
class BrokerLoad:
    """The shard loads of a broker that may receive shards. Drained, stopping and unresponsive brokers are excluded."""

    broker_id: str
    shards: tuple[ShardLoad, ...]


@dataclass(frozen=True, slots=True)
class ProposedMove:
    shard_id: int
    source: str
    target: str
    reason: str


@dataclass(slots=True)
class Balancer:
    """Plans moves, and remembers between rounds whether it is balancing and when each shard last moved."""

    balancing: bool = False
    moved_s: dict[int, float] = field(default_factory=dict)

    def plan(self, brokers: Sequence[BrokerLoad], now_s: float) -> list[ProposedMove]:
        """Returns the moves of this round, in order. Each move is chosen as if the earlier moves had been made."""
        self._forget(now_s)
        weights = weights_of(brokers)
        if len(brokers) < 2 or not weights:
            self.balancing = False
            return []
        levels = Levels(weights, {b.broker_id: [s.shard_id for s in b.shards] for b in brokers}, fixed=self.moved_s)
        moves: list[ProposedMove] = []
        while len(moves) < MOVES_PER_ROUND and self._uneven(levels):
            move = self._next(levels)
            if move is None:
                break
            moves.append(move)
        return moves

    def moved(self, shard_id: int, now_s: float) -> None:
        """Records an attempted move. The shard is not moved again for COOL_DOWN_S, even if the move failed."""
        self.moved_s[shard_id] = now_s

    def _uneven(self, levels: Levels) -> bool:
        excess = max(levels.loads.values()) / levels.average - 1.0
        self.balancing = excess > (TARGET if self.balancing else TRIGGER)
        return self.balancing

    def _next(self, levels: Levels) -> ProposedMove | None:
        source, target = levels.fullest_first()[0], levels.emptiest()
        busy, idle = levels.loads[source] / levels.average, levels.loads[target] / levels.average
        shard_id = levels.move_largest(source, target)
        if shard_id is None:
            return None
        moved = levels.weights[shard_id] / levels.average
        reason = f"{source} has {busy:.2f} times the average load, {target} {idle:.2f}; the shard has {moved:.2f}"
        return ProposedMove(shard_id, source, target, reason)

    def _forget(self, now_s: float) -> None:
        recent = {shard: moved for shard, moved in self.moved_s.items() if now_s - moved < COOL_DOWN_S}
        newest = sorted(recent, key=recent.__getitem__)[-SHARDS_REMEMBERED_MAX:]
        self.moved_s = {shard: recent[shard] for shard in newest}


class Levels:
    """Tracks broker loads while moves are planned. Each shard moves at most once.

    Args:
        weights: The weight of each shard. A missing shard has weight 0.
        fixed: Shards that count towards the load but must not move.
    """

    def __init__(
        self, weights: Mapping[int, float], placed: Mapping[str, Collection[int]], fixed: Collection[int] = ()
    ) -> None:
        self.weights = weights
        self.loads = {broker: sum(weights.get(shard, 0.0) for shard in shards) for broker, shards in placed.items()}
        self.average = sum(self.loads.values()) / max(1, len(self.loads))
        self._movable = {
            broker: sorted((weights[s], -s) for s in shards if weights.get(s, 0.0) > 0.0 and s not in fixed)
            for broker, shards in placed.items()
        }

    def fullest_first(self) -> list[str]:
        return sorted(self.loads, key=lambda broker: (self.loads[broker], broker), reverse=True)

    def emptiest(self, among: Collection[str] = ()) -> str:
        """Returns the least loaded broker of `among`, or of all brokers by default."""
        return min(among or self.loads, key=lambda broker: (self.loads[broker], broker))

    def move_largest(self, source: str, target: str) -> int | None:
        """Moves the largest shard whose load is at most half the gap between the brokers. Returns None if none fits."""
        capacity = (self.loads[source] - self.loads[target]) / 2 * ROUNDING
        place = bisect_right(self._movable[source], (capacity, 0)) - 1
        if place < 0:
            return None
        weight, negative_id = self._movable[source].pop(place)
        self.loads[source] -= weight
        self.loads[target] += weight
        return -negative_id


def weights_of(brokers: Iterable[BrokerLoad]) -> dict[int, float]:
    """Returns each shard's share of the cluster's load.

    The result is empty if the load is too small to be worth a move.
    """
    shards = [shard for broker in brokers for shard in broker.shards]
    total_bytes = sum(shard.bytes_per_s for shard in shards)
    total_messages = sum(shard.messages_per_s for shard in shards)
    if total_bytes < WORTH_BYTES_PER_S:
        return {}
    return {
        shard.shard_id: (shard.bytes_per_s / total_bytes + shard.messages_per_s / max(total_messages, 1.0)) / 2
        for shard in shards
    }
