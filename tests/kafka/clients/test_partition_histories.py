"""Compares tables with a model after generated histories in which partitions lose messages independently.

The model has the last message of each key. A table must have a key exactly if that message is a value and still stored.
"""

import asyncio
import json
import os
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from zlib import crc32

import pytest
from aiokafka import AIOKafkaProducer

from magnetar.broker.compaction import key_listing, other_partitions
from magnetar.catalog.partitions import partition_shards
from magnetar.client import EARLIEST, LATEST, OperationRefused, connect, sync
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.kafka.protocol.apis import ApiKey
from magnetar.managed_log import partition_deletions
from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.segments import superseded
from magnetar.metadata.model.records import CompactionState
from magnetar.pipelines import Pipeline, read_sql
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.broker_world import eventually
from testing.geo_admin import until
from testing.kafka_client import RawKafkaClient
from testing.kafka_log import partition_at

TOPIC = "public/default/users"
KEYS = [f"key {number} " * (1 + number % 4) for number in range(8)]
PARTITIONS = 3
SEEDS = range(int(os.environ.get("EXAMPLES_FACTOR", "1")))
REFUSAL = "older value in another partition"


class Users:
    """A topic and its model. `written` has the key, the value, the partition and the offset of each message."""

    def __init__(self, broker, native, kafka, logs) -> None:
        self.broker, self.native, self.kafka, self.logs = broker, native, kafka, logs
        self.written: list[tuple[str, int | None, int, int]] = []

    async def write(self, key: str, partition: int, *, deletes: bool = False) -> None:
        n = None if deletes else len(self.written)
        value = None if deletes else json.dumps({"id": key, "n": n}).encode()
        sent = await self.kafka.send_and_wait("users", value, key.encode(), partition)
        self.written.append((key, n, partition, sent.offset))

    async def expire(self, partition: int) -> None:
        """Lets the retention time pass in one partition."""
        log = self.logs[partition]

        async def is_empty() -> bool:
            if log._appender.open_bytes:
                log._appender.end_segment()
            with suppress(ReadFailed):  # As in the broker, a trim that races with a round of compaction is repeated.
                await log.trim()
            return log.start_offset == log.end_offset

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(log.trimmer, "time_us", lambda: log.expiry_time_us() + 30 * 86_400_000_000)
            await until(is_empty)

    def turn(self) -> asyncio.Lock:
        """Returns the lock that the comparison of another topic would hold."""
        search = self.logs[0]._shard.compaction.older.partitions
        return search._turns[search._budget]

    def expected(self) -> dict[str, int]:
        last = {key: n if at >= self.logs[partition].kept_from else None for key, n, partition, at in self.written}
        return {key: n for key, n in last.items() if n is not None}

    async def view(self) -> dict[str, int]:
        async with self.native.table(TOPIC) as view:
            return {key: json.loads(value)["n"] for key, value in view.snapshot().items()}

    async def query(self) -> dict[str, int]:
        def run() -> list[dict]:
            with sync.connect(self.broker.address) as client:
                return read_sql("SELECT id, n FROM users", start=EARLIEST, client=client, tables=["users"]).to_pylist()

        return {row["id"]: row["n"] for row in await asyncio.to_thread(run)}

    async def pipeline(self) -> dict[str, int]:
        pipeline = Pipeline("joining")
        pipeline.table("users", columns={"id": "VARCHAR", "n": "BIGINT"})
        pipeline.stream("clicks", columns={"id": "VARCHAR"})
        pipeline.sql("SELECT id, n FROM clicks JOIN users USING (id)", to="joined")
        async with self.native.producer("clicks") as producer:
            await producer.send_many([json.dumps({"id": key}).encode() for key in KEYS])
        await PipelineRun(self.native, pipeline, start=EARLIEST, wait=False).run()
        return {row["id"]: row["n"] for row in await self.stored("joined")}

    async def stored(self, topic: str = TOPIC) -> list[dict]:
        async with self.native.reader(topic, stop=LATEST) as reader:
            return [json.loads(one.payload) async for one in reader if not one.deleted]

    async def check_partitions(self) -> None:
        """Checks that each partition has kept its own last value of each key, as in Kafka."""
        last = {(key, part): n for key, n, part, at in self.written if at >= self.logs[part].kept_from}
        assert {*last.values()} - {None} <= {row["n"] for row in await self.stored()}


