"""The effective policy of a topic: when its shards split and merge automatically, and what it retains for how long.

Each field is resolved separately. The value comes from the first of these that sets it: the topic's policy, the
namespace's policy, the cluster's policy, DEFAULT. The exception is that a topic which is only compacted inherits no
TTL, because its consumers would keep outdated values.

To define a new policy field, add it to `ScalingPolicy` or `RetentionPolicy` and its codec, to DEFAULT, and to the table
in `runtime/policies.py`. Refuse it in `broker/admin/policies.py` below its feature level, because older brokers would
drop it.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from functools import lru_cache
from typing import Any

from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.layout import OPEN_SHARDS_MAX
from magnetar.managed_log.segments.compaction import MAX_LAG_BEYOND_LAG_US, CompactionRules, SegmentLimits
from magnetar.managed_log.segments.retention import DEFAULT_RULES, LOCAL_RETENTION_US, RetentionRules
from magnetar.metadata.model.records import (
    NEVER_OFFLOAD,
    AutoScaling,
    Cleanup,
    GeoPolicy,
    PlacementPolicy,
    Policy,
    QuotaAction,
    RackMode,
    RetentionPolicy,
    ScalingPolicy,
    TieringPolicy,
    TopicPurpose,
    TopicRecord,
)
from magnetar.rpc.message_sizes import LARGEST_MESSAGE_BYTES
from magnetar.wire.names import PIPELINES_PREFIX
from magnetar.wire.pulsar.policy import SCHEMA_RULES

DEFAULT = Policy(
    ScalingPolicy(AutoScaling.BY_USE, min_shards=1, max_shards=64, split_above=16_000_000),
    RetentionPolicy(
        retention_us=0,
        retention_bytes=0,
        ttl_us=0,
        quota_bytes=0,
        quota_action=QuotaAction.WAIT,
        expire_subscriptions_us=0,
        cleanup=Cleanup.DELETE,
        compaction_lag_us=0,
        compaction_max_lag_us=0,
        compaction_ratio=CompactionRules().ratio,
        tombstone_retention_us=CompactionRules().tombstone_retention_us,
        compare_keys=None,  # This means on. An older peer reports the same, so the clusters' policies stay equal.
        idempotency_window_us=None,  # For the same reason, this stands for WINDOW_DEFAULT_US.
        erase_deleted=None,  # This means off.
        pulsar_deduplication=None,  # This means off.
        pulsar_schemas=None,  # This stands for SCHEMA_RULE_DEFAULT.
        max_message_bytes=None,  # This stands for the brokers' setting.
    ),
    placement=PlacementPolicy(racks=RackMode.PREFER),
    tiering=TieringPolicy(NEVER_OFFLOAD, LOCAL_RETENTION_US, local_bytes=0),
    geo=GeoPolicy(geo=True),
)
"""The default policy. The split threshold of 16 MB/s is about a third of one broker's write throughput."""

KAFKA_RETENTION_US = 7 * 24 * 3600 * 1_000_000
DEFAULT_FOR_KAFKA = replace(DEFAULT, keeping=replace(DEFAULT.keeping, retention_us=KAFKA_RETENTION_US))
"""The default policy of topics that were created with partitions.

Kafka clients see this time as `retention.ms`, so it does not follow the brokers' `default_retention_s`.
"""

_UNSET = Policy()
FIELDS = {
    field.name.removesuffix("_us"): (part.name, field.name)
    for part in fields(Policy)
    for field in fields(getattr(_UNSET, part.name))
}
"""Maps each field name used in requests to the part of the policy and the attribute within that part."""

CACHED_MAX = 4096
"""Size of the cache of resolved policies. Brokers look up the policy of every shard every few seconds."""

DAY_US = 24 * 3600 * 1_000_000
TIME_MAX_US = 36_500 * DAY_US
IDEMPOTENCY_WINDOW_US_MIN = 1_000_000


class InvalidPolicy(ValueError):
    """A policy is not valid. The message gives the reason and the next step."""


def default_of(record: TopicRecord) -> Policy:
    return DEFAULT_FOR_KAFKA if record.exact_retention else DEFAULT


def resolved(policies: Mapping[str, Policy], default: Policy = DEFAULT) -> tuple[Policy, dict[str, str]]:
    """Returns the effective policy and the scope that supplied each field.

    Args:
        policies: The policies by scope, narrowest first.
    """
    scopes = {**policies, "default": default}
    sources = {name: next((s for s, policy in scopes.items() if _has(policy, name)), "default") for name in FIELDS}
    if scopes[sources["cleanup"]].keeping.cleanup is Cleanup.COMPACT and sources["ttl"] != sources["cleanup"]:
        sources["ttl"] = "default"
    return _with(_UNSET, {name: _value(scopes[source], name) for name, source in sources.items()}), sources


