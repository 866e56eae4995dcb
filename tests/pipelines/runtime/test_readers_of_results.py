"""Other pipelines and ad hoc queries read results with their types, and know whether they are a table."""

import asyncio
import json
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from magnetar.client import EARLIEST, LATEST, connect, sync
from magnetar.pipelines import Pipeline, read_sql, testing
from magnetar.pipelines._model.columns import find_columns
from magnetar.pipelines._model.topic_schema import TopicSchema
from magnetar.pipelines._model.value_types import arrow_type
from magnetar.pipelines._runtime import instance
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process

PRICES = [{"id": 1, "price": "0.1"}, {"id": 2, "price": "0.2"}]


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    async with connect(server, timeout=90) as client:
        yield client


@pytest.fixture
def ask(server):
    def rows(query):
        with sync.connect(server) as blocking:
            return [tuple(row.values()) for row in read_sql(query, client=blocking).to_pylist()]

    return lambda query: asyncio.to_thread(rows, query)


async def send(client, topic, rows):
    async with client.producer(topic) as producer:
        await producer.send_many([json.dumps(row).encode() for row in rows], [str(row["id"]) for row in rows])


async def payloads(client, topic):
    async with client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return sorted([one.payload async for one in reader])


async def run(client, pipeline):
    await PipelineRun(client, pipeline, wait=False).run()


async def run_query(client, query, to):
    pipeline = Pipeline(to)
    pipeline.sql(query, to=to)
    await run(client, pipeline)


@pytest.mark.parametrize("topic", ["priced", "order-value"])
async def test_the_decimals_of_a_query_stay_exact_and_its_payloads_plain(client, ask, topic):
    await send(client, source := f"{topic[:5]}_source", PRICES)
    await run_query(client, f"SELECT id, price::DECIMAL(9,2) AS price FROM {source}", topic)
    assert await payloads(client, topic) == [b'{"id":1,"price":0.1}', b'{"id":2,"price":0.2}']
    assert await ask(f'SELECT sum(price) FROM "{topic}"') == [(Decimal("0.3"),)]
    await run_query(client, f'SELECT sum(price) AS total FROM "{topic}"', f"{source}_total")
    assert await ask(f"FROM {source}_total") == [(Decimal("0.3"),)]
    assert not {"priced-value", "order-value"} & {one.subject for one in await client.admin.schemas.list()}


async def test_other_types_arrive_and_follow_an_edit_and_its_reversal(client, ask):
    columns = "DATE '2025-05-01' AS d, TIMESTAMP '2025-05-01 12:00' AS t, 'a'::BLOB AS b, [0.1] AS l, '{}'::UUID AS u"
    await send(client, "rows", PRICES[:1])
    await run_query(client, f"SELECT {columns.format(UUID(int=1))} FROM rows", "typed")
    assert await ask("SELECT d, t, b, l, typeof(u) FROM typed") == [
        (date(2025, 5, 1), datetime(2025, 5, 1, 12), b"a", [Decimal("0.1")], "UUID")
    ]
    for type in ("DECIMAL(9,2)", "DOUBLE", "DECIMAL(9,2)"):
        await send(client, "rows", PRICES)
        await run_query(client, f"SELECT price::{type} AS price FROM rows", "edited")
        assert await ask("SELECT DISTINCT typeof(price) FROM edited") == [(type,)]


async def test_the_decimals_of_a_function_stay_exact(client, ask):
    await send(client, "texts", [{"id": 0, "price": ""}, *PRICES])
    pipeline = Pipeline("converted")
    pipeline.each("texts", to="converted", name="convert")(lambda row: {"price": Decimal(row["price"] or 0) or 0})
    await run(client, pipeline)
    assert await ask("SELECT sum(price) FROM converted") == [(Decimal("0.3"),)]
    pipeline.sql("SELECT sum(price) AS total FROM converted", to="total")
    assert testing.run(pipeline, {"texts": PRICES})["total"] == [{"total": 0.3}]


def test_the_types_of_results_change_neither_a_known_column_nor_rows_that_do_not_fit():
    results = TopicSchema(results={"price": arrow_type("DECIMAL(9,2)")})
    assert find_columns([b'{"price":null}', b'{"price":1}'], registered=results).types == {"price": "DECIMAL(9,2)"}
    assert find_columns([b'{"price":0.1}', b'{"price":0.125}'], registered=results).types == {"price": "DECIMAL(23,3)"}
    assert find_columns([b'{"price":0.1}', b'{"price":1e-30}'], registered=results).types == {"price": "DOUBLE"}
    assert find_columns([b'{"price":1}']).with_schema(results).types == {"price": "BIGINT"}


@pytest.mark.parametrize(
    ("name", "cleanup", "function", "key", "count"),
    [
        ("same", "compact", lambda row: row, None, 2),
        ("named", "compact", lambda row: row, "id", 2),
        ("events", "delete", lambda row: row, None, 4),
        ("rekeyed", "compact", lambda row: row, "price", 4),
        ("stateful", "compact", lambda row, state: row, None, 4),
        ("several", "compact", lambda row: [row] * (2 if row == PRICES[0] else 1), None, 5),
    ],
)
async def test_a_function_passes_on_whether_its_results_are_a_table(client, ask, name, cleanup, function, key, count):
    await client.admin.topics.create(source := f"{name}_source")
    await client.admin.topics.policy(source, cleanup=cleanup)
    for rows in (PRICES, [{**row, "price": "9"} for row in PRICES]):
        await send(client, source, rows)
        pipeline = Pipeline(name)
        pipeline.each(source, to=name, key=key, name="copy")(function)
        pipeline.sql(f"SELECT id FROM {name}", to=f"{name}_ids")
        await run(client, pipeline)
    for topic in (name, f"{name}_ids"):
        assert await ask(f"SELECT count(*) FROM {topic}") == [(count,)]
    await run_query(client, f"SELECT count(*) AS n FROM {name}", f"{name}_count")
    assert await ask(f"FROM {name}_count") == [(count,)]
