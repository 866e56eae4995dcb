"""Reading, validating and writing a definitions file."""

import json
import tomllib
from dataclasses import fields
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.client import ClusterDefinitions, InvalidArgument, PolicyDescription
from magnetar.client._admin.definitions import syntax
from magnetar.client._admin.definitions.document import GRANT_KEYS, SUBSCRIPTION_KEYS, TOPIC_KEYS
from magnetar.client._admin.definitions.drops import dropping_keys
from magnetar.client._admin.definitions.keys import POLICY_KEYS, read_value, values_of, written_value
from testing.checkout import ROOT

NOT_IN_FILES = {"sources": "it says where a value comes from, and cannot be set", "below_policy": "it counts segments"}
"""The fields of PolicyDescription that are deliberately no keys, each with the reason."""

FILE = """\
# Café
[namespaces."shop/eu"]
retention = "7d"

[topics.orders]
shards = 2
subscriptions = ["audit"]

[[grants]]
principal = "user:zoë"
actions = "consume, produce"
topics = "orders"
"""
CONTENTS = {
    "namespaces": {"shop/eu": {"retention": "7d"}},
    "topics": {"public/default/orders": {"shards": 2, "subscriptions": {"audit": {}}}},
    "grants": [{"principal": "user:zoë", "actions": ["produce", "consume"], "topics": "public/default/orders"}],
}
SECRET = "mgt_0123456789ab_" + "x" * 43


def test_every_policy_field_is_a_key_or_deliberately_excluded():
    from magnetar.catalog.policy import FIELDS

    of_clients = {one.name for one in fields(PolicyDescription)}
    assert (of_clients | FIELDS.keys()) - NOT_IN_FILES.keys() == POLICY_KEYS.keys(), "add a row to POLICIES"


def test_the_reference_has_every_key():
    page = (ROOT / "docs/reference/definitions.md").read_text()
    assert [key for key in (*POLICY_KEYS, *TOPIC_KEYS, *SUBSCRIPTION_KEYS, *GRANT_KEYS) if f"`{key}`" not in page] == []


@pytest.mark.parametrize(
    "data",
    [
        FILE.encode(),
        FILE.encode("utf-8-sig"),
        FILE.encode("utf-16"),
        FILE.encode("utf-16-le"),
        FILE.replace("\n", "\r\n").encode("utf-8-sig"),
        FILE.replace("\n", "\r").encode(),
        FILE.replace("\n", " \t\n\n  ").rstrip().encode(),
        json.dumps(CONTENTS, indent=2).encode("utf-16"),
    ],
    ids=["utf-8", "mark", "utf-16", "utf-16 without mark", "windows", "cr", "spaces", "json"],
)
def test_a_file_is_read_as_people_save_it(data):
    assert ClusterDefinitions.parse(data).to_dict() == CONTENTS


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("# nothing\n", "the file is empty"),
        ("[topic.a]", "unknown key topic: did you mean topics?"),
        ("[topics.a]\nretention-bytes = 1", 'topics."a": unknown key retention-bytes: did you mean retention_bytes?'),
        ("[topics.orders.v2]", 'topics."orders": unknown key v2: put a name that contains a dot in quotes'),
        ("[topics.shop/eu/a]", "line 1 is not valid TOML: put the name in quotes"),
        ("[topics.a]\nretention = 7d", "line 2 is not valid TOML: put text in quotes"),
        ("[topics.a]\nretention = “7d”", "line 2 is not valid TOML: use straight quotes"),
        ("topics:\n  a: {}", "line 1 is not valid TOML: the file must be TOML, not YAML"),
        ("[topics.a]\n[topics.a]\n", "line 2 repeats a key or a table"),
        ('{"topics": {"a": {}, "a": {}}}', 'the key "a" appears twice'),
        ('[topics.a]\n[topics."public/default/a"]', "another entry also defines public/default/a"),
        ("[[topics]]\nname = 'a'", "topics: give each entry a heading with its name"),
        ('[topics."shop/a"]', 'topics."shop/a": a topic must be a name or tenant/namespace/topic'),
        ("[namespaces.shop]", 'namespaces."shop": a namespace must be tenant/namespace'),
        ("[topics.a]\nretention = 7", 'topics."a".retention: 7 is not a period'),
        ("[topics.a]\nretention = '6M'", "topics.\"a\".retention: '6M' could mean months or minutes"),
        ("[topics.a]\nretention = 'never'", "topics.\"a\".retention: 'never' is not a period"),
        ("[topics.a]\nretention = '99999d'", "at most 100 years"),
        ("[cluster]\nquota_bytes = '10G'", "cluster.quota_bytes: '10G' is not a size"),
        ("[cluster]\nmin_shards = true", "cluster.min_shards: min_shards must be a positive whole"),
        ("[cluster]\nmax_shards = '8'", "cluster.max_shards: must be a number, without quotes"),
        ("[cluster]\ngeo = false", "cluster.geo: geo must be on or off"),
        ("[cluster]\ncleanup = 'compact'", "cluster.cleanup: this key is never inherited"),
        ("[topics.a]\nshards = 65", 'topics."a".shards: must be a whole number from 1 to 64'),
        ("[topics.a]\nshards = 1\npartitions = 1", 'topics."a".partitions: a topic has one shard for each'),
        ("[topics.a]\npartitions = 1\nauto = 'on'", 'topics."a".auto: partitions never split'),
        ("[topics.a]\ncleanup = 'compact'\noffload_after = 0", 'topics."a".offload_after: a compacted topic'),
        ("[topics.a]\nsubscriptions.s.type = 'shared'", 'topics."a".subscriptions.s.type: must be "stream" or'),
        ("[topics.a]\nsubscriptions.s.start = 5", 'topics."a".subscriptions.s.start: must be "unfinished"'),
        ("[topics.a]\nsubscriptions = ['a b']", 'topics."a".subscriptions."a b": a subscription must have'),
        ("[grants]\nprincipal = 'token:a'", "in double brackets"),
        ("[[grants]]\nprincipal = 'token:a'\nactions = 'admin'", "grant 1: the key topics is missing"),
        ("[[grants]]\nprincipal = 'token:a'\nactions = ['read']\ntopics = 'a'", "grant 1: actions must be a list"),
        (f"[[grants]]\nprincipal = 'token:{SECRET}'\nactions = 'admin'\ntopics = 'a'", "principal has the secret"),
        (f"token = '{SECRET}'", "the file holds no secrets"),
        (f"[cluster]\nttl = '{SECRET}'", "cluster.ttl: '...' is not a period"),
        pytest.param("a = " + "[" * 5000, "nested too deeply", id="nested"),
        pytest.param(FILE.encode("cp1252"), "line 1 is not UTF-8", id="cp1252"),
    ],
)
def test_an_error_names_the_line_or_the_entry_and_the_key(text, message):
    with pytest.raises(InvalidArgument) as error:
        ClusterDefinitions.parse(text)
    assert message in str(error.value)
    assert SECRET not in str(error.value)


