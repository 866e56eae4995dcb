"""Which policy applies to a topic, field by field."""

from dataclasses import replace
from typing import Any

import pytest

from magnetar.catalog.policy import (
    DEFAULT,
    KAFKA_RETENTION_US,
    InvalidPolicy,
    changed,
    check,
    is_automatic,
    policy_of,
    resolved,
    retention_rules,
    rules_of,
)
from magnetar.catalog.policy_records import PolicyRecords
from magnetar.managed_log.segments.retention import DEFAULT_RULES, RetentionRules
from magnetar.metadata.model.codec import encode_policy
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import AutoScaling, Cleanup, Policy, RetentionPolicy, ScalingPolicy, TopicRecord
from magnetar.metadata.store import Change, KeyValue


def test_each_field_comes_from_the_narrowest_policy_that_has_it() -> None:
    applied, sources = resolved(
        {
            "topic": Policy(ScalingPolicy(min_shards=2), RetentionPolicy(retention_us=0)),
            "namespace": Policy(ScalingPolicy(AutoScaling.ON, min_shards=3), RetentionPolicy(retention_us=7)),
            "cluster": Policy(ScalingPolicy(AutoScaling.OFF, split_above=5), RetentionPolicy(retention_bytes=9)),
        }
    )
    assert applied.scaling == ScalingPolicy(AutoScaling.ON, 2, DEFAULT.scaling.max_shards, 5)
    assert (applied.keeping.retention_us, applied.keeping.retention_bytes, applied.keeping.ttl_us) == (0, 9, 0)
    assert {name: source for name, source in sources.items() if source != "default"} == {
        "auto": "namespace",
        "min_shards": "topic",
        "split_above": "cluster",
        "retention": "topic",
        "retention_bytes": "cluster",
    }


def test_a_topic_without_any_policy_has_the_default() -> None:
    record = TopicRecord("t/n/t", 1, ())
    assert policy_of(record, {"t/other": Policy(keeping=RetentionPolicy(1))}) is DEFAULT
    assert policy_of(record, {"": Policy(keeping=RetentionPolicy(1))}).keeping.retention_us == 1
    assert retention_rules(DEFAULT) == RetentionRules()


def test_a_topic_for_kafka_clients_keeps_messages_for_a_week_unless_a_policy_says_otherwise() -> None:
    record = TopicRecord("t/n/t", 1, (), exact_retention=True)
    rules = RetentionRules(retention_us=KAFKA_RETENTION_US, exact_retention=True, is_kafka_default=True)
    assert rules_of(record, {}) == rules_of(record, {"t/n": Policy(ScalingPolicy(max_shards=4))}) == rules
    assert rules_of(record, {"t/n": Policy(keeping=RetentionPolicy(5))}).retention_us == 5


def test_a_policy_is_put_together_once_and_without_rules_nothing_is_done_about_messages() -> None:
    """A broker asks for that of each of its shards every few seconds."""
    record, wider = TopicRecord("t/n/t", 1, ()), {"t/n": Policy(ScalingPolicy(max_shards=4))}
    assert policy_of(record, wider) is policy_of(replace(record, topic="t/n/other"), wider)
    assert retention_rules(policy_of(record, wider)) is DEFAULT_RULES


def test_a_change_keeps_the_other_fields_and_names_what_it_cannot_do() -> None:
    before = Policy(ScalingPolicy(AutoScaling.ON, min_shards=2), RetentionPolicy(ttl_us=5, retention_us=6))
    changes = Policy(ScalingPolicy(max_shards=4), RetentionPolicy(ttl_us=0))
    assert changed(before, changes, ["auto", "retention"]) == Policy(
        ScalingPolicy(None, 2, 4), RetentionPolicy(ttl_us=0)
    )
    with pytest.raises(InvalidPolicy, match="no field colour: use one of auto, min_shards"):
        changed(before, Policy(), ["colour"])
    with pytest.raises(InvalidPolicy, match="both sets and unsets max_shards"):
        changed(before, changes, ["max_shards"])


def test_limits_that_exclude_each_other_are_refused() -> None:
    with pytest.raises(InvalidPolicy, match=r"\(9\) would exceed the maximum \(8\)"):
        check(replace(DEFAULT, scaling=ScalingPolicy(AutoScaling.ON, 9, 8, 1)))
    with pytest.raises(InvalidPolicy, match="retention must be a duration from 0 to 100 years"):
        check(replace(DEFAULT, keeping=replace(DEFAULT.keeping, retention_us=-1)))
    with pytest.raises(InvalidPolicy, match="at most 256 open shards"):
        check(replace(DEFAULT, scaling=ScalingPolicy(AutoScaling.ON, 1, 257, 1)))


@pytest.mark.parametrize(
    ("auto", "by_use", "automatic"),
    [
        (AutoScaling.ON, False, True),
        (AutoScaling.OFF, True, False),
        (AutoScaling.BY_USE, True, True),
        (AutoScaling.BY_USE, False, False),
    ],
)
def test_by_use_leaves_topics_alone_whose_shards_a_user_chose(auto: AutoScaling, by_use: bool, automatic: bool) -> None:
    assert is_automatic(ScalingPolicy(auto), TopicRecord("t/n/t", 1, (), by_use=by_use)) is automatic
    assert not is_automatic(ScalingPolicy(auto), TopicRecord("t/n/t", 1, (), by_use=by_use, partitions=1))


def test_a_policy_that_was_set_and_removed_between_two_events_does_not_apply() -> None:
    """A watch that was behind reports both at once. A TTL that is not there any more would drop messages."""
    keyspace = Keyspace("test")
    store: Any = None
    records = PolicyRecords(store, keyspace)
    removed, kept = (keyspace.policy(name) for name in ("shop/eu", ""))
    value = encode_policy(Policy(keeping=RetentionPolicy(ttl_us=1)))
    records.changed(
        [
            Change(removed, KeyValue(removed, value, 1, 1), 1),
            Change(kept, KeyValue(kept, value, 2, 2), 2),
            Change(removed, None, 3),
        ]
    )
    assert list(records.known) == [""]


@pytest.mark.parametrize(
    ("cleanup", "own_ttl_us", "expected_us"),
    [(Cleanup.COMPACT, None, 0), (Cleanup.COMPACT, 3, 3), (Cleanup.COMPACT_DELETE, None, 7), (None, None, 7)],
)
def test_a_topic_that_is_only_compacted_inherits_no_ttl(cleanup, own_ttl_us, expected_us):
    own = Policy(keeping=RetentionPolicy(cleanup=cleanup, ttl_us=own_ttl_us))
    for scope in ("public/default", ""):
        record = TopicRecord("public/default/t", 1, (), policy=own)
        assert rules_of(record, {scope: Policy(keeping=RetentionPolicy(ttl_us=7))}).ttl_us == expected_us
