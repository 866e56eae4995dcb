"""A consumer that catches up on many partitions gets each in its turn, and causes little more reading than it gets."""

import asyncio
import random
import struct

import pytest

from magnetar.catalog.partitions import Partitions
from magnetar.client import EARLIEST
from magnetar.kafka.handlers import fetch
from magnetar.kafka.partitions import conversion, filling
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.ledger.reader_task import ReaderTask
from magnetar.managed_log.segments.cache import ReadCache
from testing.broker_world import PATIENCE_S, eventually
from testing.kafka_log import partition_at
from testing.kafka_reader import KafkaReader
from testing.record_batches import read_records, record_batch
from testing.tier_world import tiered_cluster

WIDE = "public/default/wide"
RATIO_MAX = 1.3
CACHE_BYTES = 8 << 20
BATCH = record_batch([bytes(10_000)] * 10)


def offset_after(records, offset):
    """Checks that the batches continue at the offset. Only their headers are parsed, which is much faster."""
    at = 0
    while at < len(records):
        first, length, last_delta = struct.unpack_from(">qi11xi", records, at)
        assert first == offset
        at, offset = at + 12 + length, first + last_delta + 1
    return offset


class Backlog:
    """A topic with partitions. `read_bytes` counts what bookies and the object store have returned."""

    def __init__(self, cluster):
        self.cluster, self.client, self.reader = cluster, cluster.client, KafkaReader(cluster.broker)
        self.logs, self.read_bytes = [], 0

    async def create(self, partitions, batches=0, batch=BATCH):
        await self.cluster.broker.topics.create(WIDE, partitions, Partitions())
        self.logs = [(await partition_at(self.cluster.broker, number, WIDE)).log for number in range(partitions)]
        for _ in range(batches):
            await asyncio.gather(*(self.publish(number, batch) for number in range(partitions)))
        self.empty_cache()

    def publish(self, number, batch=BATCH):
        return KafkaReader(self.cluster.broker).publish(batch, number, "wide")

    async def archive(self):
        await self.client.admin.topics.policy(WIDE, offload_after=0, local_retention=0)
        for log in self.logs:
            log._appender.end_segment()
        await eventually(lambda: all(log.record.start_offset == log.end_offset for log in self.logs))
        self.empty_cache()

    def empty_cache(self):
        for log in self.logs:
            log._cache.forget(log.shard_id)
        self.read_bytes = 0

    async def fetch_all(self, **limits):
        """Returns the number of bytes that were delivered."""
        offsets, size_bytes = [0] * len(self.logs), 0
        async with asyncio.timeout(PATIENCE_S):
            while offsets != [log.end_offset for log in self.logs]:
                for number, one in enumerate(
                    await self.reader.fetch(*offsets, topic="wide", max_wait_ms=100, **limits)
                ):
                    records = b"".join(one["records"])
                    offsets[number] = offset_after(records, offsets[number])
                    size_bytes += len(records)
        return size_bytes

    @property
    def stored_bytes(self):
        return sum(log.backlog_bytes(0) for log in self.logs)


@pytest.fixture
async def backlog(tmp_path, monkeypatch):
    def counted(read, size_of):
        async def call(*arguments, **options):
            found = await read(*arguments, **options)
            backlog.read_bytes += size_of(found)
            return found

        return call

    monkeypatch.setattr("magnetar.broker.broker.ReadCache", lambda _: ReadCache(CACHE_BYTES))
    async with tiered_cluster(tmp_path) as cluster:
        backlog = Backlog(cluster)
        monkeypatch.setattr(
            ReaderTask, "read_envelopes", counted(ReaderTask.read_envelopes, lambda all: sum(map(len, all)))
        )
        monkeypatch.setattr(cluster.bucket, "read", counted(cluster.bucket.read, len))
        yield backlog


async def test_a_backlog_is_read_once_whatever_the_limits_of_the_fetch_are(backlog):
    await backlog.create(partitions=12, batches=24)
    for limits in ({}, {"max_bytes": 1_500_000}, {"partition_bytes": 250_000}, {"partition_bytes": 50_000}):
        backlog.empty_cache()
        delivered_bytes = await backlog.fetch_all(**limits)
        assert delivered_bytes <= backlog.read_bytes <= RATIO_MAX * delivered_bytes, limits


async def test_a_backlog_is_read_once_under_a_limit_of_messages(backlog, monkeypatch):
    def portion(_, reads, capacity_bytes):
        for read in reads:
            read.messages_max = 10
        return capacity_bytes

    await backlog.create(partitions=12, batches=10)
    monkeypatch.setattr(fetch, "_limit_to_portion", portion)
    delivered_bytes = await backlog.fetch_all()
    assert backlog.read_bytes <= RATIO_MAX * delivered_bytes


