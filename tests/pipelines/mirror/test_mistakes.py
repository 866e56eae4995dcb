"""After a mistake with a mirrored topic, following what Magnetar prints makes the copy equal to PostgreSQL's table."""

import random
from contextlib import AsyncExitStack

import pytest

from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._tools.admin import describe_pipeline, subscriptions_of
from testing.mirrored_shop import eventually
from testing.pipeline_operator import Operator, undoable_server, until


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with undoable_server(tmp_path_factory.mktemp("data")) as found:
        yield found


@pytest.fixture(scope="module")
def server(started):
    return started[1]


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    for name in ("instance.IDLE_S", "instance.ACK_S", "runner.RETRY_S", "runner.STANDBY_S", "sources.COUNT_S"):
        monkeypatch.setattr(f"magnetar.pipelines._runtime.{name}", 0.1)


@pytest.mark.parametrize(
    ("mistake", "is_running"),
    [("input", True), ("ttl", False), *(
        pytest.param(*one, marks=pytest.mark.long)
        for one in [("input", False), ("seek", False), ("seek", True), ("subscription", False), ("pipeline", False)]
    )],
)  # fmt: skip
async def test_the_printed_commands_make_the_copy_equal(started, shop, tmp_path, mistake, is_running):
    rng, topic, file = random.Random(f"{mistake}{is_running}"), shop.topic, tmp_path / "w.duckdb"

    def program():
        pipeline = Pipeline(shop.name)
        pipeline.sql(f"SELECT id, n FROM {topic}", to=DuckDB(str(file), "copy", key="id"))
        return pipeline

    def change():
        ids = [id for (id,) in shop.sql("SELECT id FROM t ORDER BY id")]
        updated, deleted = (", ".join(map(str, rng.sample(ids, count))) for count in (10, 3))
        shop.sql(f"UPDATE t SET n = n + 1 WHERE id IN ({updated})", f"DELETE FROM t WHERE id IN ({deleted})")

    async def mirrored():
        await (eventually(is_mirrored) if is_running else shop.run())

    async def is_mirrored():
        return topic.rpartition("/")[2] in str(await shop.client.admin.topics.list()) and await shop.is_equal()

    async def has_no_backlog():
        return not (await shop.client.admin.subscriptions.describe(topic, subscription)).backlog_messages

    shop.sql("CREATE TABLE t (id int PRIMARY KEY, n int)", "INSERT INTO t SELECT id, 0 FROM generate_series(1, 40) id")
    operator = Operator(started[0], shop.client, program, file)
    async with AsyncExitStack() as stack:
        await shop.run()
        stack.push_async_callback(operator.stop)
        await (operator.start() if is_running else operator.catch_up())
        if is_running:
            await stack.enter_async_context(shop.running())
        [(_, subscription)] = await subscriptions_of(shop.client, shop.name)
        change()
        await mirrored()
        command = {
            "input": f"topics delete {topic} --yes",
            "subscription": f"subscriptions delete {topic} {subscription}",
            "pipeline": f"pipelines delete {shop.name}",
            "seek": f"subscriptions seek {topic} {subscription} --to latest",
            "ttl": f"topics policy {topic} --ttl 1s --yes",
        }[mistake]
        printed = await operator.call(*command.split())
        if mistake == "ttl":
            await until(has_no_backlog)
        else:
            change()
            await mirrored()
        if mistake != "pipeline":
            await operator.catch_up()
        if mistake != "ttl":
            operator.unread.clear()
            await operator.follow(printed)
        await operator.repair()
        change()
        await mirrored()
        await operator.repair()
    await operator.catch_up()
    assert sorted(operator.query("SELECT id, n FROM copy")) == sorted(shop.sql("SELECT id, n FROM t")), operator.log
    assert (await describe_pipeline(shop.client, shop.name)).missing_rows == 0
