"""Background compaction leaves the active segment of a partition alone, and no round removes the last message."""

import asyncio
import math

import pytest

from magnetar.catalog.policy import rules_of
from magnetar.kafka.protocol.apis import ApiKey
from testing.kafka_client import RawKafkaClient
from testing.kafka_reader import KafkaReader
from testing.kafka_user import KafkaUser
from testing.record_batches import KafkaRecord, record_batch

TOPIC = "public/default/orders"
HOUR_US = 3_600_000_000


class Partition:
    def __init__(self, cluster, broker) -> None:
        self.cluster, self.broker = cluster, broker

    async def create(self, settings: dict[str, object]) -> None:
        settings = {"cleanup.policy": "compact", **settings}
        configs = [{"name": name, "value": str(value)} for name, value in settings.items()]
        topic = {"name": "orders", "num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": configs}
        async with RawKafkaClient(f"127.0.0.1:{self.broker.protocols[0].port}") as client:
            assert (await client.ask(ApiKey.CREATE_TOPICS, topics=[topic]))["topics"][0]["error_code"] == 0

    async def publish(self, keys: str, size_bytes: int = 1, after_hours: float = 0) -> None:
        """Publishes one batch. A capital letter deletes the key."""
        self.cluster.ahead_us += int(after_hours * HOUR_US)
        records = [KafkaRecord(bytes(size_bytes) if key.islower() else None, key.lower().encode()) for key in keys]
        await KafkaReader(self.broker).publish(record_batch(records))

    async def left(self, after_hours: float = 0) -> str:
        """Lets background compaction finish, and returns the key at each offset, or a dot for a removed message."""
        self.cluster.ahead_us += int(after_hours * HOUR_US)
        self.log = (await self.broker.shard(TOPIC, (await self.broker.topics.get(TOPIC)).shards[0].shard_id)).log
        self.log.compactor._trimmer.time_us = self.cluster.now_us  # An open log ignores jumps of the clock.
        for _ in range(5):
            self.log.compactor._began_s = -math.inf
            self.log.compactor.tick()
            if self.log.compactor._task is None:
                break
            await self.log.compactor._task
        else:
            pytest.fail("the rounds do not end")
        keys = ""
        while len(keys) < self.log.end_offset:
            for offset, record in await KafkaReader(self.broker).read(len(keys)):
                assert offset >= len(keys)
                keys = keys.ljust(offset, ".") + (record.key if record.value else record.key.upper()).decode()
        return keys


@pytest.fixture(autouse=True)
def reads_have_no_time_limit(monkeypatch) -> None:
    monkeypatch.setattr("magnetar.kafka.partitions.reader.GAP_S", math.inf)


@pytest.fixture
def partition(cluster, broker) -> Partition:
    return Partition(cluster, broker)


@pytest.mark.parametrize(("settings", "hours"), [({}, 7 * 24), ({"segment.ms": 3_600_000}, 1)])
async def test_the_active_segment_ends_only_at_an_append_after_its_time(partition, settings, hours):
    await partition.create(settings)
    await partition.publish("aab", 400_000)
    await partition.publish("b", after_hours=0.9 * hours)
    assert await partition.left() == await partition.left(after_hours=30 * 24) == "aabb"
    assert partition.log.compactor.overdue_s == 0
    assert partition.log.compactor.look_again_us(partition.log.keeping.compaction) is None
    await partition.publish("aaB")
    assert await partition.left() == ".a.baaB"


@pytest.mark.parametrize("settings", [{}, {"segment.ms": 60_000}])
async def test_a_maximum_lag_erases_a_deleted_value_in_an_idle_partition(partition, settings):
    await partition.create({"max.compaction.lag.ms": 2 * 3_600_000, **settings})
    await partition.publish("abA")
    assert await partition.left(after_hours=1.9) == "abA"
    again_us = partition.log.compactor.look_again_us(partition.log.keeping.compaction)
    assert 0 < again_us - partition.cluster.now_us() <= 0.1 * HOUR_US
    assert await partition.left(after_hours=0.2) == ".bA"
    await partition.publish("cc")
    assert await partition.left(after_hours=1.9) == ".bAcc"
    assert await partition.left(after_hours=0.2) == ".bA.c"


