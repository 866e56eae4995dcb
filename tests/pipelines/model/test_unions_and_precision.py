"""Text in a union stays text, and no digit of a number or a timestamp is lost between a schema and a step."""

import json
import pickle
import struct
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count
from typing import Literal

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from pydantic import BaseModel

from magnetar.client import InvalidArgument, MagnetarError, Schema, SchemaMismatch, connect
from magnetar.client._schema.codecs import WriterSchema, values_of
from magnetar.client._schema.json_input import json_converter
from magnetar.client.schema import prefix_of
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.binary_unions import with_tags
from magnetar.pipelines._model.columns import find_columns, to_rows
from magnetar.pipelines._model.row_group import RowGroup
from magnetar.pipelines._model.state_values import decode_value, encode_value
from magnetar.pipelines._runtime.samples import sample_of
from magnetar.pipelines._tools.dry_run import DryRun
from testing.forked_standalone import standalone
from testing.schema_values import Codec

NUMBERS = count()
PRECISE = "1970-01-01T00:00:01.123456789Z"


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


async def published(server, schema, rows):
    """Publishes values, or data that is already encoded, and returns them as a pipeline reads them."""
    name = f"rows{next(NUMBERS)}"
    async with connect(server, timeout=60) as client:
        if isinstance(rows[0], bytes):
            registered = await client.admin.schemas.register(f"{name}-value", schema)
            schema, rows = None, [prefix_of(registered.id) + row for row in rows]
        async with client.producer(name, schema=schema) as producer:
            await producer.send_many(rows)
        return await sample_of(client, name)


def results(sample, query="FROM rows", function=lambda row: row, **stream):
    """Returns the results of a query, of a function with `typed=True`, and of a function without it."""
    pipeline, topic = Pipeline("p"), "public/default/rows"
    pipeline.stream("rows", **stream)
    pipeline.sql(query, to="query")
    pipeline.each("rows", to="typed", name="typed", typed=True)(function)
    pipeline.each("rows", to="plain", name="plain")(function)
    run, found = DryRun(pipeline), {"query": [], "typed": [], "plain": []}
    run.learn(topic, *sample)
    run.use_schema(topic, sample.registered)
    for target, result in run.handle(topic, sample.rows):
        found[target.rpartition("/")[2]].append(json.loads(result.payload, parse_float=Decimal))
    return list(found.values())


def avro(**fields):
    listed = [{"name": name, "type": type} for name, type in fields.items()]
    return Schema.avro(json.dumps({"type": "record", "name": "Row", "fields": listed}))


class Place(BaseModel):
    zip: float | str | None
    near: list[float | str]


EITHER = {"anyOf": [{"type": "number"}, {"type": "string"}]}
UNIONS = {
    "model": Place,
    "json": Schema.json(json.dumps({"properties": {"zip": EITHER, "near": {"type": "array", "items": EITHER}}})),
    "avro": avro(zip=["double", "string"], near={"type": "array", "items": ["double", "string"]}),
}


@pytest.mark.process
@pytest.mark.parametrize("format", UNIONS)
@pytest.mark.parametrize("text", ["00501", "10115"])
async def test_text_in_a_union_with_numbers_stays_text(server, format, text):
    rows = [{"zip": value, "near": [value]} for value in (2.5, text)]
    sample = await published(server, UNIONS[format], rows)
    assert results(sample) == [rows] * 3
    assert results(sample, "SELECT zip ->> '$' AS zip FROM rows")[0] == [{"zip": "2.5"}, {"zip": text}]


@pytest.mark.process
async def test_a_union_that_an_older_client_registered_keeps_its_text(server):
    older = Schema.json(json.dumps(Place.model_json_schema()))
    rows = [{"zip": text, "near": [text]} for text in ("00501", "10115", "1e5", "+49", " 7", "1_000")]
    assert results(await published(server, older, rows)) == [rows] * 3
    rows = [{"zip": "10115", "near": ["2.50"]}]
    assert results(await published(server, older, rows)) == [rows] * 3


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"
    amount: Decimal
    seen: datetime


@pytest.mark.process
async def test_decimals_that_another_library_registered_are_not_ordered_as_text(server):
    foreign = Schema.json(json.dumps({"title": "Paid", "properties": {"amount": EITHER | {"title": "Amount"}}}))
    sample = await published(server, foreign, [{"amount": "9.50"}, {"amount": "100.40"}])
    for condition in ("amount > '10'", "amount > 100", "greatest(amount, amount) = amount"):
        with pytest.raises(InvalidArgument, match=r'amount may hold decimals.*columns={"amount": "DECIMAL\(38,9\)"}'):
            results(sample, f"FROM rows WHERE {condition}")
    large = [{"amount": Decimal("100.4")}]
    assert results(sample, "FROM rows WHERE amount > 100", columns={"amount": "DECIMAL(38,9)"})[0] == large
    assert results(sample, "FROM rows WHERE TRY_CAST(amount AS INT) = 0 OR false AND amount::INT = 0")[0] == []
    assert results(sample, "FROM rows WHERE amount::DECIMAL(9,2) > 100")[0] == [{"amount": "100.40"}]


