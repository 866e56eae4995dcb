"""After a mistake, following what Magnetar prints gives the tables that DuckDB computes from all published rows."""

import asyncio
import json
import os
import random
from datetime import UTC, datetime, timedelta

import duckdb
import pytest

from magnetar.client import LATEST, TopicNotFound, connect
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import state_topic
from magnetar.pipelines._tools.admin import describe_pipeline, subscriptions_of
from testing.pipeline_operator import Operator, undoable_server, until

pytestmark = pytest.mark.process

SEEDS = 4 * int(os.environ.get("EXAMPLES_FACTOR", "1"))
MISTAKES = ["input", "output", "subscription", "pipeline", "seek", "ttl"]
BATCH = {
    "raw": "SELECT n, k FROM t",
    "latest": "SELECT k, max(n) FROM t GROUP BY k",
    "totals": "SELECT k, count(*), sum(n) FROM t GROUP BY k",
    "hours": "SELECT hour(time) + 24 * day(time), count(*), sum(n) FROM t GROUP BY 1",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with undoable_server(tmp_path_factory.mktemp("data")) as started:
        yield started


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    for name in ("instance.IDLE_S", "instance.ACK_S", "runner.RETRY_S", "runner.STANDBY_S", "sources.COUNT_S"):
        monkeypatch.setattr(f"magnetar.pipelines._runtime.{name}", 0.1)
    monkeypatch.setattr("magnetar.pipelines._runtime.recovery.replaced_topics.ABSENT_S", 0.1)


class Story:
    """One generated run. Even seeds keep the pipeline running, and every fourth has no retention."""

    def __init__(self, cli, client, mistake, seed, folder):
        self.rng, self.client, self.mistake = random.Random(f"{mistake}{seed}"), client, mistake
        self.name = self.topic = f"{mistake}{seed}"
        self.is_running, self.retains = seed % 2 == 0, seed % 4 != 3
        self.tables = [*BATCH] if seed < 2 else self.rng.sample([*BATCH], self.rng.randint(1, 3))
        self.rows, self.file = [], folder / "w.duckdb"
        self.operator = Operator(cli, client, self.program, self.file)

    def program(self):
        pipeline, table = Pipeline(self.name), lambda name, **options: DuckDB(str(self.file), name, **options)
        pipeline.stream(self.topic, name="t", time="time")
        pipeline.sql("SELECT n, k FROM t", to=f"{self.topic}-out")
        if "raw" in self.tables:
            pipeline.sql("SELECT n, k FROM t", to=table("raw"))
        if "latest" in self.tables:
            pipeline.sql("SELECT k, n FROM t", to=table("latest", key="k"))
        if "totals" in self.tables:
            pipeline.sql("SELECT k, count(*) AS rows, sum(n) AS n FROM t GROUP BY k", to=table("totals"))
        if "hours" in self.tables:
            hour = "hour(window_start) + 24 * day(window_start) AS hour"
            query = f"SELECT {hour}, count(*) AS rows, sum(n) AS n FROM t GROUP BY window_start"
            pipeline.sql(query, every="1 hour", to=table("hours"))
        return pipeline

    async def publish(self):
        """Like a web server, it creates the topic if that is missing."""
        async with self.client.producer(self.topic) as producer:
            for _ in range(self.rng.randint(3, 14)):
                n, key = len(self.rows), self.rng.choice("abcdef")
                time = datetime(2025, 5, 1, tzinfo=UTC) + n * timedelta(minutes=10)
                self.rows.append((n, key, time.replace(tzinfo=None)))
                producer.send_nowait(json.dumps({"n": n, "k": key, "time": time.isoformat()}).encode(), key=key)
            await producer.flush()

    async def run(self):
        operator, topics = self.operator, self.client.admin.topics
        await topics.create(self.topic, **self.rng.choice([{}, {"shards": 3}, {"partitions": 2}]))
        if self.retains:
            await topics.policy(self.topic, retention="3650d")
        await self.publish()
        await (operator.start() if self.is_running else operator.catch_up())
        await self.publish()
        printed = await self.make_mistake()
        for _ in range(self.rng.randint(self.mistake == "input", 2)):
            await self.publish()
            if self.mistake != "pipeline" and (self.is_running or self.rng.random() < 0.7):
                await operator.catch_up()
        # The pipeline prints the same remedy as the command, and the operator follows one of them.
        own = [line for line in operator.unread if "topics restore" in line or "subscriptions seek" in line]
        operator.unread = [line for line in operator.unread if line not in own]
        await operator.follow(own[-1] if own and (self.mistake == "ttl" or self.rng.random() < 0.5) else printed)
        await self.publish()
        await operator.repair()
        await operator.stop()
        await operator.catch_up(close_windows=True)

    async def make_mistake(self):
        """Returns what the command has printed."""
        operator, topic = self.operator, self.topic
        [(_, subscription)] = await subscriptions_of(self.client, self.name)
        is_stopped = self.mistake in ("subscription", "pipeline", "ttl")
        if is_stopped:
            await operator.stop()
            await self.publish()
        command = {
            "input": f"topics delete {topic} --yes",
            "output": f"topics delete {topic}-out --yes",
            "subscription": f"subscriptions delete {topic} {subscription}",
            "pipeline": f"pipelines delete {self.name}",
            "seek": f"subscriptions seek {topic} {subscription} --to latest",
            "ttl": f"topics policy {topic} --ttl 1s --yes",
        }[self.mistake]
        printed = await operator.call(*command.split())
        assert "to undo this" in printed
        if self.mistake in ("input", "output"):
            assert f"{self.name} ({'running' if self.is_running else 'stopped'}" in printed
        if self.mistake == "ttl":
            await until(lambda: self._has_no_backlog(subscription))
        if is_stopped and self.is_running and self.mistake != "pipeline":
            await operator.start()
        return printed

    async def _has_no_backlog(self, subscription):
        return not (await self.client.admin.subscriptions.describe(self.topic, subscription)).backlog_messages

    async def check(self):
        operator = self.operator
        async with self.client.reader(f"{self.topic}-out", stop=LATEST, create=False) as reader:
            copied = sorted([json.loads(message.payload)["n"] async for message in reader])
        assert len(copied) == len({*copied})
        if operator.has_given_up:
            assert not self.retains
            if (await describe_pipeline(self.client, self.name)).missing_rows:
                return
            self.tables = [table for table in self.tables if table != "hours"]
        assert copied == list(range(len(self.rows)))
        assert (await describe_pipeline(self.client, self.name)).missing_rows == 0
        with duckdb.connect() as batch:
            batch.execute("CREATE TABLE t (n BIGINT, k VARCHAR, time TIMESTAMP)")
            batch.executemany("INSERT INTO t VALUES (?, ?, ?)", self.rows)
            for table in self.tables:
                assert sorted(operator.query(f"FROM {table}")) == sorted(batch.execute(BATCH[table]).fetchall()), table


def _stories():
    for seed in range(SEEDS):
        for mistake in MISTAKES:
            yield pytest.param(mistake, seed, marks=() if seed == 1 else pytest.mark.long)


@pytest.mark.parametrize(("mistake", "seed"), list(_stories()))
async def test_the_printed_commands_give_the_results_of_a_batch_query(server, tmp_path, mistake, seed):
    cli, address = server
    async with connect(address) as client:
        story = Story(cli, client, mistake, seed, tmp_path)
        try:
            await story.run()
            await story.check()
        except BaseException as error:
            error.add_note("\n".join(story.operator.log))
            raise
        finally:
            await asyncio.gather(story.operator.stop(), return_exceptions=True)


async def test_a_running_pipeline_does_not_start_over_when_its_state_is_deleted(server, tmp_path):
    cli, address = server
    async with connect(address) as client:
        story = Story(cli, client, "state", 0, tmp_path)
        await story.publish()
        await story.operator.start()
        assert "--merge" not in await story.operator.call("topics", "delete", state_topic(story.name), "--yes")
        rows = len(story.rows)
        await story.publish()
        with pytest.raises(TopicNotFound):
            await asyncio.wait_for(story.operator._task, 30)
        assert story.operator.query("SELECT count(*) FROM raw") == [(rows,)]


@pytest.mark.parametrize("windows", [{"every": "1 day"}, {"every": "1 minute"}, {"session": "1 minute", "per": "k"}])
async def test_a_row_from_the_future_closes_no_live_window_at_the_end_of_an_import(server, windows):
    name, now = f"future{len(str(windows))}", datetime.now(UTC)
    pipeline = Pipeline(name)
    pipeline.stream(name, name="t", time="time")
    pipeline.sql("SELECT count(*) AS n FROM t", to=f"{name}-out", **windows)
    async with connect(server[1]) as client, client.producer(name) as producer:
        results = 0
        for times, closes in [
            ((now - timedelta(days=30), now + timedelta(hours=9)), True),
            ((now + timedelta(seconds=30),), False),
        ]:
            for time in times:
                await producer.send(json.dumps({"k": "a", "time": time.isoformat()}).encode())
            run = PipelineRun(client, pipeline, wait=False, close_windows=closes)
            await run.run()
            results += run.results
        assert (results, (await describe_pipeline(client, name)).late_rows) == (1, 0)
