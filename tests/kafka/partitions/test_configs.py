"""Settings of topics, as Kafka clients set and see them."""

import pytest

from magnetar.catalog.compaction import CLEANUP, with_kafka_settings
from magnetar.catalog.policy import DAY_US, TIME_MAX_US, rules_of
from magnetar.kafka.handlers.topics import with_changes
from magnetar.kafka.partitions.configs import (
    InvalidSetting,
    SettingChange,
    SettingSource,
    altered,
    checked,
    forbids_deletion,
    retention_after,
    retention_of,
    shown_topic,
)
from magnetar.metadata.model.records import Cleanup, Policy, RetentionPolicy, TopicRecord

SET, DELETE, APPEND, SUBTRACT = SettingChange


OF_KAFKA = """
cleanup.policy compression.type delete.retention.ms file.delete.delay.ms flush.messages flush.ms
follower.replication.throttled.replicas index.interval.bytes leader.replication.throttled.replicas
max.compaction.lag.ms max.message.bytes message.downconversion.enable message.format.version
message.timestamp.difference.max.ms message.timestamp.type min.cleanable.dirty.ratio min.compaction.lag.ms
min.insync.replicas preallocate retention.bytes retention.ms segment.bytes segment.index.bytes segment.jitter.ms
segment.ms unclean.leader.election.enable
"""
"""Settings of a topic of Kafka 2.8. Clients fail where one that they know is missing."""


def values(settings, applied=None):
    """What clients see of settings that differ from their defaults."""
    shown = shown_topic(settings, applied or retention_of(settings), 5_000_000)
    assert {one.name for one in shown} == set(OF_KAFKA.split())
    return {one.name: one.value for one in shown if one.source is not SettingSource.DEFAULT}


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"cleanup.policy": "compact"},
        {"cleanup.policy": "compact, delete", "retention.ms": "007"},
        {"retention.ms": "-1", "retention.bytes": "1000000", "min.insync.replicas": "2"},
        {"preallocate": "TRUE", "min.cleanable.dirty.ratio": "0.01", "compression.type": "zstd"},
    ],
)
def test_clients_see_what_they_have_set_letter_for_letter(settings):
    assert values(checked(settings.items())) == settings


def test_the_newest_settings_of_kafka_are_shown_once_they_are_set():
    settings = {
        "errors.deadletterqueue.group.enable": "true",
        "max.decompressed.message.bytes": "1000000",
        "remote.copy.lag.bytes": "-1",
        "remote.copy.lag.ms": "60000",
    }
    shown = shown_topic(checked(settings.items()), RetentionPolicy(), 5_000_000)
    assert {one.name: one.value for one in shown if one.name not in OF_KAFKA.split()} == settings


@pytest.mark.parametrize(
    ("name", "value", "why"),
    [
        ("retention", "1", "unknown topic setting"),
        ("retention.ms", "a week", "-1 to"),
        ("retention.ms", None, "needs a value"),
        ("retention.ms", "-2", "-1 to"),
        ("min.cleanable.dirty.ratio", "nan", "0 to 1"),
        ("cleanup.policy", "keep", "compact or delete"),
        ("preallocate", "yes", "true or false"),
        ("message.format.version", "x" * 5000, "at most 4096"),
    ],
)
def test_what_means_nothing_is_refused(name, value, why):
    with pytest.raises(InvalidSetting, match=why):
        checked([(name, value)])


@pytest.mark.parametrize(
    ("settings", "kept_us", "kept_bytes"),
    [
        ({}, None, None),
        ({"retention.bytes": "-2"}, None, 0),
        ({"cleanup.policy": "", "retention.ms": "1"}, TIME_MAX_US, 0),
        ({"cleanup.policy": "compact,compact"}, TIME_MAX_US, 0),
        ({"retention.ms": "0", "retention.bytes": "-1"}, 1000, 0),
        ({"retention.ms": "-1", "retention.bytes": "5"}, TIME_MAX_US, 5),
        ({"retention.ms": str((1 << 63) - 1)}, TIME_MAX_US, None),
        ({"cleanup.policy": "compact", "retention.ms": "1", "retention.bytes": "5"}, TIME_MAX_US, 0),
        ({"cleanup.policy": "delete,compact", "retention.ms": "1"}, 1000, None),
    ],
)
def test_retention_becomes_the_topic_s_policy(settings, kept_us, kept_bytes):
    assert retention_of(checked(settings.items())) == RetentionPolicy(kept_us, kept_bytes)
    assert forbids_deletion(settings) is (settings.get("cleanup.policy") in ("", "compact", "compact,compact"))


def test_a_policy_that_was_changed_without_kafka_is_shown():
    settings = {"retention.ms": "5000", "retention.bytes": "5"}
    assert values(settings, RetentionPolicy(3_600_000_000, 0)) == {"retention.ms": "3600000", "retention.bytes": "-1"}
    assert values({}, RetentionPolicy(TIME_MAX_US, 7)) == {"retention.ms": "-1", "retention.bytes": "7"}
    assert values({}, RetentionPolicy(0, 0)) == {}


