"""Running queries on a real cluster: after kills and splits, their results equal DuckDB's for all rows."""

import asyncio
import json
import random
import time
from collections import Counter
from contextlib import suppress

import duckdb
import pytest

from magnetar.client import EARLIEST, LATEST, connect
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._runtime import instance, runner, sources, steps
from magnetar.pipelines._runtime.publishing import Publishing
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state import store
from magnetar.pipelines._state.changelog import PipelineLog
from magnetar.pipelines._tools.admin import reset_pipeline
from testing.composed_queries import CHANGING, composed, in_batch, visits
from testing.forked_standalone import standalone
from testing.running_queries import (
    APPENDED,
    COLUMNS,
    QUERIES,
    Reference,
    comparable,
    final_rows,
    generated_messages,
    payload_of,
    pipeline_of,
)

pytestmark = pytest.mark.slow

PATIENCE_S = 120.0


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    monkeypatch.setattr(runner, "STANDBY_S", 0.05)
    async with connect(server, timeout=PATIENCE_S) as client:
        yield client


async def run(client, pipeline, *killed_in, **options):
    """Runs to the end of the input, or until a given call of a method."""
    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        if killed_in:
            owner, name, call = killed_in
            original, calls = getattr(owner, name), iter(range(10_000))

            async def method(self, *arguments):
                if next(calls) == call:
                    raise Killed
                await original(self, *arguments)

            patch.setattr(owner, name, method)
        await PipelineRun(client, pipeline, wait=False, **options).run()
        return False
    return True


async def publish(client, topic, messages):
    async with client.producer(topic) as producer:
        keys = [key or str(at) for at, (key, _) in enumerate(messages)]
        await producer.send_many([payload_of(row) for _, row in messages], keys)


async def results(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [(message.key, message.payload) async for message in reader]


@pytest.mark.timeout(900)
async def test_every_form_equals_the_batch_after_kills_and_splits(client, monkeypatch, tmp_path):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 25)
    monkeypatch.setattr(store, "MEMORY_BYTES_MAX", 100_000)  # The state moves to a file.
    pipeline, reference = pipeline_of(QUERIES), Reference()
    mirrored = "SELECT land, age, count(*) AS n FROM users WHERE land > '' AND age > 0 GROUP BY ALL"
    pipeline.sql(mirrored, to=DuckDB(tmp_path / "db", "ages", key=["land", "age"]))
    groups = generated_messages(random.Random(3), 36)
    for part, killed_in in ((groups[:18], (PipelineLog, "commit", 5)), (groups[18:], (Publishing, "_publish_to", 40))):
        for topic, messages in part:
            reference.add(topic, messages)
            await publish(client, topic, messages)
        assert await run(client, pipeline, *killed_in)
        for topic in COLUMNS if part[0] is groups[0] else ():
            await client.admin.topics.split(topic)
    await run(client, pipeline)
    for name, (query, _) in QUERIES.items():
        found = final_rows(await results(client, f"{name}-out"), appended=name in APPENDED)
        assert found == reference.rows(query) != {}, name
    with duckdb.connect(tmp_path / "db") as database:
        assert Counter(map(comparable, database.sql("FROM ages").fetchall())) == reference.rows(mirrored)


@pytest.mark.timeout(900)
async def test_windows_and_steps_that_read_steps_equal_the_batch_after_kills_and_splits(client, monkeypatch):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 60)
    for topic in ("days", "sessions"):  # Otherwise, results are deleted once the next step has read them.
        await client.admin.topics.create(topic)
        await client.admin.topics.policy(topic, retention=3600)
    rows, kills = visits(random.Random(1), 400), [(PipelineLog, "commit", 6), (Publishing, "_publish_to", 20)]
    for part, killed_in in zip((rows[:200], rows[200:]), kills, strict=True):
        await publish(client, "visits", [(None, row) for row in part])
        assert await run(client, composed(), *killed_in)
        for topic in ("visits", "odd", "sessions") if killed_in is kills[0] else ():
            await client.admin.topics.split(topic)
    await run(client, composed())
    assert len(await results(client, "years")) == 1
    for _ in range(2):
        await run(client, composed(), close_windows=True)
    for name, expected in in_batch(rows).items():
        assert final_rows(await results(client, name), appended=name not in CHANGING) == expected, name