@pytest.mark.process
async def test_the_mark_of_a_decimal_keeps_a_schema_compatible(server):
    plain, marked = Schema.json(json.dumps(Paid.model_json_schema())), Schema.of(Paid)
    assert plain != marked
    async with connect(server) as client:
        for subject, versions in (("upgraded-value", (plain, marked)), ("downgraded-value", (marked, plain))):
            for schema in versions:
                await client.admin.schemas.register(subject, schema)


@pytest.mark.process
async def test_a_decimal_with_more_places_does_not_change_the_text_of_others(server):
    rows = [Paid(amount=amount, seen="2025-05-01T12:00:00") for amount in ("2.5", "0.0000000001", "2.5")]
    found = results(await published(server, Paid, rows), "SELECT amount::VARCHAR AS text FROM rows")[0]
    assert [row["text"] for row in found] == ["2.500000000", "0.000000000100000000", "2.500000000"]


class Cancelled(BaseModel):
    kind: Literal["cancelled"] = "cancelled"


@pytest.mark.process
@pytest.mark.parametrize("schema", [Paid, Paid | Cancelled])
async def test_a_typed_function_writes_decimals_and_timestamps_as_a_query_does(server, schema):
    sample = await published(server, schema, [Paid(amount="2.50", seen="2025-05-01T12:00:00")])
    query = "SELECT *, amount * 3 AS total FROM rows"
    queried, typed, plain = results(sample, query, lambda row: row | {"total": row["amount"] * 3})
    assert queried == typed == [{"kind": "paid", "amount": 2.5, "seen": "2025-05-01T12:00:00Z", "total": 7.5}]
    assert plain == [{"kind": "paid", "amount": "2.50", "seen": "2025-05-01T12:00:00", "total": 7.5}]


@pytest.mark.process
async def test_a_long_number_with_a_json_schema_keeps_its_digits_in_a_decimal_column(server):
    schema = Schema.json('{"properties": {"n": {"type": "number"}}}')
    sample = await published(server, schema, [b'{"n": 90071992547409.9312}'])
    assert results(sample, columns={"n": "DECIMAL(20,4)"})[0] == [{"n": Decimal("90071992547409.9312")}]


@pytest.mark.process
async def test_nanoseconds_of_protobuf_arrive_or_make_a_dead_letter_that_names_the_field(server):
    def first_row(row, state):
        return state.setdefault("first", row)

    schema = Schema.protobuf(
        'syntax = "proto3"; import "google/protobuf/timestamp.proto"; import "google/protobuf/duration.proto";'
        "message Row { google.protobuf.Timestamp seen = 1; google.protobuf.Duration took = 2; }"
    )
    seen, took = Timestamp(seconds=1, nanos=123456789).SerializeToString(), Duration(nanos=1).SerializeToString()
    sample = await published(server, schema, [bytes([0, 0x0A, len(seen), *seen, 0x12, len(took), *took])] * 2)
    expected = [{"seen": PRECISE, "took": "0.000000001s"}] * 2
    assert results(sample, function=first_row, columns={"seen": "VARCHAR"}) == [expected] * 3
    cast = results(sample, "SELECT seen::TIMESTAMPTZ AS seen FROM rows", columns={"seen": "VARCHAR"})
    assert cast[0][0] == {"seen": "1970-01-01T00:00:01.123456Z"}
    assert results(sample, time="seen")[0][0]["seen"] == "1970-01-01T00:00:01.123456Z"
    _, [(_, reason), _] = to_rows(find_columns(sample.rows, registered=sample.registered), sample.rows)
    assert reason.startswith("seen has type TIMESTAMP")
    assert "declare the column as VARCHAR" in reason


@pytest.mark.process
async def test_nanoseconds_and_durations_of_avro_arrive(server):
    duration = {"type": "fixed", "name": "Took", "size": 12, "logicalType": "duration"}
    schema = avro(seen={"type": "long", "logicalType": "timestamp-nanos"}, took=duration)
    sample = await published(server, schema, [{"seen": 1746100800123456789, "took": timedelta(seconds=90)}])
    assert results(sample) == [[{"seen": 1746100800123456789, "took": "0:01:30"}]] * 3


