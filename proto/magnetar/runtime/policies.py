"""The table of policy settings, from which the client, the command line, the console and definitions are derived.

To add a setting, add a row to POLICIES. Add it also to the public classes `PolicyValues` and `PolicyDescription`, and
to `docs/reference/definitions.md`; tests check both. `catalog/policy.py` says what the broker needs.

The command line imports this module to print its help, so it must not import protobuf or the client.

Pure: this module does no I/O.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum, auto
from typing import Any, TypeAlias

from magnetar.wire.pulsar.policy import SCHEMA_RULES

Values: TypeAlias = Mapping[str, Any]
"""Policy values by name, in the form in which the `policy` methods accept them."""

NEVER, FOREVER = "never", "forever"
PERIOD_MAX = timedelta(days=36_500)
"""The longest period that a policy accepts. FOREVER stands for it."""
ON_OFF = "on", "off"


class Kind(Enum):
    """What a setting's values are. Each interface has one way to read and to show each kind."""

    CHOICE = auto()
    SHARDS = auto()
    RATIO = auto()
    RATE = auto()
    SIZE = auto()
    PERIOD = auto()
    RETENTION = auto()
    """A period, or FOREVER."""
    DEADLINE = auto()
    """A period, or NEVER, which is the same as 0."""
    DELAY = auto()
    """A period for which 0 means at once, or NEVER."""
    REPLICAS = auto()
    NAMES = auto()


PERIOD_WORDS: Mapping[Kind, Mapping[str, timedelta | str]] = {
    Kind.PERIOD: {},
    Kind.RETENTION: {FOREVER: PERIOD_MAX},
    Kind.DEADLINE: {NEVER: timedelta(0)},
    Kind.DELAY: {NEVER: NEVER},
}
"""The kinds that are periods, with the words that users can write instead of a period, and what these stand for."""


@dataclass(frozen=True, slots=True)
class PolicySetting:
    """A policy setting.

    Attributes:
        field: The setting's field in ConfigurePolicyRequest. A choice is sent as a boolean (ON_OFF), as text, or as the
            enum value of the same name, depending on the type of that field.
        label: The setting's name in the console.
        help: The help of the option, and the hint in the console.
        metavar: If set, the help of the option shows this word instead of the choices.
        zero: The text that is shown for 0 or an empty value.
        keeps: Measures how much an effective policy keeps in this respect. A change that lowers the number can drop
            messages. None if the setting never drops any.
        is_inherited: If false, only a topic can have the setting.
    """

    kind: Kind
    field: str
    label: str
    help: str
    choices: tuple[str, ...] = ()
    metavar: str = ""
    zero: str = ""
    keeps: Callable[[Values], float] | None = None
    is_inherited: bool = True


def age_kept(policy: Values) -> float:
    """Returns the seconds for which an effective policy keeps acknowledged messages."""
    retention: timedelta = policy["retention"]
    if policy["cleanup"] == "compact" or retention >= PERIOD_MAX or (policy["retention_bytes"] and not retention):
        return math.inf
    return retention.total_seconds()


def _size_kept(policy: Values) -> float:
    return math.inf if policy["cleanup"] == "compact" else policy["retention_bytes"] or math.inf


def _backlog_kept(policy: Values) -> float:
    return (policy["quota_action"] == "drop-oldest" and policy["quota_bytes"]) or math.inf


def _until(name: str) -> Callable[[Values], float]:
    return lambda policy: policy[name].total_seconds() or math.inf


def _uncompacted_for(name: str) -> Callable[[Values], float]:
    return lambda policy: math.inf if policy["cleanup"] == "delete" else policy[name].total_seconds()


