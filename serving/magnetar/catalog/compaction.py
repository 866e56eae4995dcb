"""Which topics can be compacted, and how the compaction settings of Kafka clients map to a policy.

Earlier releases accepted `cleanup.policy=compact` and promised to keep every message. Such a topic has that Kafka
setting, but its Magnetar policy does not enable compaction. It is not compacted until a client or an operator requests
compaction again.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from magnetar.catalog.internal_topics import is_internal
from magnetar.catalog.policy import TIME_MAX_US, InvalidPolicy
from magnetar.metadata.model.records import Cleanup, RetentionPolicy, TopicRecord

CLEANUP = "cleanup.policy"
RATIO = "min.cleanable.dirty.ratio"
DURATIONS = {
    "min.compaction.lag.ms": "compaction_lag_us",
    "max.compaction.lag.ms": "compaction_max_lag_us",
    "delete.retention.ms": "tombstone_retention_us",
}
"""The policy field of each Kafka setting that is a duration."""

_FIELDS = {RATIO: "compaction_ratio", **DURATIONS}
_LIMITS = {"retention.ms": "retention_us", "retention.bytes": "retention_bytes"}

CLEANUP_NAMES = {Cleanup.DELETE: "delete", Cleanup.COMPACT: "compact", Cleanup.COMPACT_DELETE: "compact,delete"}


def check_compactable(record: TopicRecord) -> None:
    """Raises InvalidPolicy if the topic's policy enables compaction although the topic cannot be compacted."""
    keeping = record.policy.keeping
    if not keeping.compacts:
        return
    if record.purpose is not None or is_internal(record.topic):
        raise InvalidPolicy("schedule, dead letter and internal topics cannot be compacted: choose another topic")
    check_lags(keeping)


def check_lags(keeping: RetentionPolicy) -> None:
    """Raises InvalidPolicy if the compaction lag exceeds the maximum compaction lag."""
    if 0 < (keeping.compaction_max_lag_us or 0) < (keeping.compaction_lag_us or 0):
        raise InvalidPolicy("the compaction lag would exceed the maximum compaction lag: change both settings together")


def requested_cleanup(settings: Mapping[str, str]) -> Cleanup | None:
    """Returns the kind of compaction that validated Kafka settings ask for, or None if they ask for none."""
    words = {word.strip() for word in settings.get(CLEANUP, "").split(",")}
    if "compact" not in words:
        return None
    return Cleanup.COMPACT_DELETE if "delete" in words else Cleanup.COMPACT


def is_only_requested(record: TopicRecord) -> bool:
    """Returns whether Kafka clients asked an earlier release for compaction, and no one has confirmed it since."""
    return record.policy.keeping.cleanup is None and requested_cleanup(dict(record.kafka_settings)) is not None


def compaction_after(policy: RetentionPolicy, settings: Mapping[str, str], changed: Collection[str]) -> RetentionPolicy:
    """Returns the topic's policy after a Kafka client has changed these validated settings.

    Settings other than `cleanup.policy` are copied into the policy only while the topic is compacted, because many
    programs also set them on topics that are not compacted. A field that the policy already has always follows its
    setting, because it takes effect again with compaction.
    """
    if CLEANUP in changed:
        was_compacted, policy = policy.compacts, replace(policy, cleanup=requested_cleanup(settings))
        changed = changed if was_compacted else {*changed, *settings}
    if not policy.compacts:
        changed = [name for name, field in _FIELDS.items() if name in changed and getattr(policy, field) is not None]
    if RATIO in changed:
        policy = replace(policy, compaction_ratio=float(settings[RATIO]) if RATIO in settings else None)
    for name in DURATIONS.keys() & set(changed):
        time_us = min(int(settings[name]) * 1_000, TIME_MAX_US) if name in settings else None
        policy = replace(policy, **{DURATIONS[name]: time_us})  # type: ignore[arg-type]  # the field is a duration
    return policy


def with_kafka_settings(record: TopicRecord, changed: Collection[str]) -> TopicRecord:
    """Returns the record with these Kafka settings copied into its policy. Raises InvalidPolicy."""
    keeping = compaction_after(record.policy.keeping, dict(record.kafka_settings), changed)
    after = replace(record, policy=replace(record.policy, keeping=keeping))
    check_compactable(after)
    return after


def with_operator_values(record: TopicRecord, values: RetentionPolicy, unset: Collection[str]) -> TopicRecord:
    """Returns the record with Kafka settings that agree with the policy fields that an operator has set or unset.

    A client's change of `cleanup.policy` derives the policy from the settings again, so an outdated one would return.
    Without `delete`, the policy has no limits, and only the settings can say which limits are meant for later.
    """
    settings = dict(record.kafka_settings)
    suspended = () if "delete" in settings.get(CLEANUP, "delete") else _LIMITS
    for name, field in (_FIELDS | _LIMITS).items():
        value = getattr(values, field)
        if field.removesuffix("_us") in unset or (value == 0 and field in ("retention_us", "compaction_max_lag_us")):
            settings.pop(name, None)
        elif value is not None and (name in settings or name in suspended):
            is_unlimited = (field, value) in (("retention_us", TIME_MAX_US), ("retention_bytes", 0))
            settings[name] = str(-1 if is_unlimited else -(-value // 1_000) if field.endswith("_us") else value)
    return replace(record, kafka_settings=tuple(sorted(settings.items())))
