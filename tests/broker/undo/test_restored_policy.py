"""Both kinds of restore keep every setting of a topic's policy, or report it with its former value."""

import pytest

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
    "idempotency_window": "1d", "strict_idempotency": "on", "pulsar_deduplication": "on", "pulsar_schemas": "full",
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
        found, reset = await admin.topics.restore(TOPIC, await cluster.moment(), as_topic="u"), RESET
    assert found.reset_settings == {name: str(SETTINGS[name]) for name in reset}
    after = await admin.topics.policy("u")
    kept = {
        name for name in POLICIES if (getattr(after, name), after.sources[name]) == (getattr(before, name), "topic")
    }
    assert kept == POLICIES.keys() - reset
    assert (await admin.topics.erase(TOPIC, dry_run=True)).copies[0].startswith("public/default/u ")
