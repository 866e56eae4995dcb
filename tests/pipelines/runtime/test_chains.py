"""Steps that read the results of earlier steps give the results of the same queries run one after the other."""

import asyncio
import json
from collections import Counter

import pytest

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.pipelines import Pipeline, testing
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime import instance, outage_monitor, sources
from magnetar.pipelines._runtime.chains import catching_up
from magnetar.pipelines._runtime.edits import stored_input
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._tools.admin import describe_pipeline
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process

TIMEOUT_S = 90.0
USERS = [{"id": id, "name": f"User {id}"} for id in range(120)]
ORDERS = [{"number": number, "id": 119 - number} for number in range(120)]
NAMED = [{"number": number, "name": f"user {119 - number}"} for number in range(120)]


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    monkeypatch.setattr(outage_monitor, "RESPONSE_S", TIMEOUT_S)
    monkeypatch.setattr(catching_up, "SPREAD_S", 1.0)
    for module in (sources, stored_input):
        monkeypatch.setattr(module, "GROUP_ROWS_MAX", 50)
    async with connect(server, timeout=TIMEOUT_S) as client:
        yield client


async def send(client, topic, rows, key="id"):
    async with client.producer(topic) as producer:
        await producer.send_many([json.dumps(row).encode() for row in rows], [str(row[key]) for row in rows])


async def read(client, topic, order="number"):
    async with client.reader(topic, start=EARLIEST, stop=LATEST, create=True) as reader:
        return sorted([json.loads(one.payload) async for one in reader], key=lambda row: row[order])


async def run(client, pipeline, **options):
    await PipelineRun(client, pipeline, wait=False, **options).run()


def naming(name, *, from_table=False, number="number"):
    pipeline = Pipeline(name)
    if from_table:
        pipeline.table(f"{name}_signups", key="id")
    pipeline.sql(f"SELECT id, lower(name) AS name FROM {name}_signups", to=f"{name}_clean")
    pipeline.sql(f"SELECT id, max(name) AS name FROM {name}_clean GROUP BY id", to=f"{name}_users")
    pipeline.sql(f"SELECT {number} AS number, name FROM {name} JOIN {name}_users USING (id)", to=f"{name}_out")
    return pipeline


@pytest.mark.parametrize("from_table", [False, True])
async def test_a_join_waits_for_the_steps_that_feed_its_table(client, from_table):
    name = f"wait{from_table:d}"
    for topic, rows in ((f"{name}_signups", USERS), (name, ORDERS)):
        await client.admin.topics.create(topic, shards=3)
        await send(client, topic, rows[:100])
        await client.admin.topics.split(topic, (await client.admin.topics.describe(topic)).shards[0].shard)
        await send(client, topic, rows[100:])
    await run(client, naming(name, from_table=from_table))
    assert await read(client, f"{name}_out") == NAMED


async def test_a_running_join_sees_each_row_that_was_published_before_its_own(client):
    await send(client, "live_signups", USERS[:1])
    await send(client, "live", [{"number": 0, "id": 0}])
    running = PipelineRun(client, naming("live"))
    async with client.reader("live_out", start=EARLIEST, create=True) as reader, asyncio.TaskGroup() as tasks:
        tasks.create_task(running.run())
        for id in range(1, 6):
            assert json.loads((await reader.receive()).payload) == {"number": id - 1, "name": f"user {id - 1}"}
            if id == 3:  # One child of each topic stays empty.
                for topic in ("live", "live_signups"):
                    [shard] = (await client.admin.topics.describe(topic)).shards
                    await client.admin.topics.split(topic, shard.shard)
            await send(client, "live_signups", [USERS[id]])
            await send(client, "live", [{"number": id, "id": id}])
        running.stop()


def crossed():
    """Each stream is joined with totals of the other one, and `left` also with its own."""
    pipeline = Pipeline("crossed")
    pipeline.sql("SELECT id, count(*) AS a FROM one GROUP BY id", to="ones")
    pipeline.sql("SELECT id, count(*) AS b FROM two GROUP BY id", to="twos")
    pipeline.sql("SELECT number, a, b FROM one JOIN twos USING (id) JOIN ones USING (id)", to="left")
    pipeline.sql("SELECT number, a FROM two JOIN ones USING (id)", to="right")
    return pipeline


