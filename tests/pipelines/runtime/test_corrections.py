"""Compacted topics are tables without a declaration, also for the pipelines that the last release has started."""

import asyncio
import json
import os
import subprocess
import sys
from decimal import Decimal

import duckdb
import pytest

from magnetar.client import InvalidArgument, connect, sync
from magnetar.pipelines import DuckDB, Pipeline, read_sql, read_table, run_pipeline
from magnetar.pipelines._runtime import instance, runner
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state.changelog import read_state
from magnetar.pipelines._tools.preview import preview_pipeline
from testing.forked_standalone import standalone
from testing.released_version import released_environment

pytestmark = pytest.mark.slow

PATIENCE_S = 120.0
SUM = "SELECT count(*) AS n, sum(age) AS ages FROM {}"
ADULTS = "SELECT id, age FROM {} WHERE age >= 18"

PROGRAMS = {
    "total": f"p.sql('{SUM.format('users')}', to='total')",
    "copy": f"p.sql('{ADULTS.format('users')}', to=DuckDB(folder + '/copy', 'copy', key='id'), name='copy')",
    "changes": f"p.stream('users'); p.sql('{ADULTS.format('users')}', to='changes', key='id')",
    "history": f"p.stream('users'); p.sql('{SUM.format('users')}', to='history')",
    "chosen": f"p.stream('loose'); p.sql('{ADULTS.format('loose')}', to='chosen', key='id', unmatched='delete')",
    "plain": "p.sql('FROM orders WHERE price > 1', to='plain')",
    "keyed": "p.sql('FROM loose', to='keyed')",
    "joined": "p.sql('SELECT age, sum(price) AS spent FROM orders JOIN users USING (id) GROUP BY age', to='joined')",
    "lookup": "p.stream('users'); p.table('loose'); "
    "p.sql('SELECT u.id, l.age FROM users u JOIN loose l USING (id)', to='lookup', key='id')",
}
"""The pipelines that the last release starts. Each has one step with the same name."""

MANY = (
    "p.sql('FROM loose', to='copied'); p.sql('SELECT count(*) AS n FROM copied', to='counted'); "
    "p.sql('SELECT age, sum(price) AS spent FROM orders JOIN users USING (id) GROUP BY age', to='spent')"
)

RELEASED_RUN = """
import json, sys
from magnetar.pipelines import DuckDB, Pipeline, run_pipeline
from magnetar.pipelines._runtime import instance
instance.IDLE_S, folder = 0.05, sys.argv[1]
for name, program in json.loads(sys.argv[2]).items():
    p = Pipeline(name)
    exec(program)
    run_pipeline(p)
"""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.05)
    monkeypatch.setattr(runner, "STANDBY_S", 0.02)
    async with connect(server, timeout=PATIENCE_S) as client:
        yield client


async def create_table(client, topic):
    await client.admin.topics.create(topic)
    await client.admin.topics.policy(topic, cleanup="compact")


async def retain(client, *topics):
    """Without a retention, a second pipeline of the last release starts after the rows that the first has finished."""
    for topic in topics:
        await client.admin.topics.create(topic)
        await client.admin.topics.policy(topic, retention="1d")


async def change(client, topic, *ages):
    """Publishes pairs of an id and an age, or deletes the id if its age is None."""
    async with client.producer(topic) as producer:
        for id, age in ages:
            row = json.dumps({"id": id, "age": age}).encode()
            await (producer.delete(str(id)) if age is None else producer.send(row, key=str(id)))


async def current(client, topic):
    async with client.table(topic) as table:
        return {key: [*json.loads(table[key]).values()] for key in table}


def copied(file):
    with duckdb.connect(file) as database:
        return database.sql("FROM copy ORDER BY id").fetchall()


async def run(client, pipeline, **options):
    await PipelineRun(client, pipeline, wait=False, **options).run()


async def test_every_step_passes_a_compacted_topic_on_as_a_table(client, server, tmp_path):
    await create_table(client, "people")
    pipeline = Pipeline("chain")
    pipeline.sql(ADULTS.format("people"), to="adults")
    pipeline.sql("SELECT age FROM adults", to="ages")
    pipeline.sql(SUM.format("ages"), to="sums")
    pipeline.sql("FROM adults", to=DuckDB(tmp_path / "db", "copy"))
    for ages in [(1, 20), (2, 30), (3, 40), (4, 5)], [(1, 21), (2, 3), (3, None), (4, 50)]:
        await change(client, "people", *ages)
        await run(client, pipeline)
    assert await current(client, "ages") == {"1": [21], "4": [50]}
    assert await current(client, "sums") == {"sums": [2, 71]}
    assert copied(tmp_path / "db") == [(1, 21), (4, 50)]

    def read():
        with sync.connect(server) as blocking:
            sums = [read_sql(SUM.format("people"), streams=one, client=blocking) for one in ([], ["people"])]
            rows = [len(read_table("people", by_key=one, client=blocking)) for one in (None, False)]
        return [one["ages"][0].as_py() for one in sums], rows

    assert await asyncio.to_thread(read) == ([74, 169], [3, 7])


