"""Retention trims the archive, and the sweeper deletes only what this cluster gave up a day ago."""

import pytest

from magnetar.client import OperationRefused
from magnetar.metadata.store import Delete, DeletePrefix, MetadataUnavailable, Put
from magnetar.tier.names import parse_name
from magnetar.tier.store import StoreUnavailable
from magnetar.v1.tier_pb2 import TIER_STATE_CONFLICT
from testing.broker_world import KEYSPACE, TOPIC, eventually
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch
from testing.tier_world import DAY_US, tiered_cluster

pytestmark = pytest.mark.usefixtures("deleting_finished")


async def test_acknowledged_objects_are_deleted_a_day_after_their_marker(tiered):
    await tiered.client.admin.subscriptions.create(TOPIC, "s")
    await tiered.policy(retention=0)
    await tiered.publish(5)
    log, names = await tiered.evicted(), tiered.bucket.names()
    await log.ack("s", floor=5)
    await eventually(lambda: log.start_offset == 4)
    await tiered.sweep()
    await tiered.sweep()
    assert tiered.bucket.names() == names
    await log.ack("s", floor=6)
    await eventually(lambda: log.start_offset == 6)
    await tiered.sweep(days_later=1)
    assert tiered.bucket.names() == names[2:]
    await tiered.sweep(days_later=1)
    assert [parse_name(name)[3:] for name in tiered.bucket.names("below")] == [(3, 6)]
    assert await tiered.read() == tiered.sent[6:]
    tiered.bucket.running.clear()
    await tiered.publish()
    await log.ack("s", floor=12)
    await eventually(lambda: log.is_empty)


async def test_an_expired_tombstone_in_the_archive_still_hides_a_value_in_another_partition(tiered):
    await tiered.client.admin.topics.delete(TOPIC)
    await tiered.client.admin.topics.create(TOPIC, partitions=2)
    await tiered.policy(retention="1d", offload_after=0, local_retention=0)
    logs = [(await partition_at(tiered.broker, number)).log for number in range(2)]
    kafka = KafkaReader(tiered.broker)
    await kafka.publish(record_batch([KafkaRecord(b"old", b"ann"), KafkaRecord(b"kept", b"bob")]))
    await kafka.publish(record_batch([KafkaRecord(None, b"ann")]), partition=1)
    await tiered.end_segments()
    await eventually(lambda: all(log.record.start_offset == log.end_offset for log in logs))
    for log in logs:
        log._cache.forget(log.shard_id)
    logs[1].trimmer.time_us = lambda: logs[1].expiry_time_us() + 30 * DAY_US
    await eventually(lambda: logs[1].start_offset == 1)
    async with tiered.client.table(TOPIC) as view:
        assert view.snapshot() == {"bob": b"kept"}


async def test_an_unfinished_replacement_is_kept_as_long_as_its_object_would_be(tiered):
    await tiered.publish(3)
    log, names, objects = await tiered.evicted(), tiered.bucket.names(), tiered.bucket.objects
    await log.delete_below(4)
    await eventually(lambda: log.start_offset == 4)
    objects[names[0] + ".new"] = objects[names[0]]
    for name in names[1:]:
        objects[name + ".new"] = objects.pop(name)
    await tiered.sweep()
    assert len(tiered.bucket.names()) == 4
    await tiered.sweep(days_later=1)
    assert tiered.bucket.names() == [names[2] + ".new"]
    await tiered.client.admin.topics.delete(TOPIC)
    await tiered.sweep()
    await tiered.sweep(days_later=1)
    assert not tiered.bucket.names("/topics/")


@pytest.mark.parametrize("local_bytes", [1, 25_000, 0])
async def test_retention_by_size_counts_each_message_once(tiered, local_bytes):
    await tiered.policy(local_retention=3600, local_bytes=local_bytes)
    await tiered.publish(8, 1, 10_000)
    await tiered.client.admin.tier.offload(TOPIC, wait=True)
    await tiered.policy(retention_bytes=45_000)
    log = await tiered.log()
    await eventually(lambda: log.start_offset)
    await tiered.rounds()
    assert await tiered.read() == tiered.sent[3:]


