"""Decides when a topic's shards are automatically split and merged.

A shard's load is its traffic as a multiple of the maximum that a shard should handle. That maximum is the policy's
`split_above` for published bytes. There are proportional maximums for published batches and delivered bytes, and the
highest multiple counts. The first rule that applies decides:

1. Nothing happens during the pause that follows a split or merge.
2. A shard with a load above 1 is split, busiest first, if a broker has spare capacity and the policy allows more
   shards.
3. Adjacent shards that have been quiet for long enough are merged, quietest pair first.
4. A rejected split or merge is skipped for a while (`FailedReshards`), so that other shards are considered. Each
   attempt may also pause producers, so it should not be repeated often.

If a merged shard had to be split again soon afterwards, the topic must be quiet for longer before the next merge
(`layout.quiet_s`). This keeps an intermittent load from splitting and merging shards forever.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from types import MappingProxyType

from magnetar.catalog import layout
from magnetar.catalog.policy import DEFAULT
from magnetar.metadata.model.records import LayoutShard, ScalingPolicy, ShardState, TopicRecord
from magnetar.placement.balancing.loads import ShardLoad

BATCHES_PER_S = 3_500
DELIVERED_BYTES_PER_S = 80_000_000
"""The rates that correspond to a load of 1 when `split_above` has its default value."""

BROKER_LOAD = 3.0
"""The total shard load that one broker can handle."""
CAPACITY = 0.7
"""A broker whose load is below this fraction of BROKER_LOAD has capacity for another shard."""

QUIET_LOAD = 0.1
"""The load below which a shard is quiet.