@pytest.fixture
async def users(bootstrap, native, broker, monkeypatch) -> AsyncIterator[Users]:
    monkeypatch.setattr(partition_deletions, "WAIT_S", 600)
    monkeypatch.setattr(key_listing, "PAGE_KEYS", 3)
    monkeypatch.setattr(other_partitions, "KEYS_MAX", 3)
    await native.admin.topics.create(TOPIC, partitions=PARTITIONS)
    await native.admin.topics.policy(TOPIC, retention="1d", tombstone_retention=0)
    async with native.table(TOPIC), AIOKafkaProducer(bootstrap_servers=bootstrap) as kafka:
        logs = {shard.shard_id: shard.log for shard in broker.served.of_topic(TOPIC)}
        yield Users(broker, native, kafka, [logs[one] for one in partition_shards(await broker.topics.get(TOPIC))])


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("mode", ["delete", "compact,delete", "few marks", "one partitioner without a budget"])
async def test_every_table_agrees_with_the_model(users: Users, mode: str, seed: int, monkeypatch) -> None:
    rng, topics, spreads = random.Random(f"{mode} {seed}"), users.native.admin.topics, "partitioner" not in mode
    refusals = (OperationRefused,) if mode == "few marks" else ()
    if refusals:
        monkeypatch.setattr(superseded, "EDGES_MAX", 2)
    elif not spreads:
        monkeypatch.setattr(other_partitions, "BUDGET_BYTES_MAX", 0)
    else:
        await topics.policy(TOPIC, cleanup=mode)
    for step in range(6):
        for key in rng.choices(KEYS, k=10):
            partition = rng.randrange(PARTITIONS) if spreads and step else crc32(key.encode()) % PARTITIONS
            await users.write(key, partition, deletes=rng.random() < 0.3)
        if "compact" in mode and step % 3 == 1:
            await topics.compact(TOPIC, wait=True)
        elif rng.random() < 0.7:
            await users.expire(rng.randrange(PARTITIONS))
        else:
            log = rng.choice(users.logs)
            await log.delete_below(rng.randint(log.kept_from, log.end_offset))
        with suppress(*refusals):
            assert await users.view() == users.expected()
        await users.check_partitions()
    await users.write(KEYS[0], crc32(KEYS[0].encode()) % PARTITIONS)  # A query needs a row to find the columns.
    with suppress(*refusals):
        assert await users.query() == users.expected()
    with suppress(*[OperationRefused] * spreads):
        assert await users.pipeline() == users.expected()


@pytest.mark.parametrize("producer", ["native", "java", "librdkafka"])
async def test_keys_that_follow_one_partitioner_are_never_listed(users: Users, producer: str, monkeypatch) -> None:
    keys = [f"key {number}" for number in range(30)]
    if producer == "native":
        async with users.native.producer(TOPIC) as native:
            await native.send_many([b"x"] * len(keys), keys)
    for key in keys if producer != "native" else ():
        partition = crc32(key.encode()) % PARTITIONS if producer == "librdkafka" else None
        await users.kafka.send_and_wait("users", b"x", key.encode(), partition)
    monkeypatch.setattr(key_listing, "keys_in", None)
    for partition, log in enumerate(users.logs):
        await users.expire(partition)
        assert (log.start_offset > 0, log.record.compaction.uncompared_us) == (True, 0)


@pytest.mark.parametrize("deletes", [True, False])
async def test_a_native_message_supersedes_a_value_that_another_partitioner_placed(users: Users, deletes) -> None:
    async with users.native.producer(TOPIC) as native:
        shard = (await native.send(b"{}", key="ann")).shard
        own = next(at for at, log in enumerate(users.logs) if log.record.shard_id == shard)
        await users.write("ann", own - 1 if own else 1)
        await (native.delete("ann") if deletes else native.send(b"{}", key="ann"))
    await users.expire(own)
    assert await users.view() == {}


@pytest.mark.parametrize("cleanup", ["delete", "compact,delete"])
async def test_a_policy_turns_the_comparison_off_unless_the_topic_is_compacted(users: Users, cleanup) -> None:
    await users.native.admin.namespaces.policy("public/default", compare_keys="off")
    assert (await users.native.admin.topics.policy(TOPIC, cleanup=cleanup)).compare_keys == "off"
    await eventually(lambda: bool(users.logs[1].keeping.compaction) == ("compact" in cleanup))
    await users.write("ann", 0)
    await users.write("ann", 1)
    await users.expire(1)
    marks = users.logs[0].record.compaction.superseded, bool(users.logs[1].record.compaction.uncompared_us)
    assert marks == (((), True) if cleanup == "delete" else ((0, 1), False))


async def test_a_pipeline_refuses_a_superseded_value_until_its_key_is_deleted_again(users: Users) -> None:
    await users.write(KEYS[0], 0)
    await users.write(KEYS[1], 0)
    await users.write(KEYS[0], 1, deletes=True)
    await users.expire(1)
    assert await users.view() == await users.query() == {KEYS[1]: 1}
    with pytest.raises(OperationRefused, match=REFUSAL):
        await users.pipeline()
    await users.write(KEYS[0], 2, deletes=True)
    assert await users.pipeline() == {KEYS[1]: 1}


async def test_values_from_before_a_deletion_without_a_comparison_are_uncertain(users: Users, monkeypatch) -> None:
    monkeypatch.setattr(other_partitions, "BUDGET_BYTES_MAX", 0)
    for key, partition in (("ann", 0), ("bob", 0), ("ann", 1), ("bob", 2)):
        await users.write(key, partition)
    await users.expire(1)
    async with users.native.table(TOPIC) as view:
        assert json.loads(view["bob"])["n"] == 3
        with pytest.raises(OperationRefused, match=REFUSAL):
            view["ann"]


