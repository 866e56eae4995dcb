"""Consumers read archived messages like any others, and a store that fails makes no one skip or wait needlessly."""

import asyncio
import random

import pytest

from magnetar.client import EARLIEST, LATEST, ArchiveDamaged
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.placement.served_shards import CLOSE_S
from magnetar.shard.dispatch import dispatcher_task
from testing.broker_world import TOPIC, eventually
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, record_batch


async def test_a_subscription_keeps_its_backlog_and_seeks_into_the_archive(tiered):
    subscriptions = tiered.client.admin.subscriptions
    await tiered.policy(ttl=3600)
    await subscriptions.create(TOPIC, "s")
    await tiered.publish(3)
    log = await tiered.evicted()
    await tiered.broker.served.get(log.shard_id).expiry.expire()
    described = await subscriptions.describe(TOPIC, "s")
    assert (described.backlog_messages, described.backlog_bytes) == (6, log.record.archive.size_bytes)
    async with tiered.client.stream_consumer(TOPIC, subscription="s") as consumer:
        messages = [await consumer.receive() for _ in tiered.sent]
        assert [message.payload for message in messages] == tiered.sent
        await consumer.ack(messages[-1])
        await consumer.seek(messages[3].publish_time)
        assert (await consumer.receive()).payload == tiered.sent[3]


async def test_reads_that_an_eviction_overtakes_continue_in_the_archive(tiered, monkeypatch):
    await tiered.policy(local_retention=3600)
    await tiered.publish(2)
    log, evicted = await tiered.log(), asyncio.Event()
    await eventually(lambda: log.record.archived_below == 4)
    time_us, entries = await log.publish_time_of(1), log._reads._entries

    async def late(*arguments):
        await evicted.wait()
        return await entries(*arguments)

    monkeypatch.setattr(log._reads, "_entries", late)
    log._cache.forget(log.shard_id)
    reads = asyncio.gather(log.publish_time_of(1), log.offset_at(time_us))
    await tiered.policy(local_retention=0)
    await tiered.evicted()
    evicted.set()
    assert await reads == [time_us, 1]


@pytest.mark.parametrize("damage", ["missing", "flipped", "swapped"])
async def test_a_damaged_object_is_an_error_and_does_not_hide_the_others(tiered, monkeypatch, damage):
    monkeypatch.setattr(dispatcher_task, "RETRY_MAX_S", dispatcher_task.RETRY_FIRST_S)
    await tiered.publish(5)
    await tiered.evicted()
    objects, names = tiered.bucket.objects, tiered.bucket.names()
    intact = objects[names[2]]
    tiered.bucket.flip_last_byte(names[2])
    if damage == "missing":
        del objects[names[2]]
    elif damage == "swapped":
        objects[names[2]] = objects[names[3]]
    await tiered.new_broker()
    log = await tiered.log()
    assert [(await log.read_entry(offset)).first_offset for offset in (6, 3, 9)] == [6, 3, 9]
    with pytest.raises(ArchiveDamaged, match=names[2]):
        await tiered.read()

    async def consume():
        async with tiered.client.stream_consumer(TOPIC, subscription="s", start=EARLIEST) as consumer:
            return [(await consumer.receive()).payload for _ in tiered.sent]

    with pytest.raises(ArchiveDamaged):
        await consume()
    [partition] = await KafkaReader(tiered.broker).fetch(5, max_wait_ms=30_000)
    assert partition["error_code"] == ErrorCode.KAFKA_STORAGE_ERROR
    objects[names[2]] = intact
    assert await consume() == tiered.sent
    assert not (await tiered.client.admin.tier.status()).problems


async def test_a_frozen_store_delays_neither_a_takeover_nor_other_subscriptions(tiered):
    await tiered.publish(3)
    time = (await tiered.messages())[3].publish_time
    log = await tiered.evicted()
    tiered.bucket.running.clear()
    creation = asyncio.create_task(tiered.client.admin.subscriptions.create(TOPIC, "old", start=time))
    await eventually(lambda: log.trimmer.awaited_cursors)
    creation.cancel()
    await tiered.new_broker(crash=True)

    async def first_old():
        async with tiered.client.stream_consumer(TOPIC, subscription="old") as old:
            return (await old.receive()).payload

    waiting = asyncio.create_task(first_old())
    await tiered.rounds()
    async with tiered.client.stream_consumer(TOPIC, subscription="tail", start="latest") as consumer:
        await tiered.publish(1, 1)
        await consumer.ack(await consumer.receive())
    await tiered.policy(retention=0)
    await tiered.rounds()
    tiered.bucket.running.set()
    log = await tiered.log()
    await eventually(lambda: log.start_offset == 2)
    assert await waiting == tiered.sent[3]


async def test_an_upload_that_hangs_delays_neither_a_split_nor_a_clean_stop(tiered):
    await tiered.publish()
    await tiered.evicted()
    tiered.bucket.on_created = lambda name: tiered.bucket.running.clear()
    await tiered.publish()
    await eventually(lambda: not tiered.bucket.running.is_set())
    async with asyncio.timeout(CLOSE_S - 1):
        await tiered.client.admin.topics.split(TOPIC)
        await tiered.publish()
        await tiered.new_broker()
        await tiered.publish()
    tiered.bucket.on_created = lambda name: None
    tiered.bucket.running.set()
    assert sorted(await tiered.read()) == sorted(tiered.sent)


