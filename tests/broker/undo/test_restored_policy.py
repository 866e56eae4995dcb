"""Both kinds of restore keep every setting of a topic's policy, or report it with its former value."""

import pytest

from magnetar.client import OperationRefused
from magnetar.runtime.policies import POLICIES
from magnetar.tier.location import open_store
from magnetar.v1.tier_pb2 import TierLocation
from testing.broker_world import TOPIC

SETTINGS = {
    "auto": "off", "min_shards": 1, "max_shards": 7, "split_above": 5_000_000,
    "retention": "3d", "retention_bytes": 10**9, "ttl": "36h", "quota_bytes": 10**8, "quota_action": "drop-oldest",
    "expire_subscriptions": "9d", "replicas": "2/2/2", "racks": "prefer",
    "offload_after": 0, "local_retention": 0, "local_bytes": 10**9,
    "cleanup": "delete", "compaction_lag": "1h", "compaction_max_lag": "2d", "compaction_ratio": 0.3,
    "tombstone_retention": "5h", "compare_keys": "off", "erase_deleted": "on",
    "idempotency_window": "1d", "pulsar_deduplication": "on", "pulsar_schemas": "full",
    "geo": "off", "geo_subscriptions": ["billing"], "max_message_bytes": "16MiB",
}  # fmt: skip
RESET = {"retention", "retention_bytes", "ttl", "quota_bytes", "expire_subscriptions", "cleanup"}


@pytest.mark.parametrize("command", ["topics", "tier"])
async def test_every_setting_is_kept_or_reported(cluster, tmp_path, command):
    assert SETTINGS.keys() == POLICIES.keys()
    admin, archive = cluster.admin, tmp_path / "archive"
    archive.mkdir()
    cluster.buckets[archive.as_uri()] = open_store(TierLocation(url=archive.as_uri()))
    await admin.tier.set(archive.as_uri())
    await admin.topics.create(TOPIC)
    before = await admin.topics.policy(TOPIC, **SETTINGS)
    await cluster.publish(1)
    await cluster.evicted()
    if command == "tier":
        found, reset = await admin.tier.restore(archive, TOPIC, as_topic="u"), RESET | {"replicas", "racks"}
    else:
        found, reset = await admin.topics.restore(TOPIC, await cluster.moment(), as_topic="u"), set()
    assert found.reset_settings == {name: str(SETTINGS[name]) for name in reset}
    if command == "tier":
        with pytest.raises(OperationRefused, match="restored from an archive"):
            await admin.subscriptions.create("u", "first")
    after = await admin.topics.policy("u")
    kept = {
        name for name in POLICIES if (getattr(after, name), after.sources[name]) == (getattr(before, name), "topic")
    }
    assert kept == POLICIES.keys() - reset
    assert (await admin.topics.erase(TOPIC, dry_run=True)).copies[0].startswith("public/default/u ")


@pytest.mark.parametrize(
    ("policy", "is_consumed", "reset"),
    [
        ({"retention": "7d", "ttl": "1d", "retention_bytes": 10**6}, True, set()),
        ({"retention": "100s"}, True, {"retention"}),
        ({"retention": "100s", "retention_bytes": 1}, False, {"retention", "retention_bytes"}),
        ({"retention": "7d", "retention_bytes": 1}, True, {"retention_bytes"}),
        ({"retention": "7d", "ttl": "100s", "cleanup": "compact,delete"}, False, {"ttl", "cleanup"}),
        ({"retention": "7d", "cleanup": "compact"}, False, {"retention", "cleanup"}),
        ({"retention": "7d", "quota_bytes": 1, "quota_action": "drop-oldest"}, False, {"quota_bytes"}),
    ],
)
async def test_only_the_settings_that_would_drop_a_message_are_reset(cluster, policy, is_consumed, reset):
    topics = cluster.admin.topics
    await topics.create("t")
    await topics.policy("t", retention="7d")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(3))
    if is_consumed:
        await cluster.backlog("t", "s", 3)
    before = await topics.policy("t", **policy, allow_drop=True)
    at = await cluster.moment()
    planned = await topics.restore("t", at, as_topic="u", dry_run=True)
    found, after = await topics.restore("t", at, as_topic="u"), await topics.policy("u")
    assert planned.reset_settings.keys() == found.reset_settings.keys() == reset
    assert {name for name in RESET if getattr(after, name) != getattr(before, name)} == reset
    await cluster.roll("u")
    await cluster.rounds()
    assert await cluster.numbers("u") == list(range(3 - found.messages, 3))


async def test_a_short_retention_returns_with_a_topic_whose_messages_all_wait_for_a_subscription(cluster):
    topics = cluster.admin.topics
    await topics.create("t")
    await topics.policy("t", retention="1s")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(3))
    at = await cluster.moment()
    await topics.delete("t")
    assert (await topics.restore("t", at)).reset_settings == {}
    assert ((await topics.policy("t")).retention.seconds, await cluster.backlog("t", "s", 3)) == (1, [0, 1, 2])


async def test_a_topic_that_loses_its_compaction_keeps_its_keys_after_they_are_consumed(cluster):
    topics = cluster.admin.topics
    await topics.create("t")
    await cluster.admin.subscriptions.create("t", "s", type="queue")
    await cluster.send("t", range(3))
    await topics.policy("t", cleanup="compact")
    at = await cluster.moment()
    await topics.delete("t")
    assert (await topics.restore("t", at)).reset_settings == {"cleanup": "compact", "retention": None}
    assert await cluster.backlog("t", "s", 3) == [0, 1, 2]
    await cluster.roll("t")
    await cluster.rounds()
    assert await cluster.numbers("t") == [0, 1, 2]


async def test_a_restored_topic_keeps_the_default_retention_and_its_finished_messages(cluster):
    await cluster.send("t", range(3))
    assert await cluster.backlog("t", "s", 3) == [0, 1, 2]
    await cluster.admin.subscriptions.delete("t", "s")
    await cluster.send("t", [3])
    found = await cluster.admin.topics.restore("t", await cluster.moment(), as_topic="u")
    assert found.reset_settings == {}
    assert (await cluster.admin.topics.policy("u")).sources["retention"] == "default"
    assert await cluster.numbers("u") == [0, 1, 2, 3]
    assert await cluster.backlog("u", "s", 1) == [3]