def test_an_endless_file_is_refused():
    with pytest.raises(InvalidArgument, match="/dev/zero: the file is larger than 16 MiB"):
        ClusterDefinitions.load("/dev/zero")


@pytest.mark.parametrize("key", ["topics.a", "topics.a.subscriptions", "topics.a.subscriptions.s.start", "grants"])
@pytest.mark.parametrize("value", ["1.5", "nan", "[[1]]", "{ a = [] }", "12:00:00"])
def test_a_value_of_any_other_type_is_an_invalid_argument(key, value):
    for text in (f"{key} = {value}", *(f"topics.a.{one} = {value}" for one in POLICY_KEYS)):
        with pytest.raises(InvalidArgument):
            ClusterDefinitions.parse(text)


@pytest.mark.slow
@settings(max_examples=50)
@given(st.integers(0, 36_500 * 86_400 * 10**3), st.integers(1, (1 << 53) - 1), st.text())
def test_written_values_are_read_back_exactly(milliseconds, size, text):
    period = timedelta(milliseconds=milliseconds)
    for key, value in {"retention": period, "ttl": period, "quota_bytes": size, "split_above": size}.items():
        assert read_value(key, tomllib.loads(f"a = {syntax.value_text(written_value(key, value))}")["a"]) == value
    assert tomllib.loads(f"{syntax.key_text(text)} = {syntax.value_text(text)}") == {text: text}


@pytest.mark.parametrize(
    ("before", "after", "keys"),
    [
        ({"retention": "7d"}, {"retention": "1d"}, ["retention"]),
        ({"retention": "1d"}, {"retention": "7d"}, []),
        ({"retention_bytes": "1GB"}, {}, ["retention_bytes"]),
        ({"retention_bytes": "1GB"}, {"retention_bytes": "1GB", "retention": "30d"}, ["retention"]),
        ({"retention": "7d", "retention_bytes": "1GB"}, {"retention": "7d"}, []),
        ({"retention": "7d"}, {"retention": "7d", "retention_bytes": "1GB"}, ["retention_bytes"]),
        ({"retention_bytes": "1GB"}, {"retention_bytes": "1GB", "retention": "forever"}, []),
        ({}, {"ttl": "30d"}, ["ttl"]),
        ({"ttl": "1h"}, {"ttl": "never"}, []),
        ({}, {"quota_bytes": "1GB"}, []),
        ({"quota_bytes": "1GB"}, {"quota_bytes": "1GB", "quota_action": "drop-oldest"}, ["quota_action"]),
        ({}, {"expire_subscriptions": "9d"}, ["expire_subscriptions"]),
        ({}, {"cleanup": "compact"}, ["cleanup"]),
        ({"cleanup": "compact"}, {"retention": "7d"}, ["cleanup"]),
        ({"cleanup": "compact"}, {}, ["cleanup"]),
        ({"cleanup": "compact", "compaction_lag": "1h"}, {"cleanup": "compact"}, ["compaction_lag"]),
        ({"compaction_lag": "1h"}, {"max_shards": 2}, []),
    ],
)
def test_the_changes_that_can_drop_messages_are_recognized(before, after, keys):
    default = values_of(PolicyDescription("by-use", 1, 64, 16_000_000, {}))
    old, new = (default | {key: read_value(key, value) for key, value in one.items()} for one in (before, after))
    assert dropping_keys(old, new) == keys
