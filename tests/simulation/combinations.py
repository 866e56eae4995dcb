"""Lists the features, says which of them can run together, and draws those of a seed."""

import random
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from itertools import combinations

from simulation.feature import Feature
from simulation.features import cluster, core, defaults, detection_drills, geo_drills, races, replicas, tier_drills
from simulation.features.availability import Availability
from simulation.features.balancing import Balancing
from simulation.features.compaction import Compaction
from simulation.features.compaction_drills import CompactionDrills
from simulation.features.controls import Controls
from simulation.features.detection import Accusations, Detection
from simulation.features.ensembles import Ensembles
from simulation.features.filters import Filters
from simulation.features.geo import Failover, Geo, Rejoin, Restore, Switch, Transition
from simulation.features.geo_drills import GeoDrills
from simulation.features.hosts import Hosts
from simulation.features.idempotency import Idempotency
from simulation.features.kafka import Kafka
from simulation.features.leases import Leases
from simulation.features.merging import Merging
from simulation.features.pulsar import Pulsar
from simulation.features.quotas import Quotas
from simulation.features.rebuild import Rebuild
from simulation.features.recreation import Recreation
from simulation.features.resharding import Resharding
from simulation.features.schedules import Schedules
from simulation.features.seeks import Seeks
from simulation.features.shared import Shared
from simulation.features.tier_drills import TierDrills
from simulation.features.tiers import Tiers
from simulation.features.transaction_drills import TransactionDrills
from simulation.features.transactions import Transactions
from simulation.features.ttl import Ttl
from simulation.features.undo import Undo
from simulation.features.yielding import Yielding

FEATURES: dict[str, type[Feature]] = {
    kind.name: kind
    for kind in (
        cluster.Cluster,
        core.Core,
        TierDrills,
        CompactionDrills,
        TransactionDrills,
        GeoDrills,
        Balancing,
        Availability,
        Hosts,
        detection_drills.DetectionDrills,
        races.Races,
        Shared,
        Geo,
        Switch,
        Failover,
        Rejoin,
        Restore,
        Transactions,
        Schedules,
        Compaction,
        Resharding,
        Tiers,
        Yielding,
        Kafka,
        Seeks,
        Leases,
        Filters,
        Pulsar,
        Idempotency,
        Controls,
        Ttl,
        Quotas,
        Recreation,
        Accusations,
        Detection,
        Merging,
        Rebuild,
        Undo,
        replicas.Replicas,
        Ensembles,
        defaults.Defaults,
    )
}
"""A run calls its features in this order, so each comes after those that it needs."""

ANY = "any"
"""Adds features that the seed draws."""
MIX = {
    ANY: 10,
    "core": 6,
    "tier-drills": 1,
    "compaction-drills": 1,
    "transaction-drills": 1,
    "geo-drills": 1,
    "balancing": 1,
    "availability": 1,
    "hosts": 1,
}
"""How often a seed runs each of these if no features are named."""
PARTS = {
    **dict.fromkeys(cluster.PARTS, "cluster"),
    **dict.fromkeys(core.PARTS, "core"),
    **dict.fromkeys(tier_drills.PARTS, "tier-drills"),
    **dict.fromkeys(geo_drills.PARTS, "geo-drills"),
    **dict.fromkeys(detection_drills.PARTS, "detection-drills"),
    **dict.fromkeys(races.PARTS, "races"),
    **dict.fromkeys(replicas.PARTS, "replicas"),
    "resting": "shared",
    "drop-oldest": "quotas",
    "standby": "restore",
    "topic-off": "rejoin",
    "idle": "switch",
}
"""The choices within a feature that can be named instead of drawn. See `Simulation.has_part`."""
NAMES = (ANY, *FEATURES, *PARTS)
DRAWN = [name for name, kind in FEATURES.items() if kind.share]

