"""After an edit, keyed results equal DuckDB's for the new program on the whole input, or the pipeline stops first."""

import asyncio
import json
import os
import random
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from itertools import count

import duckdb
import pytest

from magnetar.client import EARLIEST, LATEST, InvalidArgument, OperationRefused, TopicNotFound, connect
from magnetar.client.testing import StandaloneServer
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime import instance, runner
from magnetar.pipelines._runtime.edits import edit
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._state import store
from magnetar.pipelines._state.changelog import PipelineLog, read_state
from magnetar.pipelines._tools.admin import reset_pipeline
from magnetar.pipelines._tools.preview import preview_pipeline
from magnetar.pipelines.sinks import SinkRejected
from testing.forked_standalone import standalone
from testing.released_version import released_environment, released_server
from testing.running_queries import comparable, final_rows, payload_of

pytestmark = pytest.mark.slow

PATIENCE_S = 120.0
TOTALS = "SELECT shop, sum(price) AS spent FROM orders GROUP BY shop"
LARGE = "SELECT shop, sum(price) AS spent FROM orders WHERE price > 5 GROUP BY shop"
VERSIONS = {
    "totals": [
        TOTALS,
        LARGE,
        "SELECT price % 3 AS shop, count(*) AS spent, min(id) AS low FROM orders GROUP BY ALL",
        "SELECT land AS shop, sum(age) AS spent FROM users GROUP BY ALL HAVING count(*) > 1",
    ],
    "top": [
        "SELECT shop, spent FROM {totals} WHERE spent > 9",
        "SELECT spent % 2 AS odd, count(*) FROM {totals} GROUP BY 1",
    ],
    "copy": [
        "SELECT id, price FROM orders",
        "SELECT id, price * 2 AS price FROM orders WHERE shop <> 'a'",
        "SELECT id + 100 AS id, price FROM orders WHERE price < 6",
        "SELECT id, age AS price FROM users WHERE age > 2",
        "SELECT price AS id, count(*) AS price FROM orders GROUP BY ALL",
    ],
    "people": [
        "SELECT id, land FROM users",
        "SELECT id, age FROM users WHERE land = 'a'",
        "SELECT DISTINCT land FROM users",
    ],
}
"""The queries between which each step is edited. The step `copy` writes to a database."""

_numbers = count()


class Killed(Exception):
    """Takes the place of SIGKILL within this process."""