@pytest.mark.process
async def test_durations_of_avro_keep_their_months_in_steps_and_state(server):
    schema = avro(took={"type": "fixed", "name": "Took", "size": 12, "logicalType": "duration"})
    sample = await published(server, schema, [struct.pack("<III", 1, 2, 3000)])
    stored = results(sample, function=lambda row: decode_value(encode_value(row)))
    assert stored == [[{"took": "1 month 2 days 0:00:03"}]] * 3
    query = "SELECT DATE '2025-02-01' + took::INTERVAL AS due FROM rows"
    assert results(sample, query)[0] == [{"due": "2025-03-03T00:00:03Z"}]


@pytest.mark.process
async def test_durations_of_avro_with_days_never_become_null_in_a_cast(server):
    schema = avro(took={"type": "fixed", "name": "Took", "size": 12, "logicalType": "duration"})
    short, long = [await published(server, schema, [struct.pack("<III", 0, days, 0)]) for days in (0, 2)]
    for cast in ("CAST", "TRY_CAST"):
        query = f"SELECT day({cast}(took AS INTERVAL)) AS n FROM rows"
        assert results(short, query)[0] == [{"n": 0}]
        with pytest.raises(MagnetarError, match=r"replace\(took"):
            results(long, query)
    assert results(long, "SELECT day(replace(took, ',', '')::INTERVAL) AS n FROM rows")[0] == [{"n": 2}]


@pytest.mark.process
async def test_a_query_keeps_the_nanoseconds_of_its_results(server):
    sample = await published(server, avro(seen="string"), [{"seen": PRECISE}, {"seen": "1969-12-31T23:59:59.5Z"}])
    query = "SELECT [seen::TIMESTAMP_NS] AS seen, seen[12:-2]::TIME_NS AS clock FROM rows"
    assert results(sample, query)[0] == [
        {"seen": [PRECISE], "clock": "00:00:01.123456789"},
        {"seen": ["1969-12-31T23:59:59.500000Z"], "clock": "23:59:59.500000"},
    ]


def test_a_consumer_gets_nanoseconds_and_cannot_send_them_to_a_coarser_field():
    codec = Codec(Timestamp)
    data = codec.write(Timestamp(seconds=1, nanos=123456789))
    value = values_of(Schema.any()).decoded(WriterSchema(codec.schema, {}), data)
    assert value != value.replace(microsecond=123456) == datetime(1970, 1, 1, 0, 0, 1, 123456, UTC)
    hour = timedelta(hours=1)
    moved = (pickle.loads(pickle.dumps(value)) + 2 * hour - hour).astimezone(timezone(hour))
    assert str(moved) == "1970-01-01 02:00:01.123456789+01:00"
    micros = avro(seen={"type": "long", "logicalType": "timestamp-micros"})
    for schema, row in ((micros, {"seen": value}), (Paid, {"amount": 1, "seen": value})):
        with pytest.raises(SchemaMismatch, match=r"seen: .*123456789.* would be read as"):
            Codec(schema).write(row)


@pytest.mark.parametrize(("type", "text"), [("timestamp-micros", PRECISE), ("time-micros", "00:00:01.1234567")])
def test_json_input_for_avro_is_not_cut_off_at_microseconds(type, text):
    convert = json_converter(avro(seen={"type": "long", "logicalType": type}), {})
    with pytest.raises(SchemaMismatch, match="seen: "):
        convert(json.dumps({"seen": text}).encode())


def test_an_avro_decimal_that_exceeds_its_precision_is_not_rounded():
    codec = Codec(avro(price={"type": "bytes", "logicalType": "decimal", "precision": 3, "scale": 2}))
    assert codec.read(b"\x04" + (1999).to_bytes(2)) == {"price": Decimal("19.99")}


@pytest.mark.slow
async def test_a_query_tells_bytes_from_text_in_a_union(server):
    either, tagged = ["null", "bytes", "string"], {"bytes": "ff"}
    schema = avro(v=either, some={"type": "array", "items": either}, plain=["bytes", "long"])
    sample = await published(server, schema, [{"v": v, "some": [v], "plain": b"\xff"} for v in (b"\xff", "ff", None)])
    assert results(sample)[0] == [{"v": v, "some": [v], "plain": "ff"} for v in (tagged, "ff", None)]
    found = results(sample, "SELECT octet_length(unhex(v ->> 'bytes')) AS size FROM rows")[0]
    assert [row["size"] for row in found] == [1, None, None]
    assert [row["v"] for row in results(sample, columns={"v": "VARCHAR"})[0]] == ["ff", "ff", None]
    binary = find_columns([], declared={"v": "BLOB"}, registered=sample.registered)
    assert [index for index, _ in to_rows(binary, with_tags(binary, RowGroup(sample.rows)))[1]] == [1]