POLICIES: Mapping[str, PolicySetting] = {
    "auto": PolicySetting(
        Kind.CHOICE, "scaling.auto", "automatic split and merge",
        "Split and merge shards automatically. by-use: only in auto-created topics.",
        choices=(*ON_OFF, "by-use"),
    ),
    "min_shards": PolicySetting(
        Kind.SHARDS, "scaling.min_shards", "minimum shards",
        "Minimum number of shards that automatic merges leave.",
    ),
    "max_shards": PolicySetting(
        Kind.SHARDS, "scaling.max_shards", "maximum shards",
        "Maximum number of shards that automatic splits create.",
    ),
    "split_above": PolicySetting(
        Kind.RATE, "scaling.split_above", "split threshold",
        "Split a shard whose traffic exceeds this rate, such as 16MB/s.",
    ),
    "retention": PolicySetting(
        Kind.RETENTION, "keeping.retention_us", "retention time",
        "How long acknowledged messages are kept after they were published, such as 30d, or forever. Default: 7d.",
        zero="none", keeps=age_kept,
    ),
    "retention_bytes": PolicySetting(
        Kind.SIZE, "keeping.retention_bytes", "retention size",
        "Maximum size of the acknowledged messages kept per shard, such as 10GB.",
        zero="no limit", keeps=_size_kept,
    ),
    "ttl": PolicySetting(
        Kind.DEADLINE, "keeping.ttl_us", "message TTL",
        "Drop messages at this age, such as 30d, even if they are not acknowledged.",
        zero=NEVER, keeps=_until("ttl"),
    ),
    "quota_bytes": PolicySetting(
        Kind.SIZE, "keeping.quota_bytes", "backlog quota",
        "Maximum backlog of a subscription per shard.",
        zero="no limit", keeps=_backlog_kept,
    ),
    "quota_action": PolicySetting(
        Kind.CHOICE, "keeping.quota_action", "action at the quota",
        "Whether a full quota blocks producers or drops the oldest messages of the backlog.",
        choices=("wait", "drop-oldest"), keeps=_backlog_kept,
    ),
    "expire_subscriptions": PolicySetting(
        Kind.DEADLINE, "keeping.expire_subscriptions_us", "subscription expiry",
        "Delete a subscription that has had no consumer for this long.",
        zero=NEVER, keeps=_until("expire_subscriptions"),
    ),
    "replicas": PolicySetting(
        Kind.REPLICAS, "placement.replicas", "replicas",
        "Ensemble size, write quorum and ack quorum of new segments, such as 3/3/2.",
    ),
    "racks": PolicySetting(
        Kind.CHOICE, "placement.racks", "rack placement",
        "strict: confirm a message only when two racks have stored it.",
        choices=("prefer", "strict"),
    ),
    "offload_after": PolicySetting(
        Kind.DELAY, "tiering.offload_after_us", "archive after",
        "Upload closed segments to the object store at this age: 0, a period, or never.",
        zero="at once",
    ),
    "local_retention": PolicySetting(
        Kind.RETENTION, "tiering.local_retention_us", "local retention time",
        "Remove archived segments from the bookies at this age.",
        zero="0s",
    ),
    "local_bytes": PolicySetting(
        Kind.SIZE, "tiering.local_bytes", "local retention size",
        "Remove archived segments early while a shard exceeds this size on bookies.",
        zero="no limit",
    ),
    "cleanup": PolicySetting(
        Kind.CHOICE, "keeping.cleanup", "cleanup",
        "compact: keep the last message of each key. Only for a topic.",
        choices=("delete", "compact", "compact,delete"), keeps=lambda policy: policy["cleanup"] == "delete",
        is_inherited=False,
    ),
    "compaction_lag": PolicySetting(
        Kind.PERIOD, "keeping.compaction_lag_us", "compaction lag",
        "Do not compact messages until they are this old.",
        zero="none", keeps=_uncompacted_for("compaction_lag"),
    ),
    "compaction_max_lag": PolicySetting(
        Kind.PERIOD, "keeping.compaction_max_lag_us", "maximum compaction lag",
        "Compact messages at this age, regardless of the ratio.",
        zero="the lag + 7d",
    ),
    "compaction_ratio": PolicySetting(
        Kind.RATIO, "keeping.compaction_ratio", "compaction ratio",
        "Compact a shard when this share of it is uncompacted.",
    ),
    "tombstone_retention": PolicySetting(
        Kind.RETENTION, "keeping.tombstone_retention_us", "tombstone retention",
        "How long a tombstone is kept after it was first compacted.",
        zero="none", keeps=_uncompacted_for("tombstone_retention"),
    ),
    "compare_keys": PolicySetting(
        Kind.CHOICE, "keeping.compare_keys", "compare keys",
        "off: delete messages without searching other partitions for their keys.",
        choices=ON_OFF,
    ),
    "erase_deleted": PolicySetting(
        Kind.CHOICE, "keeping.erase_deleted", "erase deleted data",
        "on: erase deleted messages from the disks instead of keeping them for undo.",
        choices=ON_OFF,
    ),
    "idempotency_window": PolicySetting(
        Kind.PERIOD, "keeping.idempotency_window_us", "idempotency window",
        "How long a repeated idempotency key is recognized.",
        zero="none",
    ),
    "max_message_bytes": PolicySetting(
        Kind.SIZE, "keeping.max_message_bytes", "maximum message size",
        "Allow larger messages and batches than the brokers do, up to 64MiB.",
        zero="as brokers",
    ),
    "pulsar_deduplication": PolicySetting(
        Kind.CHOICE, "keeping.pulsar_deduplication", "Pulsar deduplication",
        "on: drop repeated sequence ids of Pulsar's producers.",
        choices=ON_OFF,
    ),
    "pulsar_schemas": PolicySetting(
        Kind.CHOICE, "keeping.pulsar_schemas", "Pulsar schema compatibility",
        "Schema compatibility for Pulsar's clients, such as full, backward or none.",
        choices=SCHEMA_RULES, metavar="MODE",
    ),
    "geo": PolicySetting(
        Kind.CHOICE, "geo.replicated", "geo-replication",
        "off: do not copy a topic to the peer of its geo-replicated namespace.",
        choices=ON_OFF,
    ),
    "geo_subscriptions": PolicySetting(
        Kind.NAMES, "geo.subscriptions", "replicated subscriptions",
        "Subscriptions and Kafka groups that fail over, such as 'billing,audit-*' or '*,!audit'.",
        zero="none",
    ),
}  # fmt: skip
"""The settings by name, in the order in which they are shown. The names are also those of options and keys."""


def option_name(name: str) -> str:
    """Returns how the command line spells a setting's name, without the leading dashes."""
    return name.replace("_", "-")


def drops_backlog(values: Values) -> bool:
    """Returns whether a change makes quotas drop messages. The command line then always needs `--yes`."""
    return values.get("quota_action") == "drop-oldest"