async def test_an_archived_backlog_is_read_once(backlog):
    await backlog.create(partitions=30, batches=14)
    await backlog.archive()
    delivered_bytes = await backlog.fetch_all()
    assert delivered_bytes <= backlog.read_bytes <= RATIO_MAX * delivered_bytes


async def test_a_store_that_hangs_gets_few_reads_and_delays_no_other_partition(backlog):
    await backlog.create(partitions=30, batches=1, batch=record_batch([b"old"]))
    await backlog.archive()
    await backlog.client.admin.topics.policy(WIDE, offload_after="never", local_retention=3600)
    await backlog.publish(29, record_batch([b"new"]))
    bucket = backlog.cluster.bucket
    bucket.running.clear()
    found = await backlog.reader.fetch(*[0] * 29, 1, topic="wide", max_wait_ms=20_000)
    assert [bool(one["records"]) for one in found] == [False] * 29 + [True]
    assert sum(log.archive.has_fetch(0) for log in backlog.logs) == filling.COLD_READS_MAX
    bucket.running.set()
    await backlog.fetch_all()


async def test_batches_that_grow_in_conversion_are_read_and_converted_once(backlog, monkeypatch):
    await backlog.create(partitions=12)
    rng = random.Random(1)
    async with backlog.client.producer(WIDE, compression="zstd") as producer:
        for number in range(240):
            payloads = [rng.randbytes(3_000) + bytes(7_000) for _ in range(10)]
            await producer.send_many(payloads, [str(number)] * 10)
    conversions, convert = [], conversion._converted
    monkeypatch.setattr(conversion, "_converted", lambda *given: conversions.append(1) or convert(*given))
    backlog.reader.converted._kept_bytes_max = 1 << 20
    backlog.empty_cache()
    await backlog.fetch_all(partition_bytes=250_000)
    assert len(conversions) <= 1.1 * 240
    assert backlog.read_bytes <= RATIO_MAX * backlog.stored_bytes


@pytest.mark.parametrize("is_archived", [False, True])
async def test_a_native_consumer_reads_a_backlog_once(backlog, is_archived):
    await backlog.create(partitions=24, batches=14)
    stored_bytes = backlog.stored_bytes
    if is_archived:
        await backlog.archive()
    async with backlog.client.stream_consumer(WIDE, subscription="s", start=EARLIEST) as consumer:
        for _ in range(24 * 14 * 10):
            await consumer.receive()
    assert stored_bytes <= backlog.read_bytes <= RATIO_MAX * stored_bytes


async def test_partitions_take_turns_although_every_other_response_is_throttled(backlog, monkeypatch):
    """librdkafka has no session, and rotates its partitions with each request."""
    await backlog.create(partitions=2, batches=4)
    offsets, served = [0, 0], []
    monkeypatch.setattr(fetch, "_pay", lambda _, reads: reads[0].discard() or 0.001 if turn % 2 == 0 else 0.0)
    for turn in range(8):
        order = (1, 0) if turn % 2 else (0, 1)
        asked = [{"partition": one, "fetch_offset": offsets[one], "partition_max_bytes": 1 << 20} for one in order]
        topics = [{"topic": "wide", "partitions": asked}]
        response = await backlog.reader.call(ApiKey.FETCH, min_bytes=1, max_wait_ms=0, max_bytes=1, topics=topics)
        for one in response["responses"][0]["partitions"]:
            if one["records"]:
                served.append(one["partition_index"])
                offsets[served[-1]] += 10
    assert served == [1, 0, 1, 0]


async def test_a_large_batch_behind_a_partition_with_an_error_is_delivered_at_once(backlog):
    await backlog.create(partitions=2, batches=1)
    failed, served = await backlog.reader.fetch(99, 0, topic="wide", partition_bytes=10)
    assert failed["error_code"]
    assert len(read_records(b"".join(served["records"]))) == 10


async def test_the_wait_for_min_bytes_ends_in_time_although_messages_keep_arriving(backlog, monkeypatch):
    await backlog.create(partitions=2)
    fill = fetch.fill

    async def fill_and_publish(*arguments):
        await fill(*arguments)
        await backlog.publish(0, record_batch([b"x"]))

    monkeypatch.setattr(fetch, "fill", fill_and_publish)
    async with asyncio.timeout(PATIENCE_S):
        found, _ = await backlog.reader.fetch(0, 0, topic="wide", min_bytes=1 << 20, max_wait_ms=100)
    assert len(read_records(b"".join(found["records"]))) <= 1 + 0.1 / fetch.GATHER_S