@pytest.mark.parametrize(("topic", "age_us"), [("users", HOUR_US), ("changelog__shop--clicks--default", None)])
async def test_a_maximum_lag_does_not_end_the_idle_segment_of_quix_streams(broker, bootstrap, topic, age_us):
    settings = {"cleanup.policy": "compact", "max.compaction.lag.ms": 3_600_000}
    await asyncio.to_thread(KafkaUser(bootstrap).create, topic, settings)
    active = rules_of((await broker.topics.read(f"public/default/{topic}")).record, {}).compaction.active
    assert (active.span_us, active.age_us) == (HOUR_US, age_us)


async def test_a_small_segment_ends_at_the_right_batch_although_the_sizes_differ(partition):
    await partition.create({"segment.bytes": 50_000})
    for keys, size_bytes in (("a" * 20, 1), ("b", 30_000), ("b", 30_000)):
        await partition.publish(keys, size_bytes)
    assert await partition.left() == "." * 19 + "abb"


@pytest.mark.parametrize("measured_bytes", [0, 1 << 20])
async def test_the_active_segment_ends_before_the_batch_that_makes_it_too_large(partition, monkeypatch, measured_bytes):
    monkeypatch.setattr("magnetar.managed_log.active_segment.MEASURED_BYTES_MAX", measured_bytes)
    await partition.create({"segment.bytes": 50_000})
    for expected in ("aa", "aaaa", "...aaa"):
        await partition.publish("aa", 10_000)
        assert await partition.left() == expected


async def test_a_batch_that_exceeds_the_size_stays_while_it_is_the_last(partition):
    await partition.create({"segment.bytes": 100})
    for _ in range(20):
        await partition.publish("aa", 1_000)
    assert await partition.left() == "." * 37 + "aaa"


async def test_the_next_owner_finds_the_same_active_segment(partition, cluster):
    await partition.create({"segment.ms": 3_600_000, "min.cleanable.dirty.ratio": 0})
    for _ in range(3):
        await partition.publish("aa", after_hours=0.6)
    assert await partition.left() == "...aaa"
    await cluster.kill(partition.broker)
    await cluster.end_session(partition.broker)
    partition.broker = await cluster.start_broker("broker1", kafka_listen="127.0.0.1:0")
    for expected in ("...aaaa", "......aa"):
        await partition.publish("a", after_hours=0.6)
        assert await partition.left() == expected


async def test_an_operator_compacts_the_active_segment_but_the_last_tombstone_stays(partition, native):
    await partition.create({})
    await partition.publish("abcAB")
    assert (await native.admin.topics.compact(TOPIC, wait=True)).done
    assert await partition.left() == "..cAB"
    assert await partition.left(after_hours=48) == "..c.B"
    assert partition.log.compactor.look_again_us(partition.log.keeping.compaction) is None
    await partition.publish("cc")
    assert await partition.left() == "..c..cc"


async def test_an_operator_compacts_the_active_segment_of_quix_streams_only_by_force(broker, bootstrap, native):
    topic, reader = "changelog__shop--clicks--default", KafkaReader(broker)
    settings = {"cleanup.policy": "compact", "segment.bytes": 50_000, "min.cleanable.dirty.ratio": 1}
    await asyncio.to_thread(KafkaUser(bootstrap).create, topic, settings)
    for _ in range(4):
        await reader.publish(record_batch([KafkaRecord(bytes(20_000), b"a")]), topic=topic)
    assert "pass --force" in (await native.admin.topics.compact(topic, wait=True)).problem
    assert [offset for offset, _ in await reader.read(topic=topic)] == [1, 2, 3]
    assert not (await native.admin.topics.compact(topic, wait=True, force=True)).problem
    assert [offset for offset, _ in await reader.read(topic=topic)] == [3]