@pytest.mark.parametrize("is_compared", [True, False])
async def test_a_table_warns_if_it_has_to_assume_that_no_key_has_moved(users: Users, is_compared, monkeypatch, caplog):
    if not is_compared:
        monkeypatch.setattr(other_partitions, "BUDGET_BYTES_MAX", 0)
    await users.write(KEYS[0], 0)
    await users.write(KEYS[1], 1)
    await users.expire(1)
    for read in (users.view, users.query, users.pipeline):
        caplog.clear()
        assert await read() == {KEYS[0]: 0}
        assert ("without comparing their keys" in caplog.text) != is_compared


@pytest.mark.parametrize("cause", ["added partition", "empty key", "later move"])
async def test_a_key_that_moves_for_an_unrelated_reason_makes_nothing_uncertain(users: Users, cause, monkeypatch):
    monkeypatch.setattr(other_partitions, "BUDGET_BYTES_MAX", 0)
    moving = "" if cause == "empty key" else "bob"
    for key, partition in (("ann", 0), (moving, 0), ("cy", 1)):
        await users.write(key, partition)
    await users.expire(1)
    if cause != "later move":
        await users.write(moving, 2)
    if cause == "added partition":
        await users.broker.partitions.add(await users.broker.topics.get(TOPIC), PARTITIONS + 1)
        users.logs.append((await partition_at(users.broker, PARTITIONS, TOPIC)).log)
        await users.kafka.client.force_metadata_update()
        await users.write("dan", PARTITIONS)
    async with connect(users.broker.address) as client, client.table(TOPIC) as view:
        await users.write(moving, 2)
        await users.write("last", 2)
        await eventually(lambda: "last" in view)
        assert {key: json.loads(value)["n"] for key, value in view.snapshot().items()} == users.expected()


async def test_deleted_records_are_compared_after_the_response_if_the_broker_is_busy(
    users: Users, bootstrap, monkeypatch
):
    for key, partition in (("ann", 0), ("bob", 0), ("cy", 0), ("ann", 1), ("bob", 1)):
        await users.write(key, partition)
    monkeypatch.setattr(partition_deletions, "WAIT_S", 0)
    log = users.logs[1]
    async with users.turn(), RawKafkaClient(bootstrap) as client:
        for offset in (1, 2):
            topics = [{"name": "users", "partitions": [{"partition_index": 1, "offset": offset}]}]
            await client.ask(ApiKey.DELETE_RECORDS, topics=topics, timeout_ms=0)
            assert log.kept_from == offset
        assert log.record.compaction.uncompared_us
    await eventually(lambda: not log.is_compacting)
    assert await users.view() == {"cy": 2}


async def test_an_open_transaction_does_not_prevent_a_comparison(users: Users, bootstrap) -> None:
    await users.write("ann", 0)
    await users.write("bob", 0)
    await users.write("ann", 1, deletes=True)
    log = users.logs[1]
    async with AIOKafkaProducer(bootstrap_servers=bootstrap, transactional_id="open") as kafka, kafka.transaction():
        await kafka.send_and_wait("users", None, b"bob", 1)
        await log.delete_below(log.end_offset, wait_s=0)
        await eventually(lambda: users.logs[0].record.compaction.superseded == (0, 1))
    await eventually(lambda: not log.is_compacting)
    assert await users.view() == {}


async def test_a_trim_does_not_wait_behind_other_comparisons(users: Users, monkeypatch) -> None:
    monkeypatch.setattr(other_partitions, "BACKLOG_MIN", 1)
    await users.write("ann", 0)
    await users.write("bob", 1)
    async with users.turn():
        await users.logs[0].delete_below(1, wait_s=0)
        assert await users.logs[1].trimmer.partition.prepare(1, 0) == 0
    await users.expire(1)


async def test_a_view_loads_again_if_values_are_marked_while_it_opens_the_partitions(users: Users, monkeypatch):
    await users.write("ann", 0)
    delayed: list[TableFetcher] = []
    with monkeypatch.context() as patch:
        patch.setattr(TableFetcher, "_stop_delaying", lambda fetcher: delayed.append(fetcher))
        loading = asyncio.create_task(users.view())
        await eventually(lambda: len(delayed) == PARTITIONS)
    await users.logs[0].change_compaction(lambda state: superseded.with_superseded(state, [0, 1], 1, 0))
    for fetcher in delayed:
        fetcher._stop_delaying()
    assert await loading == {}


def test_offsets_that_are_assigned_again_lose_their_marks() -> None:
    state = CompactionState(routed_to=9, superseded=(1, 2, 4, 7, 8, 9), uncertain_below=9)
    assert superseded.truncated(state, 5) == CompactionState(routed_to=5, superseded=(1, 2, 4, 5), uncertain_below=5)