WORKLOADS = (
    "shared",
    "core",
    "compaction-drills",
    "transaction-drills",
    "geo-drills",
    "balancing",
    "availability",
    "hosts",
    "detection-drills",
    "races",
)
TRANSITIONS = [name for name, kind in FEATURES.items() if issubclass(kind, Transition)]
REFUSED = {
    ("compaction", "tiers"): "a compacted topic is not offloaded",
    ("resharding", "kafka"): "a topic with partitions is not split or merged",
    ("resharding", "pulsar"): "a topic with partitions is not split or merged",
    ("geo", "pulsar"): "Pulsar's clients cannot use a replicated topic",
    ("geo", "undo"): "a topic is not restored into a replicated namespace",
}
"""The pairs that the product refuses with an error."""
EXCLUDED = {
    **REFUSED,
    **dict.fromkeys(combinations(WORKLOADS, 2), "a run has one workload"),
    **dict.fromkeys(
        [
            ("cluster", name)
            for name in ("shared", "geo-drills", "balancing", "availability", "hosts", "detection-drills", "races")
        ],
        "this workload has a cluster of its own",
    ),
    **dict.fromkeys(
        [
            ("rebuild", name)
            for name in ("geo", "geo-drills", "races", "balancing", "availability", "hosts", "detection-drills")
        ],
        "its operator does not expect a rebuild",
    ),
    **dict.fromkeys(
        [("replicas", name) for name in ("geo", *WORKLOADS, "tier-drills") if name not in ("shared", "core")],
        "its operator changes the topic of `shared` or `core`, in one cluster",
    ),
    **dict.fromkeys(
        [
            ("ensembles", name)
            for name in ("geo", "replicas", *WORKLOADS, "tier-drills")
            if name not in ("shared", "core")
        ],
        "it chooses the bookies and the replicas of one cluster, which runs `shared` or `core`",
    ),
    **dict.fromkeys(combinations(TRANSITIONS, 2), "a run has one transition"),
}
"""The pairs that cannot run."""


def with_needed(names: Iterable[str]) -> set[str]:
    """Returns the features with these names or parts, and all that they need."""
    found = {PARTS.get(name, name) for name in names}
    return found.union(*(with_needed(FEATURES[name].needs) for name in found))


def conflicts(names: Iterable[str], pairs: Iterable[tuple[str, ...]]) -> list[tuple[str, ...]]:
    return list(filter(with_needed(names).issuperset, pairs))


def problem_with(names: Sequence[str]) -> str:
    """Returns why a run cannot have these features, or an empty string."""
    if unknown := [name for name in names if name not in NAMES]:
        return f"there is no feature {unknown[0]!r}; choose from: {', '.join(NAMES)}"
    names = [Shared.name if name == ANY else name for name in names]
    if found := conflicts(names, EXCLUDED):
        return f"{' and '.join(found[0])} cannot run together: {EXCLUDED[found[0]]}"
    if names and with_needed(names).isdisjoint(WORKLOADS):
        return f"these features need a workload; add one of: {', '.join(WORKLOADS)}"
    return ""


def draw(seed: int, named: Sequence[str]) -> list[str]:
    """Returns the names of a seed's features. Naming exactly these gives the same run."""
    has_defaults = (not named or ANY in named) and random.Random(f"defaults {seed}").random() < defaults.SEEDS
    named = named or random.Random(f"mix {seed}").choices(list(MIX), list(MIX.values()))
    names = [name for name in named if name != ANY] + [defaults.Defaults.name] * has_defaults
    if ANY in named:
        # Each feature has its own random numbers, so that a new feature does not change what the others draw.
        rolls = {name: random.Random(f"draw {name} {seed}").random() / FEATURES[name].share for name in DRAWN}
        for name in sorted(DRAWN, key=rolls.__getitem__):
            if rolls[name] < 1 and not conflicts([*names, name], EXCLUDED):
                names.append(name)
    if with_needed(names).isdisjoint(WORKLOADS):
        names.append(Shared.name)
    return [name for name in NAMES if name in names]


def resolve(names: Collection[str]) -> tuple[list[type[Feature]], list[str]]:
    """Returns the features and the parts that a `Simulation` takes."""
    needed = with_needed(names)
    return [kind for name, kind in FEATURES.items() if name in needed], [name for name in names if name in PARTS]


def supported_pairs() -> list[tuple[str, str]]:
    return [pair for pair in combinations(DRAWN, 2) if not conflicts(pair, EXCLUDED)]


def coverage(runs: Sequence[Sequence[str]]) -> str:
    """Returns a table of how many of these runs had each pair of features."""
    had = [with_needed(name for name in names if name in NAMES) for names in runs]
    workloads = Counter(name for names in had for name in (Shared.name, *MIX) if name in names)
    lines = [f"passed with {name}: {count}" for name, count in sorted(workloads.items())]
    if not workloads[Shared.name]:
        return "\n".join(lines)
    counts = Counter(pair for names in had for pair in combinations(DRAWN, 2) if names.issuperset(pair))

    def cell(*pair: str) -> str:
        return "-" if conflicts(pair, EXCLUDED) else str(counts[pair])

    lines.append(" " * 13 + "".join(f"{name:>6.5}" for name in DRAWN[:-1]))
    for row, second in enumerate(DRAWN[1:], 1):
        lines.append(f"{second:13}" + "".join(f"{cell(first, second):>6}" for first in DRAWN[:row]))
    supported = supported_pairs()
    lines.append(f"{sum(pair in counts for pair in supported)} of {len(supported)} supported pairs were covered")
    return "\n".join(lines)
