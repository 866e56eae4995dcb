"""The cluster's feature level, which determines the formats and semantics that servers of any version may use.

1. Each broker and each bookie lists the features that it supports in its registration.
2. A feature is used once all registered servers support it and the cluster has reached the feature's level. Until a new
   feature is first used, older versions can read everything that is stored, so a downgrade is safe.
3. An operator raises the level, up to what all servers support. The level never decreases. A new cluster starts at the
   level of the version that creates it.
4. No server runs below BASE_LEVEL: it raises the cluster to that level when it joins. The features up to that level are
   therefore always enabled, and no code checks them.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

FIRST_LEVEL = 1
"""The level of a cluster that has none stored."""
BASE_LEVEL = 12
"""The lowest level at which this version runs."""

SAFE_DEFAULTS = "safe-defaults"
"""Brokers and bookies apply the defaults of version 0.7.0, and store the fields that those need."""

FEATURE_LEVELS = {SAFE_DEFAULTS: 13}
"""The minimum feature level of each feature above the base level."""
NEWEST_LEVEL = max(FEATURE_LEVELS.values())
"""The newest level that this version knows."""

BASE_FEATURES = tuple(
    """
    elastic losses delivery access kafka schemas view schema-modes clock-checkpoint schedule-senders placement
    timestamp-bounds limits tiering incremental-groups partitions passwords transactions exclusive compaction geo leases
    identity older-values stamps balancing maintenance probes last-seen compare-keys idempotency filters kafka-key-slots
    pulsar metadata-copy generations lease-returns filter-changes undo segment-merging payload-checksums unused-names
    metadata-sizes escaped-names pulsar-extras replication-factors kafka-acls restored-topics large-messages
    added-copies group-acls size-ceilings more-principals merged-restores cordons subscription-controls
    """.split()  # noqa: SIM905
)
"""The features up to the base level. Servers and clients of 0.6.0 refuse each one that a broker does not name."""
BASE_BOOKIE_FEATURES = tuple(
    """
    placement balancing maintenance metadata-copy generations undo segment-merging large-messages added-copies
    merged-restores cordons
    """.split()  # noqa: SIM905
)

FEATURES = (*BASE_FEATURES, *FEATURE_LEVELS)
BOOKIE_FEATURES = (*BASE_BOOKIE_FEATURES, SAFE_DEFAULTS)
"""The features that bookies must support, too.

Bookies rewrite ledger records during repair, and an older bookie would drop the fields that it does not know.
"""


def level_known(features: Collection[str], needed: Collection[str] = FEATURES) -> int:
    """Returns the highest feature level, up to NEWEST_LEVEL, that a server with these features supports.

    All servers that do not support the base level count as being one below it.
    """
    unknown = [FEATURE_LEVELS.get(feature, BASE_LEVEL) for feature in needed if feature not in features]
    return min(unknown, default=NEWEST_LEVEL + 1) - 1


@dataclass(frozen=True, slots=True)
class Versions:
    """The cluster's level, and the features that each registered broker and bookie knows."""

    level: int
    brokers: Mapping[str, Collection[str]]
    bookies: Mapping[str, Collection[str]] = field(default_factory=dict)

    @property
    def possible_level(self) -> int:
        """The highest level to which the cluster can be raised."""
        levels = [level_known(features) for features in self.brokers.values()]
        levels += [level_known(features, BOOKIE_FEATURES) for features in self.bookies.values()]
        return max(self.level, min(levels, default=NEWEST_LEVEL))

    def too_old(self, level: int) -> list[str]:
        """Returns the brokers that do not support this level, or all brokers if this process does not know it."""
        return sorted(broker for broker, features in self.brokers.items() if level_known(features) < level)

    def old_bookies(self, level: int) -> list[str]:
        """Like `too_old`, but for bookies."""
        return sorted(name for name, features in self.bookies.items() if level_known(features, BOOKIE_FEATURES) < level)

    def oldest(self, level: int) -> str:
        """Names the servers that do not support this level, as in "broker a (and 2 more)", or returns ""."""
        old = [f"broker {name}" for name in self.too_old(level)] + [f"bookie {n}" for n in self.old_bookies(level)]
        return f"{old[0]} (and {len(old) - 1} more)" if len(old) > 1 else "".join(old)

    def enabled(self) -> list[str]:
        """Returns the features that the cluster's level allows."""
        return [*BASE_FEATURES, *(feature for feature, level in FEATURE_LEVELS.items() if level <= self.level)]

    def obstacle(self, feature: str) -> str:
        """Returns why the feature cannot be used and how to fix that, or "" if it can be used."""
        level = FEATURE_LEVELS[feature]
        if old := self.oldest(level):
            return f"{old} runs an older version: upgrade it first"
        if self.level < level:
            return (
                f"the cluster's feature level is {self.level}, which disables newer features so that a downgrade stays "
                "possible: raise the level first with `magnetar cluster level --raise`"
            )
        return ""