async def test_a_topic_becomes_a_table_only_until_its_first_row_is_read(client):
    def summing(topic):
        pipeline = Pipeline(topic)
        pipeline.sql(SUM.format(topic), to=f"{topic}_sums")
        return pipeline

    await client.admin.topics.create("early")
    reports = asyncio.Queue()
    waiting = PipelineRun(client, summing("early"), report=reports.put_nowait)
    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as tasks:
        tasks.create_task(waiting.run())
        assert "no rows yet" in await reports.get()
        await client.admin.topics.policy("early", cleanup="compact")
        await change(client, "early", (1, 10), (1, 20))
        while "is running" not in await reports.get():
            pass
        waiting.stop()
    await run(client, summing("early"))
    assert await current(client, "early_sums") == {"early_sums": [1, 20]}

    await change(client, "late", (1, 10))
    await run(client, summing("late"))
    await client.admin.topics.policy("late", cleanup="compact")
    await change(client, "late", (1, 20))
    await run(client, summing("late"))
    assert await current(client, "late_sums") == {"late_sums": [2, 30]}


async def test_an_empty_target_is_compacted_and_another_is_refused(client):
    await client.admin.topics.create("empty")
    await change(client, "filled", (1, 1))
    await change(client, "visits", (1, 1))
    first, second = Pipeline("empty"), Pipeline("filled")
    first.sql(SUM.format("visits"), to="empty")
    second.sql(SUM.format("visits"), to="filled")
    await run(client, first)
    with pytest.raises(InvalidArgument, match="filled --cleanup compact"):
        await run(client, second)
    assert [(await client.admin.topics.policy(one)).cleanup for one in ("empty", "filled")] == ["compact", "delete"]


async def test_a_step_that_is_added_for_the_same_table_does_not_delete_the_keys_that_have_moved(client, tmp_path):
    def copying(*topics):
        pipeline, sink = Pipeline("moves"), DuckDB(tmp_path / "db", "copy", key="id")
        for topic in topics:
            pipeline.sql(f"FROM {topic}", to=sink, name=topic)
        return pipeline, sink

    for topic in ("active", "retired"):
        await create_table(client, topic)
    await change(client, "retired", (1, 70))
    await run(client, copying("retired")[0])
    await change(client, "active", (1, 60), (2, 30))
    await run(client, copying("retired", "active")[0])
    await change(client, "active", (1, None))
    await run(client, copying("retired", "active")[0])
    assert copied(tmp_path / "db") == [(1, 70), (2, 30)]

    pipeline, sink = copying("retired")
    pipeline.each("active", to=sink, name="function")(lambda row: row)
    with pytest.raises(InvalidArgument, match="a key that has moved to retired"):
        await run(client, pipeline, drop=["active"])


async def test_one_error_names_all_tables_that_queries_can_read_only_as_streams(client):
    pipeline = Pipeline("expiring")
    for topic in ("cats", "dogs"):
        await create_table(client, topic)
        pipeline.sql(f"SELECT age, count(*) FROM {topic} GROUP BY age", to=f"{topic}_ages", ttl="1 day")
    with pytest.raises(InvalidArgument, match=r"cats is a table.*dogs is a table"):
        await run(client, pipeline)