def policy_of(record: TopicRecord, policies: Mapping[str, Policy]) -> Policy:
    """Returns the topic's effective policy. `policies` is keyed by namespace, with "" for the cluster."""
    wider = (policies.get(record.topic.rpartition("/")[0]), policies.get(""))
    if record.policy == _UNSET and wider == (None, None):
        return default_of(record)
    applied = _applied(record.policy, *(policy or _UNSET for policy in wider), default_of(record))
    if applied.tiering.offload_after_us != NEVER_OFFLOAD and why_never_offloaded(record):
        applied = replace(applied, tiering=replace(applied.tiering, offload_after_us=NEVER_OFFLOAD))
    if record.purpose is TopicPurpose.SCHEDULE:
        # Retention must not drop scheduled messages before they are published.
        return replace(applied, keeping=DEFAULT.keeping)
    return applied


def why_never_offloaded(record: TopicRecord) -> str:
    """Returns why the topic is not uploaded to the object store under any policy, or "" if it can be."""
    if record.purpose is TopicPurpose.SCHEDULE or is_internal(record.topic):
        return "scheduled messages and internal topics are never offloaded: choose another topic"
    if record.policy.keeping.compacts:
        return "a compacted topic is never offloaded: set its cleanup policy to delete first"
    if record.policy.keeping.cleanup is None and "compact" in dict(record.kafka_settings).get("cleanup.policy", ""):
        return "a compacted topic is never offloaded: set cleanup.policy=delete first"
    return ""


@lru_cache(CACHED_MAX)
def _applied(topic: Policy, namespace: Policy, cluster: Policy, default: Policy) -> Policy:
    return resolved({"topic": topic, "namespace": namespace, "cluster": cluster}, default)[0]


def changed(policy: Policy, values: Policy, unset: Iterable[str]) -> Policy:
    """Returns the policy with `values` applied and the fields in `unset` cleared. Raises InvalidPolicy."""
    unset = set(unset)
    if unknown := unset - FIELDS.keys():
        raise InvalidPolicy(f"a policy has no field {min(unknown)}: use one of {', '.join(FIELDS)}")
    given = {name: _value(values, name) for name in FIELDS if _has(values, name)}
    if both := unset & given.keys():
        raise InvalidPolicy(f"the request both sets and unsets {min(both)}: do only one of these")
    return _with(policy, {name: _value(_UNSET, name) for name in unset} | given)


def check(applied: Policy, before: Policy = DEFAULT) -> None:
    """Validates an effective policy. Raises InvalidPolicy.

    Args:
        before: The effective policy before the change. A namespace or cluster policy may already have made the minimum
            and maximum shard counts contradict each other, and that must not block unrelated changes.
    """
    scaling = applied.scaling
    numbers = scaling.min_shards, scaling.max_shards
    if scaling.max_shards > OPEN_SHARDS_MAX:
        raise InvalidPolicy(f"a topic has at most {OPEN_SHARDS_MAX} open shards: choose a lower maximum")
    if scaling.min_shards > scaling.max_shards and numbers != (before.scaling.min_shards, before.scaling.max_shards):
        raise InvalidPolicy(
            f"the minimum number of shards ({scaling.min_shards}) would exceed the maximum ({scaling.max_shards}): "
            "change both settings together"
        )
    if (window_us := applied.keeping.idempotency_window_us) is not None and window_us < IDEMPOTENCY_WINDOW_US_MIN:
        raise InvalidPolicy("idempotency_window must be at least a second")
    if (applied.keeping.max_message_bytes or 0) > LARGEST_MESSAGE_BYTES:
        raise InvalidPolicy(f"max_message_bytes can be at most {LARGEST_MESSAGE_BYTES >> 20}MiB")
    if applied.keeping.pulsar_schemas not in (None, *SCHEMA_RULES):
        raise InvalidPolicy(f"pulsar_schemas must be one of {', '.join(SCHEMA_RULES)}")
    for name, (_, field) in FIELDS.items():
        least = NEVER_OFFLOAD if name == "offload_after" else 0
        if field.endswith("_us") and not least <= (_value(applied, name) or 0) <= TIME_MAX_US:
            raise InvalidPolicy(f"{name} must be a duration from 0 to 100 years")
    if not 0 <= (applied.keeping.compaction_ratio or 0) <= 1:
        raise InvalidPolicy("compaction_ratio must be a number from 0 to 1")
    if 0 < (applied.keeping.expire_subscriptions_us or 0) < DAY_US:
        raise InvalidPolicy(
            "expire_subscriptions must be at least a day, because brokers record the use of a subscription only "
            "once a day"
        )


