"""Input topics on a real server: tables that change, idle shards, missing topics and refused starts."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from magnetar.client import EARLIEST, LATEST, InvalidArgument, connect
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime import instance, outage_monitor, steps
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._sql import watermark
from magnetar.runtime.clock import wall_clock_us
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process

TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    monkeypatch.setattr(outage_monitor, "RESPONSE_S", TIMEOUT_S)
    async with connect(server, timeout=TIMEOUT_S) as client:
        yield client


async def send(client, topic, *rows, key="a"):
    async with client.producer(topic) as producer:
        await producer.send_many([json.dumps(row).encode() for row in rows], [key] * len(rows))


async def read(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [json.loads(message.payload) async for message in reader]


@asynccontextmanager
async def running(client, pipeline, target, **options):
    """Runs a pipeline, and yields a function that returns its next result."""
    run = PipelineRun(client, pipeline, **options)
    async with (
        asyncio.timeout(TIMEOUT_S),
        client.reader(target, start=EARLIEST, create=True) as reader,
        asyncio.TaskGroup() as tasks,
    ):

        async def next_result():
            return json.loads((await reader.receive()).payload)

        tasks.create_task(run.run())
        yield next_result
        run.stop()


def joining(name):
    pipeline = Pipeline(name)
    pipeline.table(f"{name}_users", key="id", columns={"id": "BIGINT", "name": "VARCHAR"})
    pipeline.sql(f"SELECT name FROM {name} LEFT JOIN {name}_users USING (id)", to=f"{name}_out")
    return pipeline


async def test_a_join_sees_the_last_confirmed_change_of_its_table_across_a_split(client):
    async with running(client, joining("live"), "live_out") as next_result:
        for number, name in enumerate(["Ann", "Bob", "Cy", None, "Di"]):
            if number == 2:  # One of the children stays empty.
                [shard] = (await client.admin.topics.describe("live_users")).shards
                await client.admin.topics.split("live_users", shard.shard)
            await send(client, "live_users", name and {"id": 7, "name": name}, key="7")
            await send(client, "live", {"id": 7})
            assert await next_result() == {"name": name}


async def test_a_join_does_not_wait_for_table_rows_that_a_seek_skipped(client):
    await PipelineRun(client, joining("gap"), wait=False).run()
    await send(client, "gap_users", {"id": 7, "name": "Ann"})
    [found] = await client.admin.subscriptions.list("gap_users")
    await client.admin.subscriptions.seek("gap_users", found.subscription, LATEST)
    await send(client, "gap", {"id": 7})
    async with running(client, joining("gap"), "gap_out") as next_result:
        assert await next_result() == {"name": None}


async def test_an_import_closes_its_windows_despite_an_empty_shard_and_a_row_without_a_time(client, monkeypatch):
    pipeline = Pipeline("visits")
    pipeline.stream("visits", time="seen")
    pipeline.sql("SELECT minute(window_start) AS m FROM visits", every="1 minute", to="minutes")
    await client.admin.topics.create("visits", shards=2)
    await client.admin.topics.create("minutes")
    rows = [{"seen": f"2025-01-01T00:0{minute}:30Z"} for minute in range(4)]
    await send(client, "visits", rows[0], {"seen": None}, *rows[1:])
    monkeypatch.setattr(watermark, "IDLE_S_MIN", 600.0)
    await PipelineRun(client, pipeline, wait=False).run()
    assert await read(client, "minutes") == []  # The import may still be on its way to the other shard.
    monkeypatch.setattr(steps, "wall_clock_us", lambda: wall_clock_us() + 600_000_000)
    await PipelineRun(client, pipeline, wait=False).run()
    assert await read(client, "minutes") == [{"m": 0}, {"m": 1}, {"m": 2}]
    assert await read(client, "visits.visits.dead") == [{"seen": None}]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_query_waits_for_its_topic_without_creating_it_and_misses_no_row(client, restarts):
    name, lines = f"later{restarts:d}", asyncio.Queue()
    pipeline = Pipeline(name)
    pipeline.sql(f"FROM {name} UNION ALL FROM {name}_old", to=f"{name}_out")
    await send(client, f"{name}_old", {"id": 0})

    async def publish():
        assert "there is no such topic" in await lines.get()
        assert f"public/default/{name}" not in await client.admin.topics.list()
        await send(client, f"{name}_old", {"id": 1})
        await send(client, name, {"id": 2})

    if restarts:
        await PipelineRun(client, pipeline, start=LATEST, report=lines.put_nowait, wait=False).run()
        await publish()
    async with running(client, pipeline, f"{name}_out", start=LATEST, report=lines.put_nowait) as next_result:
        if not restarts:
            await publish()
        assert {(await next_result())["id"] for _ in range(2)} == {1, 2}


async def test_a_refused_first_start_leaves_no_subscription(client):
    await send(client, "refused", {"idd": 1})
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r'"?id"? '):
            await PipelineRun(client, joining("refused"), wait=False).run()
    assert await client.admin.subscriptions.list("refused") == []