It is a tenth of the split threshold, so two merged quiet shards are still far from being split again.
"""

SPLIT_PAUSE_S = 60
MERGE_PAUSE_S = 300
PART_LOAD = 0.5
"""The approximate load that each child of a split should have. It determines the number of children."""

REFUSED_S = 60
REFUSED_S_MAX = 3600
"""Initial and maximum pause after a split or merge was rejected. The pause doubles with each rejection."""

RESHARDS_PER_ROUND = 4
"""Maximum number of splits and merges per round in the whole cluster."""


@dataclass(frozen=True, slots=True)
class SplitDecision:
    shard_id: int
    parts: int
    parts_max: int
    load: float
    reason: str


@dataclass(frozen=True, slots=True)
class MergeDecision:
    shard_ids: tuple[int, int]
    reason: str


@dataclass(frozen=True, slots=True)
class Overload:
    """A busy shard that cannot be split.

    Attributes:
        kind: "hot_key", "no_room" or "refused".
        problem: A description of the problem and its remedy.
    """

    kind: str
    shard_id: int
    problem: str


Decision = SplitDecision | MergeDecision | Overload


def load_of(traffic: ShardLoad, split_above: int = DEFAULT.scaling.split_above) -> float:
    share = max(
        traffic.bytes_per_s / DEFAULT.scaling.split_above,
        traffic.batches_per_s / BATCHES_PER_S,
        traffic.delivered_bytes_per_s / DELIVERED_BYTES_PER_S,
    )
    return share * DEFAULT.scaling.split_above / split_above


def has_capacity(broker: Iterable[ShardLoad]) -> bool:
    """Returns whether a broker with these shards has capacity for another shard."""
    return sum(map(load_of, broker)) < CAPACITY * BROKER_LOAD


@dataclass(slots=True)
class QuietShards:
    """Tracks since when each quiet shard has been quiet, as far as this broker knows. Other shards have no entry."""

    since_us: dict[int, int] = field(default_factory=dict)

    def measured(self, shards: Iterable[int], loads: Mapping[int, float], now_us: int) -> None:
        """Records a measurement. A shard that is missing from `loads` has no load."""
        for shard_id in shards:
            if loads.get(shard_id, 0.0) < QUIET_LOAD:
                self.since_us.setdefault(shard_id, now_us)
            else:
                self.since_us.pop(shard_id, None)

    def keep(self, shards: Iterable[int]) -> None:
        """Forgets all shards except the given ones."""
        self.since_us = {shard: self.since_us[shard] for shard in shards if shard in self.since_us}


@dataclass(slots=True)
class FailedReshards:
    """Tracks rejected splits and merges.

    Each tuple of shard ids maps to the number of rejections, the time until which it is skipped, and the reason.
    """

    refusals: dict[tuple[int, ...], tuple[int, int, str]] = field(default_factory=dict)

    def refused(self, shards: tuple[int, ...], now_us: int, why: str) -> None:
        times, *_ = self.refusals.get(shards, (0,))
        pause_s = min(REFUSED_S << min(times, 16), REFUSED_S_MAX)
        self.refusals[shards] = times + 1, now_us + pause_s * 1_000_000, why

    def left_out(self, now_us: int) -> dict[tuple[int, ...], str]:
        """Returns the splits and merges that are currently skipped, with the reason for each."""
        return {shards: why for shards, (_, until_us, why) in self.refusals.items() if now_us < until_us}

    def keep(self, shards: Collection[int]) -> None:
        """Forgets the entries that involve any shard other than the given ones."""
        known = set(shards)
        self.refusals = {refused: times for refused, times in self.refusals.items() if known.issuperset(refused)}


def decide(
    record: TopicRecord,
    loads: Mapping[int, float],
    quiet: Mapping[int, int],
    policy: ScalingPolicy,
    capacity: bool,
    now_us: int,
    left_out: Mapping[tuple[int, ...], str] = MappingProxyType({}),
) -> Decision | None:
    """Returns what to do with the topic's shards, or None.

    Args:
        loads: The load of each shard. A missing shard has no load.
        quiet: Since when each shard has been quiet (see `QuietShards`).
        capacity: Whether any broker has capacity for another shard.
        left_out: The splits and merges to skip (see `FailedReshards`).
    """
    scaling = record.scaling
    # The time of the last reshard may have been recorded by a broker whose clock was days ahead. abs() keeps such a
    # future timestamp from pausing autoscaling for days.
    if (
        abs(now_us - scaling.split_us) < SPLIT_PAUSE_S * 1_000_000
        or abs(now_us - scaling.merged_us) < MERGE_PAUSE_S * 1_000_000
    ):
        return None
    shards = sorted((s for s in record.shards if s.state is ShardState.OPEN), key=lambda shard: shard.first_slot)
    overload: Overload | None = None
    busy = sorted((s for s in shards if loads.get(s.shard_id, 0.0) > 1.0), key=lambda shard: -loads[shard.shard_id])
    if busy:
        busiest = busy[0].shard_id
        busy = [shard for shard in busy if (shard.shard_id,) not in left_out]
        if not busy:
            return refused_split(record.topic, busiest, loads[busiest], left_out[(busiest,)])
        split = _split(record, busy, loads, min(policy.max_shards, layout.OPEN_SHARDS_MAX) - len(shards) + 1, capacity)
        if isinstance(split, SplitDecision):
            return split
        overload = split
    # Each merge adds sealed shards, whose number is limited and which stay for years if the retention is long. Merges
    # stop at half of that limit, so that splits remain possible.
    sealed_max = layout.SEALED_COMPACTED_MAX if record.policy.keeping.compacts else layout.SEALED_SHARDS_MAX // 2
    if len(shards) <= policy.min_shards or len(record.shards) - len(shards) >= sealed_max:
        return overload
    pairs = [pair for pair in pairwise(shards) if (pair[0].shard_id, pair[1].shard_id) not in left_out]
    return _merge(pairs, loads, quiet, now_us - layout.quiet_s(scaling, now_us) * 1_000_000) or overload


def _split(
    record: TopicRecord, busy: list[LayoutShard], loads: Mapping[int, float], parts_max: int, capacity: bool
) -> SplitDecision | Overload | None:
    """Decides how to split one of the busy shards into at most `parts_max` children."""
    shard = next((shard for shard in busy if shard.first_slot < shard.last_slot), busy[0])
    load = loads[shard.shard_id]
    named = _named(record.topic, shard.shard_id, load)
    if shard.first_slot == shard.last_slot:
        return Overload(
            "hot_key",
            shard.shard_id,
            f"{named}, and all of that traffic has one key, which cannot be divided: use more keys",
        )
    if parts_max < 2:
        return None
    if not capacity:
        return Overload(
            "no_room", shard.shard_id, f"{named}, and no broker has capacity for another shard: add brokers"
        )
    slots = shard.last_slot - shard.first_slot + 1
    parts = max(2, min(round(load / PART_LOAD), layout.CHILDREN_MAX, parts_max, slots))
    return SplitDecision(shard.shard_id, parts, parts_max, load, f"traffic was {load:.1f} times the split threshold")


def refused_split(topic: str, shard_id: int, load: float, why: str) -> Overload:
    return Overload("refused", shard_id, f"{_named(topic, shard_id, load)}, and could not be split: {why}")


def _named(topic: str, shard_id: int, load: float) -> str:
    return f"shard {shard_id} of {topic} has {load:.1f} times the traffic above which shards are split"


def _merge(
    pairs: list[tuple[LayoutShard, LayoutShard]], loads: Mapping[int, float], quiet: Mapping[int, int], before_us: int
) -> MergeDecision | None:
    """Chooses adjacent shards to merge among those that have been quiet since `before_us` or earlier."""

    def load(pair: tuple[LayoutShard, LayoutShard]) -> float:
        return sum(loads.get(shard.shard_id, 0.0) for shard in pair)

    pairs = [pair for pair in pairs if all(quiet.get(s.shard_id, before_us + 1) <= before_us for s in pair)]
    if not pairs:
        return None
    first, second = min(pairs, key=load)
    return MergeDecision((first.shard_id, second.shard_id), "both shards had little traffic for long enough")