def is_automatic(applied: ScalingPolicy, record: TopicRecord) -> bool:
    """Returns whether brokers split and merge the topic's shards automatically. False for a partitioned topic."""
    if record.partitions:
        return False
    return applied.auto is AutoScaling.ON or (applied.auto is AutoScaling.BY_USE and record.by_use)


def rules_of(record: TopicRecord, policies: Mapping[str, Policy]) -> RetentionRules:
    """Returns the retention rules for the topic's shards. `policies` is the same as in `policy_of`."""
    applied = policy_of(record, policies)
    active = _segment_limits(record, applied.keeping) if record.partitions and applied.keeping.compacts else None
    scopes = record.policy, policies.get(record.topic.rpartition("/")[0], _UNSET), policies.get("", _UNSET)
    is_set = any(scope.keeping.retention_us is not None for scope in scopes)
    return retention_rules(applied, record.exact_retention, active, is_set=is_set or keeps_no_history(record))


def keeps_no_history(record: TopicRecord) -> bool:
    """Returns whether the topic holds internal state, whose finished messages are of no use to anyone."""
    return record.purpose is TopicPurpose.SCHEDULE or record.topic.startswith(PIPELINES_PREFIX)


def needs_active_segment(record: TopicRecord) -> bool:
    """Returns whether the topic is a changelog of Quix Streams.

    After a crash, such a job ignores the values that it wrote since its last commit, and needs those before them. Faust
    and Kafka Streams restore the last value of each key.
    """
    return bool(record.partitions) and record.topic.rpartition("/")[2].startswith("changelog__")


def _segment_limits(record: TopicRecord, keeping: RetentionPolicy) -> SegmentLimits:
    settings, default = dict(record.kafka_settings), SegmentLimits()
    span_us = int(settings.get("segment.ms", 0)) * 1_000 or default.span_us
    size_bytes = int(settings.get("segment.bytes", default.size_bytes))
    max_lag_us = keeping.compaction_max_lag_us or None
    age_us = None if needs_active_segment(record) else max_lag_us
    return SegmentLimits(min(span_us, max_lag_us or TIME_MAX_US), size_bytes, age_us)


@lru_cache(CACHED_MAX)
def retention_rules(
    applied: Policy, exact_retention: bool = False, active: SegmentLimits | None = None, *, is_set: bool = False
) -> RetentionRules:
    """Converts a policy to the retention rules used by a shard's log.

    `is_set` is false if the retention time is the default.
    If the policy sets no rule, returns the DEFAULT_RULES object itself.
    """
    keeping, tiering = applied.keeping, applied.tiering
    rules = RetentionRules(
        retention_us=keeping.retention_us or 0,
        retention_bytes=keeping.retention_bytes or 0,
        ttl_us=keeping.ttl_us or 0,
        quota_bytes=keeping.quota_bytes or 0,
        drops_oldest=keeping.quota_action is QuotaAction.DROP_OLDEST,
        expire_subscriptions_us=keeping.expire_subscriptions_us or 0,
        exact_retention=exact_retention,
        erases=bool(keeping.erase_deleted),
        drops_finished=is_set and not keeping.retention_us,
        is_kafka_default=exact_retention and not is_set,
        offload_after_us=None if tiering.offload_after_us == NEVER_OFFLOAD else tiering.offload_after_us,
        local_retention_us=LOCAL_RETENTION_US if tiering.local_retention_us is None else tiering.local_retention_us,
        local_bytes=tiering.local_bytes or 0,
    )
    if keeping.compacts:
        rules = _with_compaction(rules, keeping, active)
    return DEFAULT_RULES if rules == DEFAULT_RULES else rules


def _with_compaction(rules: RetentionRules, keeping: RetentionPolicy, active: SegmentLimits | None) -> RetentionRules:
    """Adds the compaction rules. A compacted topic keeps acknowledged messages unless retention limits them."""
    lag_us = keeping.compaction_lag_us or 0
    max_lag_us = keeping.compaction_max_lag_us or lag_us + MAX_LAG_BEYOND_LAG_US
    compaction = CompactionRules(
        lag_us, max_lag_us, keeping.compaction_ratio or 0, keeping.tombstone_retention_us or 0, active
    )
    if keeping.cleanup is Cleanup.COMPACT or not rules.keeps_acknowledged:
        rules = replace(rules, retention_us=TIME_MAX_US, retention_bytes=0)
    return replace(rules, compaction=compaction)


def _value(policy: Policy, name: str) -> Any:
    part, field = FIELDS[name]
    return getattr(getattr(policy, part), field)


def _has(policy: Policy, name: str) -> bool:
    return bool(_value(policy, name) != _value(_UNSET, name))


def _with(policy: Policy, values: Mapping[str, Any]) -> Policy:
    for name, value in values.items():
        part, field = FIELDS[name]
        policy = replace(policy, **{part: replace(getattr(policy, part), **{field: value})})
    return policy