def test_a_client_changes_only_what_it_names_of_the_policy():
    """An operator keeps 30 days, and a client says again that old messages are deleted."""
    by_operator = RetentionPolicy(retention_us=30, retention_bytes=5, ttl_us=7)
    delete, compact = {"cleanup.policy": "delete"}, {"cleanup.policy": "compact"}
    assert retention_after(by_operator, {}, delete, delete) == by_operator
    assert retention_after(by_operator, delete, compact, compact) == RetentionPolicy(TIME_MAX_US, 0, 7)
    altered_ms = {"retention.ms": "1"}
    assert retention_after(by_operator, altered_ms, altered_ms, altered_ms) == RetentionPolicy(1000, 5, 7)
    assert retention_after(by_operator, altered_ms, {}, altered_ms) == RetentionPolicy(None, 5, 7)


def test_one_of_several_settings_is_altered():
    settings = {"retention.ms": "5", "cleanup.policy": "compact"}
    assert altered(settings, [("retention.ms", SET, "6"), ("preallocate", SET, "true")]) == {
        "retention.ms": "6",
        "cleanup.policy": "compact",
        "preallocate": "true",
    }
    assert altered(settings, [("retention.ms", DELETE, None)]) == {"cleanup.policy": "compact"}
    assert altered(settings, [("cleanup.policy", APPEND, "delete")])["cleanup.policy"] == "compact,delete"
    assert altered({}, [("cleanup.policy", APPEND, "compact")]) == {"cleanup.policy": "delete,compact"}
    assert altered(settings, [("cleanup.policy", SUBTRACT, "compact")])["cleanup.policy"] == ""
    assert altered(settings, [("cleanup.policy", SUBTRACT, "never")]) == settings
    with pytest.raises(InvalidSetting, match="not a list"):
        altered(settings, [("retention.ms", APPEND, "1")])


def test_the_size_of_a_batch_is_limited_by_the_topic_and_the_broker():
    """The last one was set before an operator has lowered the limit of the brokers."""
    limits = [
        {one.name: one.value for one in shown_topic(settings, RetentionPolicy(), 5_000_000)}["max.message.bytes"]
        for settings in ({}, {"max.message.bytes": "7"}, {"max.message.bytes": "6000000"})
    ]
    assert limits == ["5000000", "7", "5000000"]
    assert values(checked([("max.message.bytes", "5000012")])) == {"max.message.bytes": "5000012"}


def test_settings_of_newer_kafka_releases_are_accepted_and_shown_once_they_are_set():
    newer = {"message.timestamp.after.max.ms": "3600000", "remote.storage.enable": "false", "local.retention.ms": "-2"}
    assert checked(newer.items()) == newer
    for settings in ({}, newer):
        shown = shown_topic(settings, RetentionPolicy(), 1 << 20)
        assert {one.name: one.value for one in shown if one.name in newer} == settings
    with pytest.raises(InvalidSetting, match="1 to 17"):
        checked([("compression.lz4.level", "18")])


YEAR_US = 365 * DAY_US
COMPACTED = ((CLEANUP, "compact"),)


@pytest.mark.parametrize(
    ("stored", "cleanup", "before_us", "changes", "compacts", "after_us"),
    [
        ((), Cleanup.COMPACT, None, [(CLEANUP, APPEND, "compact")], True, TIME_MAX_US),
        ((), Cleanup.COMPACT_DELETE, None, [(CLEANUP, SUBTRACT, "delete")], True, TIME_MAX_US),
        ((), Cleanup.COMPACT, TIME_MAX_US, [(CLEANUP, SET, "delete")], False, TIME_MAX_US),
        ((), None, YEAR_US, [(CLEANUP, SET, "compact"), (CLEANUP, APPEND, "delete")], True, YEAR_US),
        ((), Cleanup.COMPACT, None, [(CLEANUP, SUBTRACT, "compact")], False, TIME_MAX_US),
        ((("retention.ms", "5"),), None, None, [(CLEANUP, SET, ""), (CLEANUP, SET, "delete")], False, 7 * DAY_US),
        (COMPACTED, Cleanup.COMPACT, YEAR_US, [(CLEANUP, SET, "delete")], False, YEAR_US),
        (COMPACTED, Cleanup.COMPACT, TIME_MAX_US, [(CLEANUP, SET, "delete")], False, 7 * DAY_US),
        (COMPACTED, Cleanup.DELETE, TIME_MAX_US, [("segment.ms", SET, "5")], False, TIME_MAX_US),
        (COMPACTED, Cleanup.DELETE, YEAR_US, [("retention.ms", SET, "5")], False, 5_000),
    ],
)
def test_a_client_changes_what_an_operator_has_set(stored, cleanup, before_us, changes, compacts, after_us):
    policy = Policy(keeping=RetentionPolicy(before_us, cleanup=cleanup))
    record = TopicRecord("a/b/c", 1, (), policy=policy, partitions=1, kafka_settings=stored, exact_retention=True)
    for name, operation, value in changes:
        asked = {"name": name, "config_operation": operation, "value": value}
        record = with_kafka_settings(with_changes(record, [asked], {}), {name})
    assert (record.policy.keeping.compacts, rules_of(record, {}).retention_us) == (compacts, after_us)


def test_a_setting_that_is_deleted_without_compaction_does_not_return_with_it():
    record, tombstones = TopicRecord("a/b/c", 1, ()), "delete.retention.ms"
    steps = [(CLEANUP, "compact"), (tombstones, "1"), (CLEANUP, "delete"), (tombstones, None), (CLEANUP, "compact")]
    for name, value in steps:
        asked = {"name": name, "config_operation": SET if value else DELETE, "value": value}
        record = with_kafka_settings(with_changes(record, [asked], {}), {name})
    assert rules_of(record, {}).compaction.tombstone_retention_us == DAY_US
