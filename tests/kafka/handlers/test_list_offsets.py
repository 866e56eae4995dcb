"""A lookup by time finds the first message with that timestamp or a later one, and reads little for it."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import connect
from magnetar.kafka.handlers import list_offsets
from magnetar.kafka.partitions import time_search
from magnetar.managed_log.segments import chain
from testing.broker_world import PATIENCE_S, TOPIC, eventually
from testing.kafka_history import Player
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import KafkaRecord, altered, record_batch

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


async def publish(broker, rng: random.Random, times: list[int]) -> None:
    """Publishes messages with these timestamps, through either protocol."""
    if rng.random() < 0.6:
        records = record_batch([KafkaRecord(b"x", timestamp=time) for time in times], codec=rng.choice([0, 1]))
        await KafkaReader(broker).publish(altered(records, max_timestamp=-1))
        return
    async with connect(broker.address, timeout=PATIENCE_S) as client, client.producer(TOPIC) as producer:
        for time in times:
            await producer.send(b"x", event_time=EPOCH + timedelta(milliseconds=time))


async def end_segment(shard) -> None:
    shard.log._appender.end_segment()
    await eventually(lambda: shard.log.record.segments[-1].messages)


@pytest.mark.parametrize("ending", ["stop", pytest.param("crash", marks=pytest.mark.slow)])
async def test_lookups_agree_with_a_scan_of_all_timestamps(cluster, broker, monkeypatch, ending):
    monkeypatch.setattr(chain, "SEGMENTS_PER_PAGE", 3)
    monkeypatch.setattr(list_offsets, "EARLIER_S", 0.0)
    monkeypatch.setattr(time_search, "EARLIER_BYTES_MIN", 0)
    rng, times = random.Random(ending), []
    await broker.topics.create(TOPIC, 1, Partitions())
    for number in range(24):
        shard = await partition_at(broker)
        added = [cluster.now_us() // 1000 + rng.randint(-9, 9) * 2**number for _ in range(3)]
        await publish(broker, rng, added)
        times += added
        if number % 3 == 1:
            await end_segment(shard)
        elif number == 18:
            if ending == "crash":
                await cluster.kill(broker)
                await cluster.end_session(broker)
            else:
                cluster.brokers.remove(broker)
                await broker.stop()
            broker = await cluster.start_broker()
    assert shard.log.record.pages
    reads, read = [], shard.log.read
    monkeypatch.setattr(shard.log, "read", lambda offset, **_: reads.append(offset) or read(offset, max_bytes=1))
    for start in (0, 20):
        await shard.log.delete_below(start)
        for wanted in [time + later for time in times for later in (0, 1)]:
            reads.clear()
            matches = [(offset, time) for offset, time in enumerate(times) if offset >= start and time >= wanted]
            # A new reader has not learned anything from earlier searches.
            assert await KafkaReader(broker).offset_at(wanted) == (0, *min(matches, default=(-1, -1)))
            if ending == "stop" and not start:
                assert len({await shard.log.segment_at(offset) for offset in reads}) == bool(matches)
    for start in (20, 40, 60, 66, 69, 71, 72):
        await shard.log.delete_below(start)
        highest = max(times[start:], default=-1)
        expected = (times.index(highest, start), highest) if times[start:] else (-1, -1)
        assert await KafkaReader(broker).offset_at(list_offsets.MAX_TIMESTAMP) == (0, *expected)


async def test_the_highest_timestamp_is_found_without_reading_other_segments(broker, monkeypatch):
    await broker.topics.create(TOPIC, 1, Partitions())
    shard, reader = await partition_at(broker), KafkaReader(broker)
    assert await reader.offset_at(list_offsets.MAX_TIMESTAMP) == (0, -1, -1)
    for times in ([5, 7], [3, 9, 9], [9, 1]):
        await reader.publish(record_batch([KafkaRecord(b"x", timestamp=time) for time in times]))
        await end_segment(shard)
    reads, read = [], shard.log.read
    monkeypatch.setattr(shard.log, "read", lambda offset, **_: reads.append(offset) or read(offset, max_bytes=1))
    assert await reader.offset_at(list_offsets.MAX_TIMESTAMP) == (0, 3, 9)
    assert reads == [2]
    await shard.log.delete_below(6)
    assert await reader.offset_at(list_offsets.MAX_TIMESTAMP) == (0, 6, 1)
    assert await reader.offset_at(list_offsets.EARLIEST_LOCAL) == (0, 6, -1)
    assert await reader.offset_at(list_offsets.LATEST_TIERED) == (0, -1, -1)


async def test_a_segment_has_bounds_for_its_timestamps(cluster):
    broker = await cluster.start_broker()
    await broker.topics.create(TOPIC, 1, Partitions())
    shard, reader = await partition_at(broker), KafkaReader(broker)
    await reader.publish(record_batch([KafkaRecord(b"x", timestamp=1 << 62)]))
    await end_segment(shard)
    assert shard.log.record.segments[0].timestamps is not None
    assert await reader.offset_at(1 << 61) == (0, 0, 1 << 62)


async def test_missing_timestamps_and_timestamps_in_nanoseconds_are_compared_as_they_are(broker):
    await broker.topics.create(TOPIC, 1, Partitions())
    await partition_at(broker)
    reader = KafkaReader(broker)
    await reader.publish(record_batch([KafkaRecord(b"x", timestamp=time) for time in (-1, 5, 10**18)]))
    assert [await reader.offset_at(time) for time in (1, 6)] == [(0, 1, 5), (0, 2, 10**18)]


async def test_searches_see_what_a_fetch_with_the_same_isolation_level_sees(cluster):
    broker = await cluster.start_broker(kafka_listen="127.0.0.1:0")
    async with Player(f"127.0.0.1:{broker.protocols[0].port}", "orders") as player:
        await player.create({})
        for transaction, time_ms in (("aborted", 30), ("", 20), ("open", 10), ("", 40)):
            await player.produce(0, transaction, [KafkaRecord(b"x", timestamp=time_ms)], 0)
        await player.end("aborted", commit=False)
        times, nothing = (15, 25, 35, list_offsets.MAX_TIMESTAMP, list_offsets.LATEST), (-1, -1)
        assert [await player.search(0, 1, one) for one in times] == [(1, 20), nothing, nothing, (1, 20), (2, -1)]
        assert [await player.search(0, 0, one) for one in times] == [(0, 30), (0, 30), (3, 40), (3, 40), (4, -1)]