class Shop:
    """A stream of orders and a table of users, with a copy of both in DuckDB as the reference."""

    def __init__(self, client, folder):
        self.client, self.name, self.file, self.reports = client, f"shop{next(_numbers)}", folder / "db", []
        self.orders, self._ids = f"{self.name}_orders", count()
        self._reference = duckdb.connect(config={"threads": 1})
        self._reference.execute("CREATE TABLE orders (id BIGINT, shop TEXT, price BIGINT)")
        self._reference.execute("CREATE TABLE users (id BIGINT PRIMARY KEY, land TEXT, age BIGINT)")

    def new_orders(self, *orders):
        rows = [{"id": next(self._ids), "shop": shop, "price": price} for shop, price in orders]
        self._reference.executemany("INSERT INTO orders VALUES ($id, $shop, $price)", rows)
        return rows

    async def order(self, *orders, **fields):
        rows = self.new_orders(*orders)
        async with self.client.producer(self.orders) as producer:
            await producer.send_many([payload_of(row | fields) for row in rows], [str(row["id"]) for row in rows])

    async def change(self, users):
        """Replaces each user by a land and an age, or deletes the user."""
        rows = [one and {"id": id, "land": one[0], "age": one[1]} for id, one in users.items()]
        for id, row in zip(users, rows, strict=True):
            self._reference.execute(f"DELETE FROM users WHERE id = {id}")
            if row:
                self._reference.execute("INSERT INTO users VALUES ($id, $land, $age)", row)
        async with self.client.producer(f"{self.name}_users") as producer:
            await producer.send_many(list(map(payload_of, rows)), [json.dumps({"id": id}) for id in users])

    async def expire(self):
        """Ends the log segment of the orders, and waits until the processed ones are deleted."""
        stored = len(await self.read("orders"))
        await self.client.admin.topics.policy(self.orders, retention=0)
        await self.client.admin.topics.split(self.orders)
        async with asyncio.timeout(PATIENCE_S):
            while len(await self.read("orders")) == stored:  # noqa: ASYNC110
                await asyncio.sleep(0.5)

    def pipeline(self, queries, *, key="id", prepare=None, **options):
        pipeline = Pipeline(self.name)
        pipeline.stream(self.orders, name="orders")
        (prepare or (lambda one: one.table(f"{self.name}_users", name="users")))(pipeline)
        for name, query in queries.items():
            to = DuckDB(self.file, "copy", key=key) if name == "copy" else f"{self.name}_{name}"
            pipeline.sql(query.format_map({one: f"{self.name}_{one}" for one in queries}), to=to, name=name, **options)
        return pipeline

    async def run(self, queries, killed_after=None, **options):
        """Runs a program to the end of its input, or until it has stored a number of commits."""
        pipeline = queries if isinstance(queries, Pipeline) else self.pipeline(queries)
        commits, commit, self.reports = count(1), PipelineLog.commit, []

        async def killing(log):
            await commit(log)
            if next(commits) == killed_after:
                raise Killed

        with pytest.MonkeyPatch.context() as patch, suppress(Killed):
            patch.setattr(PipelineLog, "commit", killing)
            await PipelineRun(self.client, pipeline, wait=False, report=self.reports.append, **options).run()
            return True
        return False

    async def read(self, name):
        with suppress(TopicNotFound):
            async with self.client.reader(f"{self.name}_{name}", start=EARLIEST, stop=LATEST) as reader:
                return [(message.key, message.payload) async for message in reader]
        return []

    async def rows(self, name):
        if name != "copy":
            return final_rows(await self.read(name))
        with duckdb.connect(self.file) as database, suppress(duckdb.CatalogException):
            return Counter(database.sql("SELECT id, price FROM copy").fetchall())
        return Counter()

    async def check(self, queries):
        for name, query in queries.items():
            rows = self._reference.sql(query.format_map({one: f"({text})" for one, text in queries.items()})).fetchall()
            assert await self.rows(name) == Counter(map(comparable, rows)), (name, query)

    async def snapshot(self):
        state = await read_state(self.client, self.name)
        return {space: dict(state.rows(space)) for space in state.spaces}, [await self.rows(one) for one in VERSIONS]

    async def actions(self, queries, **options):
        plan, _ = await preview_pipeline(self.client, self.pipeline(queries), **options)
        return {name: str(one.action) for name, one in plan.steps.items()}

    def said(self, words):
        return sum(words in line for line in self.reports)


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def shop(server, monkeypatch, tmp_path):
    monkeypatch.setattr(instance, "IDLE_S", 0.05)
    monkeypatch.setattr(runner, "STANDBY_S", 0.02)
    async with connect(server, timeout=PATIENCE_S) as client:
        shop = Shop(client, tmp_path)
        await shop.order(("a", 3), ("b", 7), ("c", 8), ("c", 2))
        await shop.change({1: ("a", 3), 2: ("a", 1), 3: ("b", 9)})
        yield shop


def edited(dice, program):
    queries = dict(program)
    for name in dice.sample(list(VERSIONS), dice.choice([1, 1, 2])):
        queries[name] = dice.choice([*VERSIONS[name], *VERSIONS[name], None])
    return {name: queries[name] for name in VERSIONS if queries.get(name) and (name != "top" or queries.get("totals"))}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(2 * int(os.environ.get("EXAMPLES_FACTOR", "1"))))
async def test_generated_edits_with_new_rows_resets_retention_and_kills(shop, seed, monkeypatch):
    monkeypatch.setattr(edit, "COMMIT_BYTES", 1000)  # A rebuild needs many commits.
    monkeypatch.setattr(store, "MEMORY_BYTES_MAX", 2000 if seed % 2 else 1 << 20)  # The state moves to a file.
    dice, program = random.Random(seed), {name: queries[0] for name, queries in VERSIONS.items() if name != "people"}
    await shop.run(program)
    is_complete = has_input = True
    for turn in range(10):
        if turn == 7:
            await shop.run(program, drop=VERSIONS.keys() - program.keys())
            if has_input := "orders" not in "".join(program.values()):
                continue
            await shop.expire()
        await shop.order(*((dice.choice("abcd"), dice.randrange(10)) for _ in range(3)))
        await shop.change(
            {
                dice.randrange(6): dice.choice([None, *zip("aabc", dice.sample(range(9), 4), strict=True)])
                for _ in range(3)
            }
        )
        if turn < 7 and dice.random() < 0.2:
            await reset_pipeline(shop.client, shop.name, EARLIEST)
        queries, before = edited(dice, program) or program, await shop.snapshot()
        try:
            is_complete = await shop.run(
                queries, dice.choice([None, dice.randrange(1, 10)]), drop=VERSIONS.keys() - queries.keys()
            )
        except InvalidArgument as error:
            assert not has_input and "were deleted" in str(error), error  # noqa: PT017, PT018
            assert await shop.snapshot() == before
            continue
        program = queries
        if is_complete:
            await shop.check(program)
    await shop.run(program, drop=VERSIONS.keys() - program.keys())
    await shop.check(program)


