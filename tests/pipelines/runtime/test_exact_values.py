"""Values that are easy to change by accident, schemas that change while a pipeline runs, and deletions."""

import asyncio
import json
from datetime import date
from decimal import Decimal

import duckdb
import pytest
from pydantic import BaseModel

from magnetar.client import EARLIEST, InvalidArgument, Schema, connect
from magnetar.pipelines import Deletion, DuckDB, Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._runtime import instance
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run
from testing.forked_standalone import standalone

ROWS, USERS = "public/default/rows", "public/default/users"


def queried(query, rows, sample=1, **stream):
    """Returns the results and the reasons of the dead letters. The first `sample` rows decide the columns."""
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.stream("rows", **stream)
    pipeline.sql(query, to="out", errors="dead-letter")
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    queries.learn(ROWS, messages(*rows[:sample]))
    outcome = queries.handle(ROWS, messages(*rows))
    return parsed(outcome), [reason for _, reason in outcome.dead]


def messages(*rows):
    return [InputRow(json.dumps(row).encode(), publish_time_us=1) for row in rows]


def parsed(outcome):
    return [json.loads(result.payload) for _, some in outcome.results for result in some]


@pytest.mark.parametrize("sample", [1, 3])
def test_nested_values_of_several_kinds_pass_unchanged(sample):
    rows = [{"item": {"size": size, "extras": {}}} for size in (42, "XL", [2**64])]
    assert queried("FROM rows", rows, sample) == (rows, [])


def test_fields_that_were_empty_or_whole_numbers_at_first_match_later_rows():
    first = {"id": 1, "tags": [], "buyer": {"country": None}, "item": {"price": 10}}
    changes = [{"id": 2, "tags": ["gift"]}, {"id": 3, "buyer": {"country": "DE"}}, {"id": 4, "item": {"price": 10.5}}]
    query = "SELECT id FROM rows WHERE list_contains(tags, 'gift') OR buyer.country = 'DE' OR item.price > 10"
    assert queried(query, [first, *(first | one for one in changes)]) == ([{"id": 2}, {"id": 3}, {"id": 4}], [])


def test_a_field_that_held_a_large_integer_does_not_become_double():
    found, dead = queried("SELECT a.n FROM rows", [{"a": {"n": 2**53 + 1}}, {"a": {"n": 0.5}}])
    assert (found, dead) == ([{"n": 2**53 + 1}], ["a.n has type BIGINT, and this value does not fit: 0.5"])


def test_a_declared_name_matches_a_field_in_another_case():
    assert queried("SELECT userId AS id FROM rows", [{"userId": 5}], columns={"userid": "BIGINT"}) == ([{"id": 5}], [])


def test_the_unix_times_of_a_column_have_one_unit():
    rows = [{"born": time} for time in (631152000000, 63072000000, 946684800)]
    found, [reason] = queried("SELECT year(born) AS y FROM rows", rows, columns={"born": "TIMESTAMP"})
    assert found == [{"y": 1990}, {"y": 1972}]
    assert "TIMESTAMP_MS" in reason
    assert queried("SELECT year(born) AS y FROM rows", rows[2:], columns={"born": "TIMESTAMP_MS"})[0] == [{"y": 1970}]


def test_a_timestamp_with_a_zone_converts_to_local_time():
    query, rows = "SELECT hour(t AT TIME ZONE 'America/New_York') AS h FROM rows", [{"t": "2025-01-06T12:00:00Z"}]
    assert queried(query, rows, time="t", columns={"t": "TIMESTAMPTZ"}) == ([{"h": 7}], [])


@pytest.mark.slow
def test_a_new_field_that_would_make_a_join_ambiguous_is_hidden_and_reported():
    pipeline, state, lines = Pipeline("p"), PipelineState(), []
    pipeline.table("users", key="id")
    pipeline.sql("SELECT zip, city FROM rows JOIN users USING (id)", to="out")
    queries = Queries(pipeline, state, ResultColumns(state, {}, lines.append))
    users = messages({"id": 1, "zip": "10115", "city": "Berlin"})
    queries.learn(USERS, users)
    queries.handle(USERS, users)
    queries.learn(ROWS, messages({"id": 1}))
    assert parsed(queries.handle(ROWS, messages({"id": 1, "city": "Ulm"}))) == [{"zip": "10115", "city": "Berlin"}]
    [line] = lines
    assert "fields=`'city'`" in line


def test_a_fraction_in_a_row_that_was_filtered_out_does_not_prevent_a_restart():
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.sql("SELECT price FROM rows WHERE price > 10", to=DuckDB("x.duckdb", "x"), name="paid")
    queries = Queries(pipeline, state, ResultColumns(state, pipeline.sinks))
    queries.learn(ROWS, messages({"price": 10}))
    queries.handle(ROWS, messages({"price": 0.5}))
    restarted = Queries(pipeline, state, ResultColumns(state, pipeline.sinks))
    assert parsed(restarted.handle(ROWS, messages({"price": 11}))) == [{"price": 11}]


