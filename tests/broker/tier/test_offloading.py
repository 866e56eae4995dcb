"""Segments are uploaded and evicted without losing a message, whatever the store does."""

import asyncio

import pytest

from magnetar.client import Schema
from magnetar.managed_log.errors import TierUnavailable
from magnetar.managed_log.segments import chain
from magnetar.tier.descriptions import decode_description
from magnetar.tier.location import open_store
from magnetar.tier.names import parse_name
from magnetar.tier.objects import decode_object
from magnetar.tier.store import StoreUnavailable
from testing.broker_world import KEYSPACE, TOPIC, eventually
from testing.full_size import sized
from testing.tier_world import DAY_US


def lose_response(name):
    raise StoreUnavailable("the response was lost")


async def test_messages_move_to_the_default_folder_and_are_read_from_it_after_a_move(without_store, tmp_path):
    cluster = without_store
    await cluster.new_broker(default_folder=str(tmp_path / "tier"), open_store=open_store, part_bytes=700_000)
    await cluster.policy(retention=3600, offload_after=0, local_retention=0)
    await cluster.publish(2, 8, 150_000)
    await cluster.evicted()
    (tmp_path / "tier").rename(tmp_path / "moved")
    await cluster.new_broker(default_folder=str(tmp_path / "moved"), open_store=open_store)
    messages = await cluster.messages()
    assert [message.payload for message in messages] == cluster.sent
    log = await cluster.log()
    for offset in range(len(messages)):
        time_us = await log.publish_time_of(offset)
        assert [await log.offset_at(time_us), await log.offset_at(time_us + 1)] == [offset, offset + 1]
    [shard] = (await cluster.client.admin.topics.describe(TOPIC)).shards
    assert (shard.start_offset, shard.end_offset, shard.segments, shard.archive.objects) == (0, 16, (), 4)
    assert shard.archive.oldest == messages[0].publish_time
    status = await cluster.client.admin.tier.status()
    assert status.archived_bytes == shard.archive.evicted_bytes == log.backlog_bytes(0) > 16 * 150_000
    deletion = await cluster.client.admin.topics.delete(TOPIC, dry_run=True)
    assert (deletion.messages, deletion.bytes) == (16, status.archived_bytes)


async def test_uploads_and_evictions_wait_for_their_ages_and_sizes(tiered, monkeypatch):
    monkeypatch.setattr(chain, "SEGMENTS_PER_PAGE", 2)
    await tiered.policy(offload_after=3600, local_retention=1.5 * 86_400)
    await tiered.publish(6, 1, 10_000)
    log = await tiered.log()
    await tiered.rounds()
    assert log.record.pages
    assert not tiered.bucket.names()
    tiered.ahead_us += DAY_US
    await eventually(lambda: log.record.archived_below == 6)
    await tiered.rounds()
    assert not log.archive.has_evicted
    await tiered.policy(local_bytes=25_000, offload_after="never")
    await eventually(lambda: log.record.start_offset == 3)
    await tiered.publish(1, 1)
    tiered.ahead_us += DAY_US
    await eventually(lambda: log.record.start_offset == 6)
    await tiered.rounds()
    assert (log.start_offset, log.record.archived_below) == (0, 6)
    assert await tiered.read() == tiered.sent


async def test_a_new_owner_adopts_an_uncommitted_object_that_ends_elsewhere(tiered):
    await tiered.new_broker(part_bytes=500)
    tiered.bucket.on_created = lose_response
    await tiered.publish(1, 8)
    await eventually(tiered.bucket.names)
    await tiered.new_broker(crash=True)
    tiered.bucket.on_created = lambda name: None
    assert (await tiered.evicted()).record.archive.next == 2
    assert await tiered.read() == tiered.sent


@pytest.mark.parametrize("policy", [0, "never"])
async def test_an_uncommitted_object_whose_segment_was_trimmed_is_skipped_and_swept(tiered, policy):
    tiered.bucket.on_created = lose_response
    await tiered.publish()
    await eventually(tiered.bucket.names)
    await tiered.policy(offload_after=policy)
    await tiered.rounds()
    await (await tiered.log()).delete_below(2)
    await tiered.evicted()
    tiered.bucket.on_created = lambda name: None
    await tiered.policy(offload_after=0)
    await tiered.publish()
    await tiered.evicted()
    await tiered.sweep()
    await tiered.sweep(days_later=1)
    assert [parse_name(name).number for name in tiered.bucket.names()] == [1]
    assert await tiered.read() == tiered.sent[2:]


