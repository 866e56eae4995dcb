"""A column follows its schema to another type, or the run stops. The new rows are no dead letters by default."""

import json

import pytest

from magnetar.client import LATEST, MagnetarError, Schema, connect
from magnetar.pipelines import Pipeline
from magnetar.pipelines._runtime.runner import PipelineRun
from testing.forked_standalone import standalone

pytestmark = pytest.mark.process


@pytest.fixture(scope="module")
def address():
    with standalone() as found:
        yield found


def avro(name, type):
    return Schema.avro(json.dumps({"type": "record", "name": "Row", "fields": [{"name": name, "type": type}]}))


async def payloads(client, topic):
    async with client.reader(topic, stop=LATEST) as reader:
        return [one.payload async for one in reader]


async def send_and_run(client, topic, query, schema, row):
    await client.admin.schemas.compatibility(f"{topic}-value", "none")
    async with client.producer(topic, schema=schema) as producer:
        await producer.send(row)
    pipeline = Pipeline(topic)
    pipeline.sql(query, to=f"{topic}-out")
    await PipelineRun(client, pipeline, wait=False).run()


async def test_a_column_follows_another_case_and_another_type(address):
    async with connect(address) as client:
        for name, type, value in (("N", "long", 1), ("n", "string", "two")):
            await send_and_run(client, "a", "SELECT n AS v FROM a", avro(name, type), {name: value})
        assert await payloads(client, "a-out") == [b'{"v":1}', b'{"v":"two"}']


async def test_a_valid_row_stops_a_query_that_cannot_follow_its_schema(address):
    first, second = (Schema.json(json.dumps({"properties": {"n": {"type": one}}})) for one in ("integer", "string"))
    query = "SELECT n + 1 AS v FROM b"
    async with connect(address) as client:
        await send_and_run(client, "b", query, first, {"n": 1})
        with pytest.raises(MagnetarError, match=r"n has type BIGINT.*declare a type"):
            await send_and_run(client, "b", query, second, {"n": "two"})
