"""Columns of a topic as Spark and Flink have them."""

import json
import pickle
import re

import pyarrow as pa
import pytest

from magnetar.client import InvalidArgument, Schema, SchemaMismatch, connect
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._tools import engine_topic
from magnetar.pipelines._tools.engine_columns import FLINK, SPARK, columns_of
from magnetar.pipelines._tools.engine_topic import EngineTopic, describe_topic
from magnetar.pipelines._tools.flink_table import flink_table
from magnetar.pipelines._tools.kafka_access import kafka_options
from magnetar.pipelines._tools.spark_rows import SparkRows
from testing.engine_topics import (
    check_rows,
    local_rows,
    logical,
    publish_avro,
    publish_plain,
    publish_typed,
    record,
    send,
)
from testing.forked_standalone import standalone

ROW = b'{"id": 7, "at": "2025-05-01T12:00:00Z", "so `new`": {"a": [1.5, 2]}, "any": [1, "x"]}'


def test_types_have_the_names_of_each_engine():
    types = columns_of("t", [InputRow(ROW)]).types
    own = {**types, "price": "DECIMAL(18, 2)", "on": "TIMESTAMP"}
    plain = ["`id` BIGINT", "`at` STRING"]
    rest = ["`any` ARRAY<STRING>", "`price` DECIMAL(18, 2)"]
    assert SPARK.columns(own) == [*plain, "`so ``new``` STRUCT<`a`: ARRAY<DOUBLE>>", *rest, "`on` TIMESTAMP"]
    assert FLINK.columns(own) == [*plain, "`so ``new``` ROW<`a` ARRAY<DOUBLE>>", *rest, "`on` TIMESTAMP(6)"]


def test_a_topic_without_rows_or_a_schema_is_refused():
    with pytest.raises(InvalidArgument, match="has no rows yet"):
        columns_of("t", [])


def table_for(payload, time=None, **declared):
    rows = [InputRow(payload)]
    return flink_table(EngineTopic("it's", columns_of("t", rows, declared=declared), rows), time, "localhost:9092")


def test_the_time_is_a_column_with_text_or_that_of_the_message():
    assert "WATERMARK FOR `at` AS `at` - INTERVAL" in table_for(ROW, "at")
    assert "METADATA FROM 'timestamp' VIRTUAL" in table_for(ROW)
    assert "'topic' = 'it''s'" in table_for(ROW)
    for payload in (b'{"at": 7}', b'{"at": "yesterday"}'):
        with pytest.raises(InvalidArgument, match="ISO 8601"):
            table_for(payload, "at")


def test_flinks_json_format_gets_no_column_that_it_would_truncate_or_fail_on():
    assert "`id` STRING" in table_for(ROW)
    assert "AS DECIMAL(38, 18)) END AS `id`" in table_for(ROW)
    assert "`id` AS CAST(" in table_for(ROW, id="BIGINT")
    assert "`at` TIMESTAMP_LTZ(3)" in table_for(ROW, "at")
    assert "`at` AS TO_TIMESTAMP_LTZ(" in table_for(ROW.replace(b"Z", b"+00:00"), "at")


@pytest.mark.parametrize(
    ("first", "fitting", "unfit"),
    [
        ("1", ["-19.99", "1e-05", "9" * 20, f"0.{'1' * 18}0"], ["1e-19", "9" * 21, f"0.{'1' * 19}"]),
        ("0.5", ["7", "1746100800000000", "-1.5e+300", "NaN"], [str(2**53 + 1)]),
        ("true", ["false"], ["1", "yes"]),
    ],
)
def test_flink_checks_the_text_of_inferred_values_at_every_depth(first, fitting, unfit):
    table = table_for(f'{{"n": {first}, "items": [{{"n": {first}}}]}}'.encode())
    [alone] = re.findall(r"REGEXP_\w+\(`n`, '(.*?)'", table)
    [nested] = re.findall(r"'lax \$\[\*\]\.n' .*?, '(.*?)'", table)
    assert [one for one in fitting + unfit if re.search(alone, one)] == unfit
    assert [one for one in fitting + unfit if re.search(nested, f'[null,"{one}","{first}"]')] == unfit


def test_only_a_table_of_raw_payloads_needs_a_view_without_the_deletions():
    assert "VIEW" not in table_for(b'{"page": "/", "tags": ["a"], "empty": {}}')
    assert "WHERE" not in table_for(ROW)
    assert ";\nCREATE VIEW `it's` AS SELECT * FROM `it's$messages` WHERE" in table_for(ROW, id="BIGINT")


@pytest.mark.parametrize(
    "type", [["long", "string"], ["null", "Row"], {"type": "array", "items": logical("long", "timestamp-micros")}]
)
def test_an_avro_field_that_flink_would_misread_is_refused(type):
    schemas = {1: (Schema.avro(json.dumps(record("Row", odd=type))), {})}
    with pytest.raises(InvalidArgument, match="field=`odd"):
        flink_table(EngineTopic("t", columns_of("t", [], columns_in(*schemas[1])), [], schemas), None, "")


