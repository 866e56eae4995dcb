"""Decides which settings of its former policy a restored topic can keep without dropping any of its messages.

Pure: this module does no I/O.
"""

from collections.abc import Set
from dataclasses import dataclass, replace

from magnetar.metadata.model.records import Cleanup, QuotaAction, RetentionPolicy, TopicRecord
from magnetar.runtime.policies import POLICIES

GRACE_US = 300_000_000
"""A message or a subscription that would expire within this time counts as dropped."""


@dataclass(frozen=True, slots=True)
class Contents:
    """What a restored topic holds.

    Attributes:
        age_us: The age of the oldest message, or None if there are no messages.
        size_bytes: The size of the topic. `shard_bytes` is that of its largest shard.
        is_held: Whether the first message of each shard waits for a subscription.
        subscriptions_age_us: The age of the oldest subscription, or None if there is none.
        stays_compacted: Whether the topic keeps its cleanup policy in any case.
    """

    age_us: int | None
    size_bytes: int
    shard_bytes: int
    is_held: bool
    subscriptions_age_us: int | None
    stays_compacted: bool


def kept_settings(former: RetentionPolicy, contents: Contents, default_us: int = 0) -> set[str]:
    """Returns the names of the harmless settings among `restore.RESET`.

    Args:
        former: The policy, including the inherited values.
        default_us: How long the default retention keeps finished messages, or 0 if it does not apply.
    """

    def outlasts(period_us: int | None, age_us: int | None) -> bool:
        return age_us is None or age_us + GRACE_US < (period_us or 0)

    fits = contents.shard_bytes <= (former.retention_bytes or 0)
    keeps_by_size = fits and bool(former.retention_bytes) and not former.retention_us
    is_harmless = {
        "retention": contents.is_held or keeps_by_size or outlasts(former.retention_us or default_us, contents.age_us),
        "retention_bytes": contents.is_held or fits or not former.retention_bytes,
        "ttl": not former.ttl_us or outlasts(former.ttl_us, contents.age_us),
        "quota_bytes": former.quota_action is not QuotaAction.DROP_OLDEST
        or not 0 < (former.quota_bytes or 0) < contents.size_bytes,
        "expire_subscriptions": not former.expire_subscriptions_us
        or outlasts(former.expire_subscriptions_us, contents.subscriptions_age_us),
        "cleanup": not former.compacts or contents.age_us is None or contents.stays_compacted,
    }
    keeps_keys = former.cleanup is Cleanup.COMPACT or not (former.retention_us or former.retention_bytes)
    if keeps_keys and not is_harmless["cleanup"]:
        # Compaction kept the last message of each key forever. Without it, the retention would begin to delete them.
        is_harmless |= {"retention": False, "retention_bytes": not former.retention_bytes}
    return {name for name, harmless in is_harmless.items() if harmless}


def with_settings(new: TopicRecord, old: TopicRecord, names: Set[str]) -> TopicRecord:
    """Returns the record of a restored topic with these settings of its source, also as Kafka clients have set them."""
    fields = (POLICIES[name].field.removeprefix("keeping.") for name in names)
    keeping = replace(new.policy.keeping, **{field: getattr(old.policy.keeping, field) for field in fields})
    of_kafka = {"retention.ms": "retention", "retention.bytes": "retention_bytes", "cleanup.policy": "cleanup"}
    kafka = tuple(pair for pair in old.kafka_settings if pair in new.kafka_settings or of_kafka.get(pair[0]) in names)
    return replace(new, policy=replace(new.policy, keeping=keeping), kafka_settings=kafka)