async def test_an_upload_that_arrives_damaged_is_not_committed(tiered):
    def damage_once(name):
        tiered.bucket.flip_last_byte(name)
        tiered.bucket.on_created = lambda name: None

    tiered.bucket.on_created = damage_once
    await tiered.publish()
    await eventually(tiered.broker.tier.access.damage)
    [name] = tiered.bucket.names()
    assert any(name in problem for problem in (await tiered.client.admin.cluster.health()).problems)
    assert not (await tiered.log()).record.archive
    await tiered.bucket.delete(name)
    await tiered.evicted()
    assert not (await tiered.client.admin.tier.status()).problems
    assert await tiered.read() == tiered.sent


@pytest.mark.parametrize("damage", ["missing", "body", "header", "swapped"])
async def test_a_segment_whose_object_is_damaged_stays_on_the_bookies_until_it_is_repaired(tiered, damage):
    await tiered.new_broker(part_bytes=400)
    await tiered.policy(local_retention=3600)
    await tiered.publish(2, 4)
    await tiered.client.admin.tier.offload(TOPIC, wait=True)
    objects, name, log = tiered.bucket.objects, tiered.bucket.names()[-1], await tiered.log()
    await log.archive.offloader().reads.head(parse_name(name).number)  # The intact header is now in the cache.
    data, created_us = objects.pop(name)
    if damage == "swapped":
        objects[name] = objects[tiered.bucket.names()[-1]]
    elif damage != "missing":
        at = 20 if damage == "header" else len(data) - 50
        objects[name] = data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :], created_us
    await tiered.policy(local_retention=0)
    await eventually(lambda: tiered.broker.tier.access.damage() or log.record.start_offset == 8)
    assert log.record.start_offset == 4
    assert any(name in problem for problem in (await tiered.client.admin.cluster.health()).problems)
    await tiered.client.admin.tier.verify(TOPIC, accept_loss=True)
    await tiered.evicted()
    assert await tiered.read() == tiered.sent
    assert not (await tiered.client.admin.tier.status()).problems


async def test_an_empty_mount_point_is_an_outage_and_receives_no_uploads(tiered):
    await tiered.publish()
    log = await tiered.evicted()
    mounted, tiered.bucket.objects = tiered.bucket.objects, {}
    await tiered.publish()
    await eventually(lambda: "not mounted" in tiered.broker.tier.store_error)
    with pytest.raises(TierUnavailable):
        await log.read(0)
    assert (tiered.bucket.objects, log.record.archived_below) == ({}, 2)
    tiered.bucket.objects = mounted
    await tiered.evicted()
    assert await tiered.read() == tiered.sent


async def test_full_bookies_make_archived_segments_leave_early(tiered):
    await tiered.policy(local_retention=3600)
    await tiered.publish(2)
    await tiered.fill_disks(0.96)
    await tiered.evicted()
    assert await tiered.read() == tiered.sent


async def test_shards_without_an_owner_are_found_and_parents_are_uploaded_first(tiered):
    await tiered.policy(offload_after="never")
    schema = await tiered.client.admin.schemas.register("orders-value", Schema.avro('"string"'))
    await tiered.publish(3)
    await tiered.client.admin.topics.split(TOPIC)
    await tiered.publish()
    uploaded = []
    tiered.bucket.on_created = lambda name: uploaded.append(parse_name(name).shard_id)
    await tiered.new_broker(survey_s=0.02)
    await tiered.policy(offload_after=0)
    await eventually(lambda: len(uploaded) > 3)
    assert uploaded[:3] == [min(uploaded)] * 3
    [name] = tiered.bucket.names("/about/")
    description = decode_description(await tiered.bucket.read(name))
    assert (len(description.topic.shards), list(description.schemas)) == (3, [schema.id])
    await tiered.evicted()
    await tiered.broker.placement.retirement.retire_empty()
    assert sorted(await tiered.read()) == tiered.sent


