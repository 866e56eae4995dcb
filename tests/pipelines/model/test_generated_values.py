"""Generated values pass through each format, a query and a function, and arrive unchanged in a topic and a table."""

import asyncio
import json
import tempfile
from decimal import Decimal
from itertools import count
from pathlib import Path

import duckdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from magnetar.client import connect
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.state_values import decode_value, encode_value
from magnetar.pipelines._runtime.samples import sample_of
from magnetar.pipelines._state.result_columns import to_table
from magnetar.pipelines._tools.dry_run import DryRun
from testing.forked_standalone import standalone
from testing.schema_values import examples
from testing.typed_rows import FORMATS, SCALARS, TIMEOUT_S, comparable, restored, tables

NUMBERS = count()


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


async def published(server, table, topic):
    async with connect(server, timeout=60) as client:
        await table.publish(client, topic)
        return await sample_of(client, topic)


def stored(file, sink, types, payloads):
    sink.write("writer", 0, len(payloads), to_table(types, payloads))
    with duckdb.connect(str(file)) as database:
        database.execute("SET TimeZone = 'UTC'")
        found = database.sql("FROM copies ORDER BY f0")
        return [dict(zip(found.columns, row, strict=True)) for row in found.fetchall()]


@pytest.mark.process
@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("format", FORMATS)
@settings(examples(2), phases=["generate"])
@given(data=st.data())
def test_values_arrive_unchanged(server, format, data):
    table, name = data.draw(tables(format)), f"rows{next(NUMBERS)}"
    topic, received = f"public/default/{name}", []
    sample = asyncio.run(published(server, table, name))
    with tempfile.TemporaryDirectory() as folder:
        pipeline, sink = Pipeline("p"), DuckDB(Path(folder, "x.duckdb"), "copies")
        pipeline.stream(name, columns=table.columns if format == "plain" else None)
        pipeline.sql(f"FROM {name}", to=sink, name="query")
        pipeline.each(name, to="copies", name="function", typed=True)(lambda row: received.append(row) or row)
        run = DryRun(pipeline)
        run.learn(topic, *sample)
        run.use_schema(topic, sample.registered)
        results = {sink.name: [], "public/default/copies": []}
        for target, result in run.handle(topic, sample.rows):
            assert target in results, "a row is a dead letter"
            results[target].append(result.payload)
        in_table = stored(Path(folder, "x.duckdb"), sink, run._columns.types(sink.name), results[sink.name])
    expected = comparable(table.rows)
    for payloads in results.values():
        parsed = [json.loads(payload, parse_float=Decimal, parse_constant=pytest.fail) for payload in payloads]
        assert comparable([restored(table.type, row, from_message=True) for row in parsed]) == expected
    assert comparable([restored(table.type, row, from_message=False) for row in in_table]) == expected
    if format != "plain":
        assert comparable(received) == expected
        of_query, of_function = ([json.loads(one, parse_float=Decimal) for one in some] for some in results.values())
        assert of_function == of_query


KEYS = st.one_of([one.values for one in SCALARS if one.sql not in ("JSON", "DOUBLE")])
STATES = st.recursive(
    KEYS | st.floats() | st.none() | st.timedeltas() | st.frozensets(st.integers(), max_size=1),
    lambda inner: st.lists(inner, max_size=3) | st.tuples(inner, inner) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)


@examples(20)
@given(STATES)
def test_state_gives_back_the_value_that_was_stored(value):
    assert repr(decode_value(encode_value(value))) == repr(value)
