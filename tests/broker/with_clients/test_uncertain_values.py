"""No table shows a value from before a split after retention has deleted a newer one."""

import asyncio
import json
import random
from collections.abc import AsyncIterator

import pytest

from magnetar.client import EARLIEST, LATEST, Client, InvalidArgument, OperationRefused, connect, sync
from magnetar.client._fetcher.retention_gaps import RetentionGaps, StoredShard
from magnetar.client._fetcher.table_fetcher import TableFetcher
from magnetar.wire.slots import SLOTS, slot_of
from testing.broker_world import PATIENCE_S, eventually
from testing.geo_admin import until

TOPIC = "public/default/users"
REFUSAL = "retention may have deleted a key's last value"
KEYS = [f"key {number}" for number in range(40)]
LOST, BUSY, *_ = (key for key in KEYS if slot_of(key.encode()) < SLOTS // 4)
QUIET = next(key for key in KEYS if slot_of(key.encode()) > SLOTS * 3 // 4)


@pytest.fixture
async def broker(cluster):
    return await cluster.start_broker(segment_bytes=100_000)


@pytest.fixture
async def client(broker) -> AsyncIterator[Client]:
    async with connect(broker.address, timeout=PATIENCE_S) as client:
        await client.admin.topics.create(TOPIC, shards=1)
        for key in (LOST, BUSY, QUIET):
            await write(client, key, 1)
        yield client


async def write(client: Client, key: str, n: int, padding: str = "", topic: str = TOPIC):
    async with client.producer(topic) as producer:
        return await producer.send(json.dumps({"id": key, "n": n, "padding": padding}).encode(), key=key)


async def lose_newer_value(client: Client, broker) -> None:
    await client.admin.topics.split(TOPIC, at=[SLOTS // 2])
    newer = await write(client, LOST, 2)
    for number in range(8):
        await write(client, BUSY, 2, random.Random(number).randbytes(60_000).hex())
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000)
    shard = await broker.shard(TOPIC, newer.shard)

    async def is_trimmed() -> bool:
        await broker.served.trim()
        return shard.log.start_offset > newer.offset

    await until(is_trimmed)
    await client.admin.topics.policy(TOPIC, retention_bytes=100_000_000)
    await broker.served.trim()


async def test_a_view_refuses_only_the_uncertain_value_until_it_is_published_again(client, broker) -> None:
    await lose_newer_value(client, broker)
    async with client.table(TOPIC) as view:
        assert LOST in view
        assert [json.loads(view[key])["n"] for key in (BUSY, QUIET)] == [2, 1]
        for read in (lambda: view[LOST], lambda: view.get(LOST.encode()), view.snapshot):
            with pytest.raises(OperationRefused, match=REFUSAL):
                read()
        changes = view.changes()
        await write(client, LOST, 3)
        await anext(changes)
        assert json.loads(view.snapshot()[LOST])["n"] == 3


async def test_turning_compaction_on_accepts_the_stored_values(client, broker) -> None:
    await lose_newer_value(client, broker)
    await client.admin.topics.policy(TOPIC, cleanup="compact")
    async with client.table(TOPIC) as view:
        assert json.loads(view[LOST])["n"] == 1


async def test_a_running_view_notices_a_gap_in_a_shard_that_it_opens_late(client, broker, monkeypatch) -> None:
    async with client.table(TOPIC) as view:
        late: list[TableFetcher] = []
        with monkeypatch.context() as patch:
            patch.setattr(TableFetcher, "start", lambda fetcher: late.append(fetcher))
            await lose_newer_value(client, broker)
        for fetcher in late:
            fetcher.start()
        await eventually(lambda: json.loads(view[BUSY])["n"] == 2)
        with pytest.raises(OperationRefused, match=REFUSAL):
            view[LOST]


@pytest.mark.slow
async def test_a_query_fails_until_the_uncertain_key_is_deleted(client, broker) -> None:
    from magnetar.pipelines import read_sql

    def query(start=EARLIEST) -> list[dict]:
        with sync.connect(broker.address, timeout=PATIENCE_S) as blocking:
            found = read_sql("SELECT id FROM users ORDER BY n", start=start, client=blocking, tables=["users"])
            return found.to_pylist()

    await lose_newer_value(client, broker)
    with pytest.raises(InvalidArgument, match='start="earliest"'):
        await asyncio.to_thread(query, None)
    with pytest.raises(OperationRefused, match=REFUSAL):
        await asyncio.to_thread(query)
    async with client.producer(TOPIC) as producer:
        await producer.delete(LOST)
    assert await asyncio.to_thread(query) == [{"id": QUIET}, {"id": BUSY}]


@pytest.mark.slow
async def test_a_pipeline_stops_at_each_start_until_the_key_is_published_again(client, broker) -> None:
    from magnetar.pipelines import Pipeline
    from magnetar.pipelines._runtime.runner import PipelineRun

    pipeline = Pipeline("joining")
    pipeline.table("users", columns={"id": "VARCHAR", "n": "BIGINT"})
    pipeline.stream("clicks", columns={"id": "VARCHAR"})
    pipeline.sql("SELECT users.n FROM clicks JOIN users USING (id)", to="joined")
    await lose_newer_value(client, broker)
    await write(client, LOST, 0, topic="clicks")
    with pytest.raises(InvalidArgument, match="--from earliest"):
        await PipelineRun(client, pipeline, wait=False).run()
    for _ in range(2):
        with pytest.raises(OperationRefused, match=REFUSAL):
            await PipelineRun(client, pipeline, start=EARLIEST, wait=False).run()
    await write(client, LOST, 3)
    await PipelineRun(client, pipeline, start=EARLIEST, wait=False).run()
    async with client.reader("joined", stop=LATEST) as reader:
        assert [json.loads(one.payload) async for one in reader] == [{"n": 3}]


@pytest.mark.parametrize(
    ("other_parent", "start", "recorded", "expected"),
    [
        (range(50, 50), 50, {}, False),
        (range(50, 50), 51, {}, True),
        (range(50, 50), 51, {"compacted_to": 60}, False),
        (None, 10, {}, False),
        (None, 50, {}, True),
        (None, 50, {"merged_at": 50}, False),
        (None, 51, {"merged_at": 50}, True),
    ],
)
def test_a_merged_shard_has_a_gap_only_beyond_both_parents(other_parent, start, recorded, expected) -> None:
    gaps = RetentionGaps(TOPIC)
    for shard_id, slots, offsets in ((1, range(4), range(10)), (2, range(4, 8), other_parent)):
        if offsets is not None:
            gaps.opened(shard_id, StoredShard(slots, (), offsets))
            gaps.sealed(shard_id, offsets.stop)
    gaps.opened(3, StoredShard(range(8), (1, 2), range(start, 90), **recorded))
    gaps.begin()
    assert gaps.affect_values == expected


async def test_a_view_learns_where_a_merged_shard_began_without_its_longer_parent(client, monkeypatch) -> None:
    await client.admin.topics.split(TOPIC, at=[SLOTS // 2])
    shorter, _, longer = [await write(client, key, 2) for key in (QUIET, BUSY, BUSY)]
    await client.admin.topics.merge(TOPIC, [longer.shard, shorter.shard])
    begin = RetentionGaps.begin
    monkeypatch.setattr(RetentionGaps, "begin", lambda gaps: gaps.deleted(longer.shard) or begin(gaps))
    async with client.table(TOPIC) as view:
        assert json.loads(view[QUIET])["n"] == 2
