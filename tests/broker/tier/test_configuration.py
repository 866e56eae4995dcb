"""Choosing, pausing and moving the store, and the policies and Kafka settings that use it."""

from dataclasses import replace
from datetime import timedelta

import pytest
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.admin.config_resource import ConfigResource

from magnetar.client import InvalidArgument, OperationRefused
from magnetar.tier.store import StoreUnavailable
from testing.broker_world import TOPIC, eventually
from testing.tier_world import DAY_US, URL, Bucket


async def test_bad_locations_and_policies_are_refused(without_store):
    tier = without_store.client.admin.tier
    for url in (
        "",
        "bucket",
        "file://relative",
        "s3://key:secret@b",
        "s3://key:secret/x@b",
        "s3://b?secret",
        "s3://b/\0",
    ):
        with pytest.raises(InvalidArgument) as refused:
            await tier.set(url, endpoint="http://127.0.0.1:1", allow_http=True)
        assert "secret" not in str(refused.value)
    with pytest.raises(InvalidArgument, match="--allow-http"):
        await tier.set("s3://b", endpoint="http://127.0.0.1:1")
    for values in ({"offload_after": -1}, {"offload_after": "soon"}, {"local_retention": -1}, {"local_bytes": -1}):
        with pytest.raises(InvalidArgument):
            await without_store.policy(**values)
    await tier.set(URL, dry_run=True)
    for call in (without_store.policy(offload_after=0), tier.offload(TOPIC), tier.pause()):
        with pytest.raises(OperationRefused, match="magnetar tier set"):
            await call
    assert ((await tier.status()).state, without_store.bucket.objects) == ("unset", {})


async def test_a_store_that_overwrites_or_is_not_shared_is_refused(without_store):
    class Overwriting(Bucket):
        async def create(self, name, data):
            await self.delete(name)
            return await super().create(name, data)

    cluster = without_store
    cluster.buckets["file:///overwriting"] = Overwriting()
    with pytest.raises(OperationRefused, match="overwrites"):
        await cluster.client.admin.tier.set("file:///overwriting")
    await cluster.start_broker("broker1", tier_settings=replace(cluster.settings, open_store=lambda _: Bucket()))
    await eventually(lambda: len(cluster.broker.view.brokers()) == 2)
    with pytest.raises(OperationRefused, match=r"broker1.*not shared"):
        await cluster.client.admin.tier.set(URL)


async def test_the_store_can_be_replaced_only_by_a_complete_copy_during_a_pause(tiered):
    tier, new = tiered.client.admin.tier, tiered.buckets.setdefault("file:///new", Bucket())
    await tiered.publish(3)
    await tiered.evicted()
    with pytest.raises(OperationRefused, match="tier pause"):
        await tier.set("file:///new")
    assert (await tier.pause()).state == "paused"
    new.objects.update(tiered.bucket.objects)
    await tiered.publish()
    await tiered.rounds()
    assert new.objects == tiered.bucket.objects
    await new.delete(missing := new.names()[1])
    with pytest.raises(OperationRefused, match=missing):
        await tier.set("file:///new")
    new.objects, tiered.bucket.objects = tiered.bucket.objects, {}
    assert (await tier.set("file:///new")).waiting_bytes
    await tier.resume()
    await tiered.evicted()
    assert await tiered.read() == tiered.sent


async def test_health_reports_a_long_lag_with_the_error_of_the_store(tiered):
    def deny(name):
        raise StoreUnavailable("access denied")

    tiered.bucket.on_created = deny
    await tiered.publish()
    await eventually(lambda: tiered.broker.tier.store_error)
    assert (await tiered.client.admin.cluster.health()).healthy
    tiered.ahead_us += DAY_US
    [problem] = (await tiered.client.admin.cluster.health()).problems
    assert "23.0 hours behind" in problem
    assert "access denied" in problem


async def test_kafka_settings_take_effect_if_there_is_a_store_when_they_are_set(without_store):
    native, settings = without_store.client.admin, {"remote.storage.enable": "true", "local.retention.ms": "60000"}

    async def applied(topic):
        policy = await native.topics.policy(topic)
        return policy.offload_after, policy.local_retention

    admin = AIOKafkaAdminClient(bootstrap_servers=f"127.0.0.1:{without_store.broker.protocols[0].port}")
    await admin.start()
    try:
        await admin.create_topics([NewTopic("early", 1, 1, topic_configs=settings)])
        await native.tier.set(URL)
        await admin.create_topics([NewTopic("late", 1, 1, topic_configs=settings)])
        off, on = (None, timedelta(hours=4)), (timedelta(0), timedelta(minutes=1))
        assert [await applied("early"), await applied("late")] == [off, on]
        await admin.alter_configs([ConfigResource("TOPIC", "early", settings)])
        await admin.alter_configs([ConfigResource("TOPIC", "late", {"cleanup.policy": "compact"})])
        assert [await applied("early"), await applied("late")] == [on, off]
    finally:
        await admin.close()
    with pytest.raises(OperationRefused, match="compacted"):
        await native.tier.offload("late")


@pytest.mark.parametrize("remedy", ["set", "resume"])
@pytest.mark.parametrize("lost", [["cluster.json"], ["cluster.json", "/claims/"]])
async def test_a_lost_cluster_file_is_written_again_but_not_into_an_empty_store(tiered, remedy, lost):
    tier, bucket = tiered.client.admin.tier, tiered.bucket

    def repair(**options):
        return tier.set(URL, **options) if remedy == "set" else tier.resume(**options)

    await tiered.publish()
    await tiered.evicted()
    await tier.pause()
    objects, bucket.objects = bucket.objects, {}
    with pytest.raises(OperationRefused):
        await repair()
    assert not bucket.objects
    bucket.objects = {name: one for name, one in objects.items() if not any(part in name for part in lost)}
    await repair(dry_run=True)
    assert not bucket.names("cluster.json")
    await repair()
    assert bucket.names("cluster.json")
    await tier.resume()
    await tiered.publish()
    await tiered.evicted()
    assert await tiered.read() == tiered.sent


async def test_compaction_does_not_silently_override_an_offload_policy(tiered):
    admin = tiered.client.admin
    await admin.topics.create("prices")
    with pytest.raises(OperationRefused, match="a compacted topic is never offloaded"):
        await admin.topics.policy("prices", cleanup="compact", offload_after=60)
    await admin.topics.policy("prices", offload_after=60)
    policy = await admin.topics.policy("prices", cleanup="compact")
    assert (policy.offload_after, policy.sources["offload_after"]) == (None, "compaction")
    await admin.namespaces.policy("public/default", offload_after=60)
    policy = await admin.topics.policy("prices", cleanup="compact", unset=["offload_after"])
    assert (policy.offload_after, policy.sources["offload_after"]) == (None, "compaction")
    policy = await admin.topics.policy("prices", cleanup="delete", offload_after=60)
    assert policy.offload_after == timedelta(minutes=1)