@pytest.mark.parametrize("is_split", [False, True])
async def test_a_seek_into_the_archive_holds_no_lock_while_it_reads_the_store(tiered, monkeypatch, is_split):
    await tiered.publish(3)
    times = [message.publish_time for message in await tiered.messages()]
    shard = tiered.broker.served.get((await tiered.evicted()).shard_id)
    if is_split:
        await tiered.client.admin.topics.split(TOPIC)
    locked, read = [], tiered.broker.tier.access.read_archived

    async def watched_read(*arguments):
        locked.append(shard._subscription_changes.locked() or shard.seeking.cursor_moves.locked())
        return await read(*arguments)

    monkeypatch.setattr(tiered.broker.tier.access, "read_archived", watched_read)
    monkeypatch.setattr(
        dispatcher_task.DispatchTask, "_run", lambda _: asyncio.Event().wait()
    )  # Only the lookups read the store.
    await tiered.client.admin.subscriptions.create(TOPIC, "s", start=times[1])
    assert shard.log.cursors["s"].floor == 1
    await tiered.client.admin.subscriptions.seek(TOPIC, "s", times[5])
    assert shard.log.cursors["s"].floor == 5
    async with tiered.client.stream_consumer(TOPIC, subscription="s") as consumer:
        await consumer.seek(times[3])
        assert shard.log.cursors["s"].floor == 3
    assert locked
    assert not any(locked)
    assert not shard.log.trimmer.awaited_cursors


@pytest.mark.parametrize("is_stale", [True, False])
async def test_a_descendant_that_asks_about_a_cold_start_causes_no_trim_or_delay(tiered, monkeypatch, is_stale):
    subscriptions = tiered.client.admin.subscriptions
    await tiered.publish(3)
    time = (await tiered.messages())[3].publish_time
    log = await tiered.evicted()
    await subscriptions.create(TOPIC, "tail", start=LATEST)
    tiered.bucket.running.clear()
    creation = asyncio.create_task(subscriptions.create(TOPIC, "old", start=time))
    await eventually(lambda: log.trimmer.awaited_cursors)
    await tiered.policy(retention=0)
    await tiered.rounds()
    with monkeypatch.context() as patch:
        if is_stale:
            patch.setattr(tiered.broker.topics.subscriptions, "get", lambda *_: asyncio.sleep(0))
        asking = asyncio.create_task(tiered.broker.served.get(log.shard_id).respond_to_descendant("old", ""))
        await tiered.rounds()
    try:
        await asyncio.wait_for(subscriptions.create(TOPIC, "other"), 10)
    finally:
        tiered.bucket.running.set()
    await asyncio.gather(creation, asking)
    assert log.cursors["old"].floor == 3


async def test_a_cold_partition_does_not_delay_the_others_in_a_fetch(tiered, monkeypatch):
    monkeypatch.setattr(ReadCache, "put_read", lambda *_: None)  # Other readers may push entries out at any time.
    await tiered.client.admin.topics.delete(TOPIC)
    await tiered.client.admin.topics.create(TOPIC, partitions=2)
    await tiered.policy(offload_after=0, local_retention=0)
    reader = KafkaReader(tiered.broker)
    for number in range(2):
        await partition_at(tiered.broker, number)
    await reader.publish(record_batch([KafkaRecord(b"cold")]))
    await tiered.end_segments()
    await tiered.evicted()
    tiered.bucket.running.clear()
    await reader.publish(record_batch([KafkaRecord(b"tail")]), partition=1)
    cold, tail = await reader.fetch(0, 0, max_wait_ms=30_000)
    assert (cold["records"], cold["log_start_offset"], bool(tail["records"])) == ([], 0, True)
    asyncio.get_running_loop().call_later(0.01, tiered.bucket.running.set)
    assert [record.value for _, record in await reader.read(0, max_wait_ms=30_000)] == [b"cold"]


@pytest.mark.slow
@pytest.mark.parametrize("has_bounds", [True, False])
async def test_lookups_by_timestamp_are_exact_and_read_few_objects(tiered, has_bounds, monkeypatch):
    rng, times, log = random.Random(1), [], await tiered.log()
    if not has_bounds:  # As in the segments of older versions.
        monkeypatch.setattr(type(log._appender._timestamps), "bounds", property(lambda _: None))
    reader = KafkaReader(tiered.broker)
    for number in range(70):
        times += [1 << 50 if number == 2 else 1000 + number * 10 + rng.randint(-40, 40) for _ in range(2)]
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=time) for time in times[-2:]]))
        await tiered.end_segments()
    await tiered.evicted()
    for start in (0, 7):  # The second round begins within an object, after the one with the outliers.
        await log.delete_below(start)
        for wanted in [time + later for time in times[::4] for later in (0, 1)]:
            for name in tiered.bucket.names():
                tiered.broker.tier.access.headers.forget(name)
            before = tiered.bucket.reads
            matches = [(offset, time) for offset, time in enumerate(times) if offset >= start and time >= wanted]
            assert await KafkaReader(tiered.broker).offset_at(wanted) == (0, *min(matches, default=(-1, -1)))
            assert tiered.bucket.reads - before < 35