async def test_released_pipelines_are_rebuilt_or_stop_before_any_change(client, server, tmp_path):
    def program(name):
        names = {"p": Pipeline(name), "DuckDB": DuckDB, "folder": str(tmp_path)}
        exec(PROGRAMS.get(name, MANY).replace(", unmatched='delete'", ""), names)
        return names["p"]

    def continue_many():
        with sync.connect(server) as blocking:
            run_pipeline(program("many"), no_rebuild="copied", rebuild="spent", client=blocking)

    async def stored(name):
        state = await read_state(client, name)
        return {space: dict(state.rows(space)) for space in state.spaces}

    async def actions():
        return {name: str((await preview_pipeline(client, program(name)))[0].steps[name].action) for name in PROGRAMS}

    await retain(client, "loose", "orders")
    await create_table(client, "users")
    await change(client, "users", (1, 20), (2, 30), (3, 40), (2, 3), (3, None))
    await change(client, "loose", (1, 20), (2, 30))
    async with client.producer("orders") as producer:
        await producer.send(b'{"id": 1, "price": 5}')
    environment = os.environ | released_environment(tmp_path / "released") | {"MAGNETAR_SERVER": server}
    command = [sys.executable, "-c", RELEASED_RUN, tmp_path, json.dumps(PROGRAMS | {"many": MANY})]
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True, cwd=tmp_path)
    assert copied(tmp_path / "copy") == [(1, 20), (2, 30)]
    assert await current(client, "total") == {"total": [4, 93]}

    stopping = {"keyed": "no_rebuild", "joined": "rebuild", "lookup": "rebuild"}
    assert await actions() == {
        **dict.fromkeys(("total", "copy", "changes"), "is rebuilt"),
        **dict.fromkeys(("history", "chosen", "plain"), "continues"),
        **dict.fromkeys(stopping, "cannot start"),
    }
    for name, option in stopping.items():
        before = await stored(name)
        with pytest.raises(InvalidArgument, match=f"--{option.replace('_', '-')} {name}"):
            await run(client, program(name))
        assert await stored(name) == before
        await run(client, program(name), **{option: [name]})
    with pytest.raises(InvalidArgument, match=r"`copied`.*`spent`.* with `--no-rebuild copied --rebuild spent`$"):
        await run(client, program("many"))
    await asyncio.to_thread(continue_many)
    assert await current(client, "spent") == {"20": [20, 5]}
    await change(client, "loose", (2, 3))
    for name in PROGRAMS:
        await run(client, program(name))
    assert {*(await actions()).values()} == {"continues"}
    assert await current(client, "total") == {"total": [2, 23]}
    assert await current(client, "history") == {"history": [4, 93]}
    assert await current(client, "joined") == {"20": [20, 5]}
    assert await current(client, "changes") == await current(client, "chosen") == {"1": [1, 20]}
    assert copied(tmp_path / "copy") == [(1, 20)]


DECIMALS = {
    "mean": "p.sql('SELECT 1 id, avg(price) FROM sales', to=DuckDB(folder + '/mean', 'copy', key='id'), name='mean')",
    "thirds": "p.sql('SELECT id, sum(price) / 3 AS third FROM sales GROUP BY id', to='thirds'); "
    "p.sql('SELECT max(third) FROM thirds', to='most')",
    "tax": "p.sql('SELECT id, price / 3 FROM sales', to=DuckDB(folder + '/tax', 'copy'), name='tax')",
    "doubled": "p.sql('SELECT price * 200000000, id / 2 FROM sales', to='doubled')",
}


async def test_released_divisions_of_decimals_become_exact_and_keep_their_columns(client, server, tmp_path):
    programs = {
        name: f"p.stream('sales', columns={{'price': 'DECIMAL(12,2)'}}); {one}" for name, one in DECIMALS.items()
    }

    def program(name):
        names = {"p": Pipeline(name), "DuckDB": DuckDB, "folder": str(tmp_path)}
        exec(programs[name], names)
        return names["p"]

    async def sell(id, price):
        async with client.producer("sales") as producer:
            await producer.send(json.dumps({"id": id, "price": price}).encode())

    await retain(client, "sales")
    await sell(1, 1000000)
    environment = os.environ | released_environment(tmp_path / "released") | {"MAGNETAR_SERVER": server}
    command = [sys.executable, "-c", RELEASED_RUN, tmp_path, json.dumps(programs)]
    await asyncio.to_thread(subprocess.run, command, env=environment, check=True, cwd=tmp_path)
    found = [str((await preview_pipeline(client, program(name)))[0].steps[name].action) for name in programs]
    assert found == ["is rebuilt", "is rebuilt", "cannot start", "continues"]
    await sell(2, 0.01)
    await sell(3, 0.01)
    for name in programs:
        await run(client, program(name), no_rebuild=["tax"] * (name == "tax"))
    async with client.table("most") as table:
        assert [*json.loads(table["most"], parse_float=Decimal).values()] == [Decimal("333333.333333333333")]
    assert copied(tmp_path / "mean") == [(1, 333333.34)]
    await sell(4, 2000000)
    await sell(5, 0)
    await sell(6, 0)
    await sell(7, 0)
    for name in ("mean", "tax"):
        await run(client, program(name))
    assert copied(tmp_path / "mean") == [(1, float(round(Decimal("3000000.02") / 7, 12)))]
    assert [one for _, one in copied(tmp_path / "tax")[:4]] == [
        1000000 / 3,
        0.003333333333,
        0.003333333333,
        2000000 / 3,
    ]