async def test_streams_that_feed_the_tables_which_they_are_joined_with_do_not_wait_for_each_other(client):
    rows = {"one": [{"number": n, "id": n % 6} for n in range(120)], "two": [{"number": n, "id": n} for n in range(6)]}
    wanted = {
        "left": [{"number": n, "a": 20, "b": 1} for n in range(120)],
        "right": [{"number": n, "a": 20} for n in range(6)],
    }
    for topic, some in rows.items():
        await client.admin.topics.create(topic, shards=2)
        await send(client, topic, some, key="number")
    await run(client, crossed())
    assert {topic: await read(client, topic) for topic in wanted} == wanted
    assert testing.run(crossed(), rows).items() >= wanted.items()


async def test_the_next_instance_joins_the_rows_that_were_waiting_exactly_once(client):
    fails = True

    def program():
        pipeline = naming("again", number="checked(number)")

        @pipeline.function
        def checked(number: int) -> int:
            assert not (fails and number == 70)
            return number

        return pipeline

    await send(client, "again_signups", USERS)
    await send(client, "again", ORDERS)
    with pytest.raises(StepFailed):
        await run(client, program())
    done = len(await read(client, "again_out"))
    assert 0 < done <= 70
    assert (await describe_pipeline(client, "again")).lag_messages == 120 - done
    fails = False
    await run(client, program(), no_rebuild=["again_out"])
    assert await read(client, "again_out") == NAMED


@pytest.mark.parametrize("target_shards", [1, 2])
async def test_windows_behind_a_step_count_the_backlog_of_every_shard(client, target_shards):
    name = f"clicks{target_shards}"
    pipeline = Pipeline(name)
    pipeline.stream(f"{name}_clean", time="seen")
    pipeline.sql(f"SELECT id, seen FROM {name}", to=f"{name}_clean", key="id")
    query = f"SELECT minute(window_start) AS minute, count(*) AS n FROM {name}_clean GROUP BY ALL"
    pipeline.sql(query, every="1 minute", to=f"{name}_out")
    await client.admin.topics.create(name, shards=4)
    await client.admin.topics.create(f"{name}_clean", shards=target_shards)
    minutes = [number // 20 for number in range(600)]
    await send(client, name, [{"id": n, "seen": f"2025-01-01T00:{m:02}:30Z"} for n, m in enumerate(minutes)])
    wanted = [{"minute": minute, "n": n} for minute, n in Counter(minutes).items()]
    await run(client, pipeline)
    assert await read(client, f"{name}_out", "minute") == wanted[:-1]
    await run(client, pipeline, close_windows=True)
    assert await read(client, f"{name}_out", "minute") == wanted


async def test_a_run_that_closes_all_windows_joins_their_results_only_then(client):
    pipeline = Pipeline("imported")
    for topic in ("imported", "imported_joined"):
        pipeline.stream(topic, time="seen")
    pipeline.sql("SELECT id, count(*) AS n FROM imported GROUP BY id", every="1 minute", to="imported_minutes")
    pipeline.sql("SELECT id, max(n) AS peak FROM imported_minutes GROUP BY id", to="imported_peaks")
    pipeline.sql("SELECT id, peak, seen FROM imported JOIN imported_peaks USING (id)", to="imported_joined")
    pipeline.sql("SELECT id, sum(peak) AS total FROM imported_joined GROUP BY id", every="1 hour", to="imported_out")
    rows = [{"id": minute % 2, "seen": f"2025-01-01T00:0{minute}:30Z"} for minute in (0, 1, 2, 2, 2)]
    await send(client, "imported", rows)
    await run(client, pipeline, close_windows=True)
    wanted = [{"id": 0, "total": 12}, {"id": 1, "total": 1}]
    assert await read(client, "imported_out", "id") == wanted
    assert sorted(testing.run(pipeline, {"imported": rows})["imported_out"], key=str) == wanted