async def test_an_upload_on_request_includes_the_open_segment(tiered):
    await tiered.policy(offload_after="never")
    async with tiered.client.producer(TOPIC) as producer:
        await producer.send(b"open")
        assert not (await tiered.client.admin.tier.offload(TOPIC, wait=True, dry_run=True)).done
        assert not (await tiered.log()).archive.is_offloading
        assert (await tiered.client.admin.tier.offload(TOPIC, wait=True)).done
    [name] = tiered.bucket.names()
    assert decode_object(await tiered.bucket.read(name))[0].end_offset == 1


@pytest.mark.slow
@pytest.mark.full_size
@pytest.mark.timeout(1200)
async def test_metadata_does_not_grow_with_the_archive(tiered):
    async def metadata_bytes(segments):
        for _ in range(segments):
            await producer.send(b"x")
            await tiered.end_segments()
        await tiered.client.admin.tier.offload(TOPIC, wait=True)
        await tiered.evicted()
        return sum(len(item.key) + len(item.value) for item in (await tiered.store.range(KEYSPACE.root)).items)

    total = sized(200, 10_000)
    async with tiered.client.producer(TOPIC) as producer:
        few, many = await metadata_bytes(100), await metadata_bytes(total - 100)
    print(f"metadata: {few} bytes after 100 segments, {many} bytes after {total}")
    assert len(tiered.bucket.names()) == total
    assert many <= 1.1 * few
    await tiered.new_broker()
    log, before = await tiered.log(), tiered.bucket.reads
    assert (await log.read_entry(total // 3)).first_offset == total // 3
    assert tiered.bucket.reads - before <= total.bit_length() + 3


async def test_a_requested_upload_does_not_evict_by_the_previous_policy(tiered, monkeypatch):
    await tiered.publish()
    log = await tiered.evicted()
    monkeypatch.setattr(tiered.broker.served, "_read_topics", asyncio.Event().wait)  # Stops the periodic checks.
    async with tiered.client.producer(TOPIC) as producer:
        await producer.send(b"opening a producer also loads the policy")
        await tiered.policy(offload_after="never", local_retention=3600)
        for _ in range(3):
            await producer.send(b"recent")
            await tiered.client.admin.tier.offload(TOPIC, wait=True)
    assert (log.record.start_offset, log.record.archived_below) == (2, 6)


async def test_an_eviction_is_abandoned_if_the_policy_changes_while_the_objects_are_checked(tiered):
    await tiered.policy(local_retention=3600)
    await tiered.publish()
    log = await tiered.log()
    await eventually(lambda: log.record.archived_below == 2)
    tiered.bucket.running.clear()
    reads = tiered.bucket.reads
    await tiered.policy(local_retention=0)
    eviction = log.archive.offloader()._upkeep[0]
    await eventually(lambda: eviction.is_running and tiered.bucket.reads > reads)
    await tiered.policy(local_retention=3600)
    await eventually(lambda: log.keeping.local_retention_us)
    tiered.bucket.running.set()
    await eventually(lambda: not eviction.is_running)
    assert not log.archive.has_evicted


@pytest.mark.parametrize("deletes", [False, True])
async def test_a_size_limit_empties_an_archived_ancestor_only_before_a_tombstone(tiered, deletes):
    topics = tiered.client.admin.topics
    async with tiered.client.producer(TOPIC) as producer:
        await producer.send(b"admin", key="ann")
    await topics.split(TOPIC)
    await topics.merge(TOPIC, [one.shard for one in (await topics.describe(TOPIC)).shards if one.state == "OPEN"])
    async with tiered.client.producer(TOPIC) as producer:
        first = await (producer.delete("ann") if deletes else producer.send(b"no key"))
    await tiered.publish(4, 1, 10_000)
    log = (await tiered.broker.shard(TOPIC, first.shard)).log
    await eventually(lambda: log.record.start_offset == log.end_offset)
    await tiered.new_broker()
    await tiered.policy(retention_bytes=15_000)
    log = (await tiered.broker.shard(TOPIC, first.shard)).log
    await eventually(lambda: log.start_offset > first.offset)
    assert (b"admin" in await tiered.read()) is not deletes
