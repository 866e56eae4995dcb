"""Kafka and native producers send the same keys to different partitions of a compacted topic."""

import asyncio
import json
import random
from zlib import crc32

import pytest
from aiokafka import AIOKafkaProducer

from magnetar.broker.compaction import key_listing, partitioners
from magnetar.client import LATEST, InvalidArgument, sync
from magnetar.client._fetcher import partition_order
from magnetar.client._fetcher.partition_order import PartitionOrder
from magnetar.pipelines import Pipeline, read_sql
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state import table_order
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.store import PipelineState

KEYS = [f"key {number} " * (1 + number % 4) for number in range(12)]
PARTITIONS = 3


@pytest.fixture
async def write(bootstrap, native):
    """Returns a function that publishes through Kafka if it is given a partition, and natively otherwise."""
    await native.admin.topics.create("users", partitions=PARTITIONS)
    await native.admin.topics.policy("users", cleanup="compact", tombstone_retention=0)
    async with AIOKafkaProducer(bootstrap_servers=bootstrap) as kafka, native.producer("users") as producer:

        async def write(key: str, value: bytes | None, partition: int | None = None) -> None:
            if partition is not None:
                await kafka.send_and_wait("users", value, key.encode(), partition)
            else:
                await (producer.delete(key) if value is None else producer.send(value, key=key))

        yield write


async def table(native) -> dict:
    async with native.table("users") as view:
        return view.snapshot()


async def stored(native) -> list:
    async with native.reader("users", stop=LATEST) as reader:
        return [one async for one in reader]


@pytest.mark.parametrize(("writes_to", "deletes_in"), [(0, None), (None, 0), (0, 1)])
async def test_a_tombstone_outlives_a_value_in_another_partition(write, native, writes_to, deletes_in, monkeypatch):
    monkeypatch.setattr(key_listing, "PAGE_KEYS", 2)

    async def compact() -> None:
        for partition in range(PARTITIONS):  # A partition keeps its last message.
            await write("last", b"", partition)
        await native.admin.topics.compact("users", wait=True)

    await write("unused", None, deletes_in)
    await compact()
    for key in KEYS:
        await write(key, b"value", writes_to)
        await write(key, None, deletes_in)
    await compact()
    assert await table(native) == {"last": b""}
    left = await stored(native)
    assert {one.key for one in left if one.deleted} == {one.key for one in left if one.payload} != set()


async def test_a_view_and_a_query_have_the_value_that_was_published_last(write, native, broker) -> None:
    rng, last = random.Random(1), {}
    for number in range(60):
        key = rng.choice(KEYS)
        last[key] = None if rng.random() < 0.3 else b'{"n": %d}' % number
        await write(key, last[key], rng.choice([None, *range(PARTITIONS)]))
    expected = {key: value for key, value in last.items() if value is not None}
    assert await table(native) == expected

    def query() -> list[dict]:
        with sync.connect(broker.address) as client:
            return read_sql("SELECT _key AS k, n FROM users", client=client, tables=["users"]).to_pylist()

    rows = await asyncio.to_thread(query)
    assert sorted((row["k"], b'{"n": %d}' % row["n"]) for row in rows) == sorted(expected.items())


async def test_a_value_that_is_older_than_a_forgotten_deletion_makes_a_view_load_again(write, native, monkeypatch):
    monkeypatch.setattr(partition_order, "DELETIONS_KEPT", 0)
    await write("ann", b"value", 0)
    await write("ann", None, 1)
    value, tombstone = sorted(await stored(native), key=lambda one: one.deleted)
    order = PartitionOrder()
    assert list(order.newest([tombstone, value])) == [tombstone]
    order.forget_deletions()
    with pytest.raises(InvalidArgument, match=partition_order.OVERTAKEN):
        list(order.newest([value]))


async def test_a_partition_records_how_far_its_keys_follow_a_partitioner(write, native, broker) -> None:
    first, second = ([key for key in map(str, range(99)) if crc32(key.encode()) % PARTITIONS == at] for at in (0, 1))
    for number in range(8):
        await write(first[number], random.Random(number).randbytes(300_000), 0)
    await write(second[0], None, 1)
    await write("last", b"", 1)
    await native.admin.topics.compact("users", wait=True)
    states = [shard.log.record.compaction for shard in broker.served.of_topic("public/default/users")]
    assert max((state.routed_to, state.routed_by) for state in states) == (8, partitioners.LIBRDKAFKA)
    assert not any(one.deleted for one in await stored(native))


async def test_the_table_of_a_pipeline_has_the_row_that_was_published_last(write, native) -> None:
    pipeline = Pipeline("ordered")
    pipeline.table("users", columns={"id": "VARCHAR", "n": "BIGINT"})
    pipeline.stream("clicks", columns={"id": "VARCHAR"})
    pipeline.sql("SELECT id, n FROM clicks LEFT JOIN users USING (id)", to="joined")
    expected = {"a": 2, "b": 2, "c": None, "d": None}
    for index, (key, last) in enumerate(expected.items()):
        for n, partition in ((1, index % 2), (last, 1 - index % 2)):
            await write(key, n and json.dumps({"id": key, "n": n}).encode(), partition)
    async with native.producer("clicks") as producer:
        await producer.send_many([json.dumps({"id": key}).encode() for key in expected])
    await PipelineRun(native, pipeline, wait=False).run()
    async with native.reader("joined", stop=LATEST) as reader:
        rows = [json.loads(one.payload) async for one in reader]
    assert {row["id"]: row.get("n") for row in rows} == expected


def test_a_pipeline_remembers_a_deletion_until_all_partitions_are_past_it() -> None:
    state = PipelineState()
    assert table_order.put_if_newer(state, "users", "ann", None, time_us=20, shard=1)
    table_order.forget_deletions(state, "users", 21)
    assert not table_order.put_if_newer(state, "users", "ann", StateRow(b"{}"), time_us=10, shard=2)
    table_order.forget_deletions(state, "users", 21 + table_order.DELETION_KEPT_US)
    assert not state.spaces