async def test_only_edited_steps_are_rebuilt_and_no_partial_total_is_published(shop, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.edits.stored_input.GROUP_ROWS_MAX", 1)
    first = {"totals": TOTALS, "top": VERSIONS["top"][0], "people": VERSIONS["people"][0], "plain": "FROM orders"}
    assert set((await shop.actions(first)).values()) == {"starts"}
    await shop.run(first)
    assert shop.said(f"magnetar topics policy public/default/{shop.orders} --retention") == 1
    second = {
        "totals": TOTALS.replace("GROUP", "WHERE shop > 'a' GROUP"),
        "top": first["top"],
        "plain": "SELECT id FROM orders",
        "more": "FROM orders",
    }
    expected = ["is rebuilt", "continues", "continues", "is rebuilt", "is removed"]
    assert await shop.actions(second) == dict(zip([*second, "people"], expected, strict=True))
    published = len(await shop.read("totals"))
    await shop.run(second, drop=["people"])
    found = sorted((await shop.read("totals"))[published:])
    assert found == [("a", b""), ("b", b'{"shop":"b","spent":7}'), ("c", b'{"shop":"c","spent":10}')]
    assert [len(await shop.read(name)) for name in ("top", "plain", "more")] == [1, 4, 4]
    assert shop.said("plain continues: its query has changed, which applies only to new rows") == 1
    assert set((await shop.actions(second)).values()) == {"continues"}


async def test_state_whose_input_is_gone_is_discarded_only_on_request(shop):
    first = {"totals": TOTALS, "copy": VERSIONS["copy"][0]}
    await shop.run(first)
    await shop.expire()
    await shop.order(("b", 6))
    for queries, option in (
        (first | {"totals": LARGE}, "--drop totals"),
        (first | {"copy": VERSIONS["copy"][1]}, "--no-rebuild copy"),
    ):
        assert "cannot start" in (await shop.actions(queries)).values()
        with pytest.raises(InvalidArgument, match=f"were deleted.*{option}"):
            await shop.run(queries)
    with pytest.raises(OperationRefused, match=r"were deleted.*totals.*--accept-loss"):
        await reset_pipeline(shop.client, shop.name, EARLIEST)
    await shop.run(queries, no_rebuild=["copy"])
    await shop.check({"totals": TOTALS, "copy": "SELECT id, price * (1 + id // 4) FROM orders"})
    await reset_pipeline(shop.client, shop.name, EARLIEST, accept_loss=True)
    await shop.run(queries)
    assert await shop.rows("totals") == {("b", 6): 1}


async def test_a_rebuild_that_fails_changes_nothing(shop):
    await shop.run(first := {"totals": TOTALS, "copy": VERSIONS["copy"][0]})
    before, failing = (
        await shop.snapshot(),
        first | {"totals": TOTALS.replace("(price)", "(if(id = 3, shop, '1')::INT)")},
    )
    with pytest.raises(StepFailed, match=r"has changed nothing.*Could not convert"):
        await shop.run(failing)
    with pytest.raises(InvalidArgument, match="has no column cost"):
        await shop.run(first | {"totals": TOTALS.replace("price", "cost")})
    with pytest.raises(InvalidArgument, match=r"the key of duckdb.* has changed from \(id\)"):
        await shop.run(shop.pipeline(first, key="price"))
    assert await shop.snapshot() == before
    await shop.run(shop.pipeline(failing, errors="dead-letter"))
    assert (await shop.rows("totals"), shop.said("skipped 1 stored rows")) == (
        {("a", 1): 1, ("b", 1): 1, ("c", 1): 1},
        1,
    )


@pytest.mark.parametrize("query", ["SELECT id, price FROM orders", "SELECT id, age AS price FROM users"])
async def test_an_edit_replaces_the_pending_rows_that_a_table_has_rejected(shop, query):
    with duckdb.connect(shop.file) as database:
        database.execute("CREATE TABLE copy (id BIGINT PRIMARY KEY, price BIGINT CHECK (price < 10))")
    await shop.run({"copy": query})
    await shop.order(("a", 10), ("a", 4))
    await shop.change({0: ("a", 10), 2: None, 3: ("b", 4)})
    with pytest.raises(SinkRejected, match="CHECK"):
        await shop.run({"copy": query})
    await shop.run(fixed := {"copy": f"FROM ({query}) WHERE price < 10"})
    await shop.check(fixed)


async def test_an_edit_can_add_a_join_and_a_field_that_only_unread_rows_have(shop):
    await shop.run({"totals": TOTALS})
    await shop.order(("a", 3), tip=5)
    await shop.run({"totals": "SELECT land, count(*), sum(tip) FROM orders JOIN users ON users.id = price GROUP BY 1"})
    assert await shop.rows("totals") == {("a", 1, None): 1, ("b", 2, 5): 1}


async def test_a_rebuild_leaves_out_the_rows_before_the_first_start(shop):
    await shop.run({"totals": TOTALS}, start=LATEST)
    await shop.order(("c", 6), ("d", 1))
    await shop.run({"totals": TOTALS})
    await shop.client.admin.topics.policy(shop.orders, retention=3600)
    await shop.client.admin.topics.split(shop.orders)
    await shop.order(("c", 10))
    await shop.run({"totals": TOTALS})
    await shop.run({"totals": LARGE})
    assert await shop.rows("totals") == {("c", 16): 1}


async def test_a_stream_becomes_a_table(shop):
    queries = {
        "totals": "SELECT land, sum(age) FROM users GROUP BY land",
        "copy": "SELECT id, age AS price FROM users WHERE age < 5",
    }
    await shop.change({1: ("a", 6), 3: None})
    await shop.run(shop.pipeline(queries, prepare=lambda one: one.stream(f"{shop.name}_users", name="users")))
    assert await shop.rows("totals") == {("a", 10): 1, ("b", 9): 1}
    await shop.change({4: ("c", 1)})
    await shop.run(queries)
    await shop.check(queries)


async def test_an_edited_python_function_rebuilds_the_queries_that_call_it(shop):
    def cheap(price: int) -> bool:
        return price < 8

    def cheaper(price: int) -> bool:
        return price < 3

    queries = {
        "totals": TOTALS.replace("GROUP", "WHERE f(price) GROUP"),
        "copy": "SELECT id, price FROM orders WHERE f(price)",
    }
    for function, limit in ((cheap, 8), (cheaper, 3)):
        await shop.run(shop.pipeline(queries, prepare=lambda one, f=function: one.function(f, name="f")))
        await shop.check({name: query.replace("f(price)", f"price < {limit}") for name, query in queries.items()})


async def test_an_edit_before_a_step_that_reads_appended_results_needs_a_reset(shop):
    queries = {"clean": "FROM orders", "totals": TOTALS.replace("orders", "{clean}")}
    await shop.run(queries)
    queries["clean"] = "FROM orders WHERE price > 5"
    with pytest.raises(InvalidArgument, match=r"reads results of clean as a stream.*pipelines reset"):
        await shop.run(queries)
    await reset_pipeline(shop.client, shop.name, EARLIEST)
    await shop.run(queries)
    await shop.check({"totals": LARGE})


async def test_a_key_in_another_form_replaces_its_row_after_a_reset(shop):
    await shop.run({"copy": "SELECT price AS id, count(*) AS price FROM orders GROUP BY ALL"})
    await reset_pipeline(shop.client, shop.name, EARLIEST)
    await shop.run(
        {"copy": "SELECT price::DECIMAL(9, 1) AS id, count(*) AS price FROM orders WHERE price > 2 GROUP BY 1"}
    )
    assert await shop.rows("copy") == {(3, 1): 1, (7, 1): 1, (8, 1): 1}


@pytest.mark.system
async def test_the_state_of_a_released_version_continues_and_can_be_edited(tmp_path):
    shop, first = Shop(None, tmp_path), {"totals": TOTALS, "copy": VERSIONS["copy"][0]}
    rows = shop.new_orders(("a", 3), ("b", 7), ("c", 8), ("c", 2), ("d", 4), ("d", 9))
    program = f"""if True:
        import json
        from magnetar.client.sync import connect
        from magnetar.pipelines import DuckDB, Pipeline
        if __name__ == "__main__":
            with connect() as client, client.producer({shop.orders!r}) as producer:
                client.admin.topics.policy({shop.orders!r}, retention=3600)
                for row in {rows!r}:
                    producer.send(json.dumps(row).encode(), key=str(row["id"]))
                    if row["id"] == 3:
                        client.admin.topics.split({shop.orders!r})
        pipeline = Pipeline({shop.name!r})
        pipeline.stream({shop.orders!r}, name="orders")
        pipeline.sql({TOTALS!r}, to="{shop.name}_totals", name="totals")
        pipeline.sql({first["copy"]!r}, to=DuckDB({str(shop.file)!r}, "copy", key="id"), name="copy")"""
    (file := tmp_path / "steps.py").write_text(program)
    old = released_environment(tmp_path / "released", "93672703")
    with released_server(old, tmp_path / "data") as server:
        for arguments in [file], ["-m", "magnetar", "run", file, "--no-wait"]:
            environment = os.environ | old | {"MAGNETAR_SERVER": server}
            await asyncio.to_thread(subprocess.run, [sys.executable, *arguments], env=environment, check=True)
    with StandaloneServer(data_dir=tmp_path / "data") as server:
        async with connect(server.address, timeout=PATIENCE_S) as shop.client:
            await shop.change({1: ("a", 3), 2: ("a", 1), 3: ("b", 9)})
            assert "steps" not in (await shop.snapshot())[0]
            assert await shop.actions(first | {"totals": LARGE}) == {"totals": "is rebuilt", "copy": "continues"}
            assert (await shop.actions(first | {"copy": VERSIONS["copy"][-1]}))["copy"] == "cannot start"
            await shop.order(("a", 1))
            await shop.run(first)
            assert shop.reports == [f"{shop.name} is running and reads public/default/{shop.orders}"]
            await shop.check(first)
            await shop.run(second := {"totals": LARGE, "copy": VERSIONS["copy"][1]})
            await shop.check(second)


async def test_the_rows_of_a_former_copy_are_deleted_although_a_reset_came_between(shop):
    copy, counts = {"copy": "SELECT id + 100 AS id, price FROM orders"}, {"copy": VERSIONS["copy"][-1]}
    for programs in ([counts], [{"people": VERSIONS["people"][0]}, {"copy": VERSIONS["copy"][0]}]):
        await shop.run(copy)
        await reset_pipeline(shop.client, shop.name, EARLIEST)
        for program in programs:
            await shop.run(program, drop={"people"} - program.keys())
        await shop.check(program)


async def test_another_indentation_is_an_edit_of_a_function(shop):
    def f(age: int) -> int:
        if age > 5:
            age *= 2
        age += 1
        return age

    first = f

    def f(age: int) -> int:
        if age > 5:
            age *= 2
            age += 1
        return age

    for function in (first, f):
        queries = {"copy": "SELECT id, f(price) AS price FROM orders"}
        await shop.run(shop.pipeline(queries, prepare=lambda one, f=function: one.function(f)))
    await shop.check({"copy": "SELECT id, if(price > 5, 2 * price + 1, price) FROM orders"})


async def test_try_cast_brings_back_the_rows_of_a_table_that_were_dead_letters(shop):
    for cast in ("CAST", "TRY_CAST"):
        queries = {"people": f"SELECT id, {cast}(if(id = 2, land, '1') AS INT) AS n FROM users"}
        await shop.run(shop.pipeline(queries, errors="dead-letter"))
    await shop.check(queries)
    assert await shop.actions(queries) == {"people": "continues"}


@pytest.mark.parametrize("remedy", ["DROP TABLE copy", "TRUNCATE copy"])
async def test_a_reset_with_another_key_needs_a_table_without_the_former_rows(shop, remedy):
    first = {"copy": "SELECT shop AS id, price, count(*) AS n FROM orders GROUP BY ALL"}
    await shop.run(shop.pipeline(first, key=None))
    await reset_pipeline(shop.client, shop.name, EARLIEST)
    queries = {"copy": "SELECT shop AS id, sum(price) AS price FROM orders GROUP BY ALL"}
    for _ in range(2):
        with pytest.raises(InvalidArgument, match=r"has changed from \(id, price\).*--no-rebuild copy"):
            await shop.run(shop.pipeline(queries, key=None))
    with duckdb.connect(shop.file) as database:
        database.execute(remedy)
    await shop.run(shop.pipeline(queries, key=None), no_rebuild=[] if "DROP" in remedy else ["copy"])
    await shop.check(queries)


@pytest.mark.parametrize("resets", [False, True])
async def test_a_dropped_table_gets_the_columns_of_the_edited_query(shop, resets):
    await shop.run({"copy": "SELECT id, age AS price, land FROM users"})
    with duckdb.connect(shop.file) as database:
        database.execute("DROP TABLE copy")
    if resets:
        await reset_pipeline(shop.client, shop.name, EARLIEST)
    await shop.run(queries := {"copy": "SELECT land AS id, max(land) AS price FROM users GROUP BY ALL"})
    await shop.check(queries)
    with duckdb.connect(shop.file) as database:
        assert database.table("copy").columns == ["id", "price"]