def test_a_dict_in_the_state_keeps_its_integer_keys():
    pipeline = Pipeline("p")

    @pipeline.each("rows", to="out")
    def count(row, state):
        seen = state.setdefault("ann", {})
        seen[7] = seen.get(7, 0) + 1
        return {"n": seen[7]}

    assert run(pipeline, {"rows": [{}] * 3}) == {"out": [{"n": 1}, {"n": 2}, {"n": 3}]}


def test_a_function_that_is_not_typed_gets_text_but_still_computes_with_decimals():
    pipeline = Pipeline("p")
    pipeline.each("rows", to="out", name="f")(
        lambda row: {"year": row["day"][:4], "price": row["price"], "total": row["price"] * 3}
    )
    found = run(pipeline, {"rows": [{"day": date(2025, 1, 1), "price": Decimal("2.50")}]})
    assert found == {"out": [{"year": "2025", "price": "2.50", "total": 7.5}]}


def test_the_key_of_a_step_that_writes_to_a_table_is_rejected():
    with pytest.raises(InvalidArgument, match="pass key= to the table"):
        Pipeline("p").sql("FROM rows", to=DuckDB("x.duckdb", "x"), key="id")


def test_a_deletion_is_passed_on_only_if_results_have_the_keys_of_their_messages():
    pipeline = Pipeline("p")
    pipeline.sql("FROM rows", to="by-id", key="id")
    pipeline.sql("FROM rows", to="by-customer", key="customer")
    pipeline.each("rows", to="copies", name="copy", typed=True)(lambda row: row)
    pipeline.each("rows", to="closed", name="close")(lambda row: Deletion(row["customer"]))
    row = {"id": 7, "customer": 8}
    assert run(pipeline, {"rows": {"7": row, "8": Deletion(8)}}) == {
        "by-id": [row, Deletion("8")],
        "by-customer": [row],
        "copies": [row, Deletion("8")],
        "closed": [Deletion("8"), Deletion("8")],
    }


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
async def client(server, monkeypatch):
    monkeypatch.setattr(instance, "IDLE_S", 0.1)
    async with connect(server, timeout=60) as client:
        yield client


def avro(*fields):
    return Schema.avro(json.dumps({"type": "record", "name": "Row", "fields": fields}))


@pytest.mark.process
async def test_new_fields_defaults_and_aliases_apply_while_a_pipeline_runs(client):
    older = avro({"name": "id", "type": "long"})
    newer = avro(
        {"name": "no", "type": "long", "aliases": ["id"]}, {"name": "unit", "type": "string", "default": "EUR"}
    )
    pipeline = Pipeline("live")
    pipeline.sql("FROM live", to="live-out")
    async with client.producer("live", schema=older) as old, client.producer("live-out"):
        await old.send({"id": 1})
        running = PipelineRun(client, pipeline)
        task = asyncio.create_task(running.run())
        async with client.reader("live-out", start=EARLIEST) as reader, asyncio.timeout(60):
            results = aiter(reader)
            assert json.loads((await anext(results)).payload) == {"id": 1}
            async with client.producer("live", schema=newer) as new:
                await new.send({"no": 2, "unit": "USD"})
            await old.send({"id": 3})
            found = [json.loads((await anext(results)).payload) for _ in range(2)]
        running.stop()
        await task
    assert found == [{"id": 2, "no": 2, "unit": "USD"}, {"id": 3, "no": 3, "unit": "EUR"}]


@pytest.mark.process
async def test_decimals_new_nested_fields_and_deletions_reach_a_table(client, tmp_path):
    class Payment(BaseModel):
        id: int
        amount: Decimal

    file, pipeline = tmp_path / "x.duckdb", Pipeline("paid")
    pipeline.sql("FROM paid WHERE amount > 10", to=DuckDB(file, "paid", key="id"), name="paid")
    pipeline.sql("FROM buyers", to=DuckDB(file, "buyers"), name="buyers")
    async with client.producer("paid", schema=Payment) as typed, client.producer("paid") as plain:
        for id, amount in enumerate(["9.50", "100.40", "25.00"]):
            await typed.send(Payment(id=id, amount=amount), key=str(id))
        await plain.send(b"", key="2")
    async with client.producer("buyers") as producer:
        for buyer in ({"age": 1}, {"age": 1.5, "city": "Ulm"}):
            await producer.send(json.dumps({"buyer": buyer}).encode())
            await PipelineRun(client, pipeline, wait=False).run()
    with duckdb.connect(str(file)) as database:
        assert database.sql("FROM paid").fetchall() == [(1, Decimal("100.40"))]
        assert database.sql("SELECT buyer.age::DOUBLE, buyer->>'city' FROM buyers").fetchall() == [
            (1, None),
            (1.5, "Ulm"),
        ]