async def test_after_a_reset_a_step_reads_only_the_new_results_of_another_step(client):
    pipeline = Pipeline("chained")
    pipeline.sql("SELECT k + 1 AS k FROM raw", to="plus")
    pipeline.sql("SELECT sum(k) AS total FROM plus", to="sum")
    await publish(client, "raw", [(None, {"k": 1})] * 3)
    assert await run(client, pipeline, Publishing, "_publish_to", 1)  # The former results are not yet published.
    await reset_pipeline(client, "chained", EARLIEST)
    await run(client, pipeline)
    assert len(await results(client, "plus")) == 6
    assert (await results(client, "sum"))[-1] == ("sum", b'{"total":6}')


async def test_a_reset_counts_again_and_keys_expire_while_no_rows_arrive(client):
    pipeline = Pipeline("expiring")
    pipeline.sql("SELECT k, count(*) AS n FROM seen GROUP BY k", to="seen-counts")
    await publish(client, "seen", [(None, {"k": 1})] * 2)
    await run(client, pipeline)
    await reset_pipeline(client, "expiring", EARLIEST)
    await run(client, pipeline)
    assert await results(client, "seen-counts") == [("1", b'{"k":1,"n":2}')] * 2
    pipeline = Pipeline("expiring")
    pipeline.sql("SELECT k, count(*) AS n FROM seen GROUP BY k", to="seen-counts", ttl="1 second")
    running = PipelineRun(client, pipeline)
    async with client.reader("seen-counts", start=LATEST) as reader:
        task = asyncio.create_task(running.run())
        try:
            [message] = await reader.receive_batch(1, timeout=PATIENCE_S)
        finally:
            running.stop()
            await task
    assert (message.key, message.deleted) == ("1", True)


async def test_a_key_does_not_expire_while_its_next_rows_wait_in_the_topic(client, monkeypatch):
    monkeypatch.setattr(sources, "GROUP_ROWS_MAX", 1)
    pipeline = Pipeline("waiting")
    pipeline.sql("SELECT k, count(*) AS n FROM waits GROUP BY k", to="wait-counts", ttl="1 second")
    await publish(client, "waits", [(None, {"k": 1})] * 5)
    assert await run(client, pipeline, Publishing, "_publish_to", 1)
    monkeypatch.setattr(steps, "wall_clock_us", lambda: time.time_ns() // 1000 + 3600 * 10**6)
    await run(client, pipeline)
    found = [json.loads(payload)["n"] for _, payload in await results(client, "wait-counts") if payload]
    assert found == [1, 2, 3, 4, 5]


async def test_results_go_to_a_compacted_topic_that_views_and_other_pipelines_can_read(client):
    first, second, reports = Pipeline("first"), Pipeline("second"), []
    first.sql("SELECT k, count(*) AS n FROM keys GROUP BY k HAVING n < 3", to="rare")
    second.sql("SELECT sum(n) AS n FROM rare", to="rare-total")
    for keys in ("z", "abc", "aab"):
        await publish(client, "keys", [(None, {"k": k}) for k in keys])
        await run(client, first)
    await client.admin.topics.compact("rare", wait=True)
    await run(client, second, report=reports.append)
    async with client.table("rare") as rare, client.table("rare-total") as total:
        assert {key: json.loads(value)["n"] for key, value in rare.items()} == {"z": 1, "b": 2, "c": 1}
        assert dict(total) == {"rare-total": b'{"n":4}'}
    assert len(await results(client, "rare")) < 6
    assert reports == ["second is running and reads public/default/rare"]
