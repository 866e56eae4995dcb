"""Decides from measured loads which shards should move to even out the load on the brokers.

Rules:

1. A shard's load is its fraction of the CPU time that all shards cost (`loads.py`), so the whole cluster has a load of
   1.0. A broker's load is the sum over its shards.
2. Nothing moves while the busiest broker is less than TRIGGER above the average. Once it is further above the average,
   moves continue until the busiest broker is less than TARGET above the average. The gap between the two thresholds
   keeps fluctuating loads from moving shards back and forth.
3. A move takes a shard to the least busy broker from the busiest broker that has a suitable one (`Levels.move`). A
   shard that has moved is not moved again for COOL_DOWN_S.
4. A round has at most MOVES_PER_ROUND moves. A broker that accepts no shards receives none and is excluded from the
   average.
5. Nothing moves while the cluster's traffic is below both WORTH_BYTES_PER_S and WORTH_CORES, because a hand-off would
   cost more than it gains.

Pure: this module does no I/O.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from magnetar.placement.balancing.loads import ShardLoad

TRIGGER = 0.30
TARGET = 0.15
MOVES_PER_ROUND = 2
COOL_DOWN_S = 600.0
WORTH_BYTES_PER_S = 100_000.0
WORTH_CORES = 0.05
OVERSHOOT_MAX = 0.75
"""The largest fraction of the gap between two brokers that one move may take. It at least halves the gap."""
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
        while len(moves) < MOVES_PER_ROUND and (move := self._next(levels)) is not None:
            moves.append(move)
        return moves

    def moved(self, shard_id: int, now_s: float) -> None:
        """Records an attempted move. The shard is not moved again for COOL_DOWN_S, even if the move failed."""
        self.moved_s[shard_id] = now_s

    def _next(self, levels: Levels) -> ProposedMove | None:
        limit = levels.average * (1.0 + (TARGET if self.balancing else TRIGGER))
        sources, target = [one for one in levels.fullest_first() if levels.loads[one] > limit], levels.emptiest()
        self.balancing = bool(sources)
        for source in sources:
            busy, idle = levels.loads[source] / levels.average, levels.loads[target] / levels.average
            if (shard_id := levels.move(source, target)) is not None:
                moved = levels.weights[shard_id] / levels.average
                reason = f"{source} has {busy:.2f} times the average load, {target} {idle:.2f}"
                return ProposedMove(shard_id, source, target, f"{reason}; the shard has {moved:.2f}")
        return None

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

    def move(self, source: str, target: str) -> int | None:
        """Moves a shard that brings the brokers closer together, and returns its id, or None if there is none.

        That is the largest shard with at most half the gap between them, or else the smallest one, up to OVERSHOOT_MAX.
        """
        gap, movable = self.loads[source] - self.loads[target], self._movable[source]
        if not movable or movable[0][0] > gap * OVERSHOOT_MAX:
            return None
        weight, negative_id = movable.pop(max(0, bisect_right(movable, (gap / 2 * ROUNDING, 0)) - 1))
        self.loads[source] -= weight
        self.loads[target] += weight
        return -negative_id


def weights_of(brokers: Iterable[BrokerLoad]) -> dict[int, float]:
    """Returns each shard's share of the cluster's load.

    The result is empty if the load is too small to be worth a move. Brokers before 0.6.0 do not measure their CPU time.
    While one of them has traffic, all shards count with their usual costs, so that they remain comparable.
    """
    shards = [shard for broker in brokers for shard in broker.shards]
    is_measured = all(shard.cores for shard in shards)
    cores = {shard.shard_id: shard.cores if is_measured else shard.usual_cores for shard in shards}
    total = sum(cores.values())
    if total < WORTH_CORES and sum(shard.bytes_per_s for shard in shards) < WORTH_BYTES_PER_S:
        return {}
    return {shard_id: one / total for shard_id, one in cores.items()}