async def test_archived_messages_expire_only_when_the_clock_of_the_store_agrees(tiered):
    await tiered.client.admin.subscriptions.create(TOPIC, "s")
    await tiered.policy(ttl=30 * 86_400)
    await tiered.publish(2)
    tiered.ahead_us += 20 * DAY_US
    await tiered.publish(2)
    await tiered.evicted()
    tiered.ahead_us += 20 * DAY_US
    await tiered.new_broker()
    log = await tiered.log()
    tiered.broker.served.get(log.shard_id).expect_no_consumers()
    await tiered.claim()
    await tiered.rounds()
    assert (log.start_offset, log.cursors["s"].floor) == (0, 0)
    await tiered.claim(days_later=40)
    await eventually(lambda: log.start_offset)
    assert await tiered.read() == tiered.sent[4:]


async def test_a_deleted_topic_leaves_nothing_and_its_successor_is_untouched(tiered):
    await tiered.publish(2)
    await tiered.evicted()
    old = tiered.bucket.names("/topics/")
    await tiered.bucket.create(old[0] + ".copy", b"an operator's file")
    await tiered.client.admin.topics.delete(TOPIC)
    await tiered.sweep()
    assert set(old) < set(tiered.bucket.objects)
    await tiered.publish()
    await tiered.policy(offload_after=0, local_retention=0)
    await tiered.evicted()
    tiered.bucket.ahead_us += DAY_US
    await tiered.new_broker(survey_s=0.02)
    await tiered.log()
    await eventually(lambda: tiered.bucket.names(parse_name(old[0]).folder.prefix) == [old[0] + ".copy"])
    assert len(tiered.bucket.names("/claims/")) == len(tiered.bucket.names("/about/")) == 1
    assert await tiered.read() == tiered.sent[4:]


async def test_an_emptied_metadata_store_is_not_taken_for_deleted_topics(tiered):
    await tiered.publish()
    await tiered.evicted()
    await tiered.store.txn([], [DeletePrefix(KEYSPACE.shards_prefix()), Delete(KEYSPACE.tier())])
    with pytest.raises(MetadataUnavailable):
        await tiered.broker.tier.sweeper.sweep()
    assert not tiered.bucket.names("deleted")


async def test_a_copy_of_the_cluster_stops_both_until_one_takes_over(tiered, tmp_path):
    await tiered.publish()
    await tiered.evicted()
    async with tiered_cluster(tmp_path / "copy", with_store=False) as copy:
        await copy.client.admin.topics.delete(TOPIC)
        copy.buckets, copy.bucket = tiered.buckets, tiered.bucket
        await copy.store.txn([], [Put(KEYSPACE.tier(), (await tiered.store.get(KEYSPACE.tier())).value)])
        await copy.client.admin.tier.status()
        await copy.sweep()
        assert tiered.bucket.names("deleted")
        await tiered.claim()
        await copy.claim(days_later=2)
        assert tiered.broker.tier.access.record.state == copy.broker.tier.access.record.state == TIER_STATE_CONFLICT
    assert any("--take-over" in problem for problem in (await tiered.client.admin.cluster.health()).problems)
    with pytest.raises(OperationRefused, match="--take-over"):
        await tiered.client.admin.tier.resume()
    assert (await tiered.client.admin.tier.resume(take_over=True)).state == "active"
    await tiered.sweep()
    assert not tiered.bucket.names("deleted")
    assert await tiered.read() == tiered.sent
    await tiered.client.admin.topics.delete(TOPIC)
    await tiered.sweep()
    await tiered.sweep(days_later=2)
    assert tiered.bucket.names(), "the other cluster may have had shards that this one does not know"


@pytest.mark.parametrize("operation", ["list", "delete"])
async def test_a_folder_that_fails_does_not_keep_the_others_from_being_swept(tiered, monkeypatch, operation):
    for topic in ("a", "locked", "z"):
        async with tiered.client.producer(topic) as producer:
            await producer.send(b"one")
        await tiered.client.admin.tier.offload(topic, wait=True)
        await tiered.client.admin.topics.delete(topic)
    await tiered.sweep()
    allowed = getattr(tiered.bucket, operation)

    def deny(name):
        if "/locked/" in name:
            raise StoreUnavailable("access denied")
        return allowed(name)

    with monkeypatch.context() as patch:
        patch.setattr(tiered.bucket, operation, deny)
        with pytest.raises(StoreUnavailable, match="access denied"):
            await tiered.sweep(days_later=1)
    assert {parse_name(name).folder.topic for name in tiered.bucket.names("/topics/")} == {"public/default/locked"}
    await tiered.broker.tier.sweeper.sweep()
    assert not tiered.bucket.names("/topics/")