@pytest.mark.parametrize(
    ("schema", "check"),
    [
        (Schema.avro(json.dumps(record("Row", id="long"))), "'http://localhost/pinned/4'"),
        (Schema.json('{"properties": {"id": {"type": "integer"}}}'), "'lax $.keys()'"),
    ],
)
def test_a_table_for_a_schema_checks_for_unknown_fields_by_default(schema, check):
    topic = EngineTopic("t", columns_of("t", [], columns_in(schema, {})), [], {4: (schema, {})})
    assert check in flink_table(topic, None, "", "http://localhost/")
    assert check not in flink_table(topic, None, "", "http://localhost/", checks_fields=False)


@pytest.fixture(scope="module")
def address():
    with standalone() as found:
        yield found


@pytest.mark.process
async def test_flink_reads_a_compacted_topic_as_a_table_unless_its_history_is_wanted(address):
    async with connect(address) as client:
        await client.admin.topics.create("plans")
        await client.admin.topics.policy("plans", cleanup="compact")
        async with client.producer("plans") as producer:
            await producer.send(b'{"id":1}', key="1")
        await send(client, "signups", [{"id": 1}], None)
        plans, signups = await describe_topic(client, "plans"), await describe_topic(client, "signups")
    choices = [(plans, None), (plans, False), (signups, None), (signups, True)]
    are_tables = ["upsert-kafka" in flink_table(topic, None, "", by_key=by_key) for topic, by_key in choices]
    assert are_tables == [True, False, False, True]


@pytest.mark.process
@pytest.mark.parametrize("partitions", [1, 3])
async def test_the_columns_include_what_only_the_newest_rows_have(address, monkeypatch, partitions):
    topic = f"grown{partitions}"
    async with connect(address) as client:
        await client.admin.topics.create(topic, partitions=partitions)
        async with client.producer(topic) as producer:
            await producer.send_many([b'{"price": 1}'] * 300, keys=[str(number) for number in range(300)])
            await producer.send(b'{"price": 19.99, "coupon": "a"}', key="0")
        assert len((await describe_topic(client, topic)).rows) == 301
        monkeypatch.setattr(engine_topic, "INSPECTED_ROWS", 30)
        described = await describe_topic(client, topic)
    assert len(described.rows) == 60
    assert "`coupon`" in flink_table(described, None, "")
    [batch] = SparkRows(described)([pa.record_batch({"value": [b'{"price": 19.99, "coupon": "a"}']})])
    [row] = batch.to_pylist()
    assert (float(row["price"]), row["coupon"], row["_payload"]) == (19.99, "a", None)


@pytest.mark.process
async def test_a_topic_outside_the_kafka_namespace_is_refused(address):
    async with connect(address) as client:
        for name, schema in (("orders", None), ("bills", Schema.avro(json.dumps(record("Bill", id="long"))))):
            for topic in (name, f"acme/web/{name}"):
                await send(client, topic, [{"id": 1}], schema)
            assert f"'topic' = '{name}'" in flink_table(await describe_topic(client, name), None, "")
            with pytest.raises(InvalidArgument, match="kafka_namespace"):
                await describe_topic(client, f"acme/web/{name}")


@pytest.mark.process
@pytest.mark.parametrize("publish", [publish_plain, publish_avro, publish_typed])
async def test_sparks_executors_convert_messages_as_a_local_query_does(address, publish):
    topic = publish.__name__.removeprefix("publish_")
    async with connect(address) as client:
        await publish(client)
        described = await describe_topic(client, topic)
    convert = pickle.loads(pickle.dumps(SparkRows(described)))
    payloads = [*(row.sent or row.payload for row in described.rows), None, b'{"id": "x"}', b'{"id": 1, "more": 2}']
    [batch] = convert([pa.record_batch({"value": payloads})])
    *rows, deleted, unfit, wider = batch.to_pylist(maps_as_pydicts="strict")
    check_rows(rows, await local_rows(address, topic))
    assert [(row["id"], row["_payload"], row["_deleted"]) for row in (deleted, unfit, wider)] == [
        (None, None, True),
        (None, '{"id": "x"}', False),
        (1, '{"id": 1, "more": 2}', False),
    ]
    with pytest.raises(SchemaMismatch, match="restart the job"):
        list(convert([pa.record_batch({"value": [b"\0\0\0\7\7{}"]})]))


def test_java_clients_get_the_token_and_the_ca_of_a_context(tmp_path):
    for name, text in (("ca.crt", "PEM"), ("token", "mgt_4f0c_secret\n"), ("none", "")):
        (tmp_path / name).write_text(text)
    assert kafka_options(tmp_path / "none") == {}
    (tmp_path / "context").write_text('ca = "ca.crt"\ntoken_file = "token"')
    options = kafka_options(tmp_path / "context")
    assert (options["security.protocol"], options["ssl.truststore.certificates"]) == ("SASL_SSL", "PEM")
    assert options["sasl.jaas.config"].endswith('username="mgt_4f0c" password="mgt_4f0c_secret";')
