"""The cluster's level: what servers of all versions in it may store and mean. Pure.

1. Each broker lists in its registration the features that it knows.
2. A feature is used once all registered brokers know it and the cluster's level has reached that of the feature. Before
   the first use everything that is stored can be read by older versions, so that going back to them is safe.
3. An operator raises the level, as far as all brokers allow; it never falls. A cluster without a stored level has the
   first one. A new cluster begins at the level of the version that creates it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

FIRST_LEVEL = 1
ELASTIC = "elastic"
"""Shards split and merge while their topic is in use."""

LOSSES = "losses"
"""Readers pass substitutes of lost entries."""

DELIVERY = "delivery"
"""Brokers store how often messages were delivered, and until when they are delayed."""

ACCESS = "access"
"""Brokers refuse what no grant allows."""

KAFKA = "kafka"
"""Kafka clients publish and read: topics have partitions, and batches in Kafka's format."""

SCHEMAS = "schemas"
"""Brokers keep schemas of messages."""

VIEW = "view"
"""A grant can allow to look at the cluster, and no more."""

FEATURE_LEVELS = {ELASTIC: 2, LOSSES: 2, DELIVERY: 3, ACCESS: 4, KAFKA: 4, SCHEMAS: 5, VIEW: 6}
"""The level from which on each feature is used."""

FEATURES = tuple(FEATURE_LEVELS)
NEWEST_LEVEL = max(FEATURE_LEVELS.values())
"""The newest level that this version knows."""


def level_known(features: Collection[str]) -> int:
    """The highest level, up to NEWEST_LEVEL, of a server that knows these features."""
    unknown = [level for feature, level in FEATURE_LEVELS.items() if feature not in features]
    return min(unknown, default=NEWEST_LEVEL + 1) - 1


@dataclass(frozen=True, slots=True)
class Versions:
    """The cluster's level, and the features that each registered broker knows."""

    level: int
    brokers: Mapping[str, Collection[str]]

    @property
    def possible_level(self) -> int:
        """To which the level can be raised."""
        return max(self.level, min(map(level_known, self.brokers.values()), default=NEWEST_LEVEL))

    def too_old(self, level: int) -> list[str]:
        """Brokers that do not know this level, or one that is newer than this version."""
        return sorted(broker for broker, features in self.brokers.items() if level_known(features) < level)

    def enabled(self) -> list[str]:
        """The features that the level allows."""
        return [feature for feature, level in FEATURE_LEVELS.items() if level <= self.level]

    def obstacle(self, feature: str) -> str:
        """Why the feature cannot be used, with the remedy; "" if it can."""
        level = FEATURE_LEVELS[feature]
        if old := self.too_old(level):
            more = f" (and {len(old) - 1} more)" if len(old) > 1 else ""
            return f"broker {old[0]}{more} runs an older version: upgrade it first"
        if self.level < level:
            return (
                f"the cluster's level is {self.level}, so that you can still go back to the older version: raise it "
                "first with `magnetar cluster level --raise`"
            )
        return ""
