"""The schemas of Pulsar's clients are stored unchanged, numbered from 0, and checked by the topic's policy."""

import asyncio
import itertools
import json

import pytest

from magnetar.client import MagnetarError, Schema
from magnetar.pulsar.protocol.errors import ErrorCode
from magnetar.pulsar.schemas import stored
from magnetar.wire.pulsar import commands_pb2 as pb
from testing.broker_world import TOPIC, eventually
from testing.pulsar import Refused

_ids = itertools.count()


def avro(*required, optional=(), kind=4, record="Order"):
    fields = [{"name": name, "type": "int"} for name in required]
    fields += [{"name": name, "type": "int", "default": 0} for name in optional]
    text = json.dumps({"type": "record", "name": record, "fields": fields}, indent=3)
    return pb.Schema(type=kind, name="order", definition=text.encode(), properties=[pb.Property(name="ü", value="1")])


STRING = pb.Schema(type=1, name="", definition=b"")


async def version_of(raw, schema):
    """Returns the version that a producer gets, or None if its schema is refused."""
    try:
        return int.from_bytes((await raw.producer(TOPIC, next(_ids), schema=schema)).schema_version)
    except Refused as refused:
        if refused.code != ErrorCode.INCOMPATIBLE_SCHEMA:
            raise
        return None


async def subscribe(raw, schema):
    number = next(_ids)
    await raw.ask("subscribe", topic=TOPIC, subscription=f"s{number}", consumer_id=number, schema=schema)


def test_the_stored_form_stays_the_same():
    record = stored.to_record(STRING)
    assert (record.text, record.metadata) == (
        '"bytes"',
        '{"properties":{"pulsar.schema":"CgAaACAB","pulsar.type":"STRING"}}',
    )
    assert stored.from_record(record) == STRING


async def test_versions_count_from_zero_and_are_returned_unchanged(raw):
    first, second = avro("a"), avro("a", optional="b")
    assert [await version_of(raw, one) for one in (first, second, first)] == [0, 1, 0]
    assert (await raw.ask("get_schema", topic=f"{TOPIC}-partition-0", version=bytes(8))).schema == first
    latest = await raw.ask("get_schema", topic=TOPIC)
    assert (latest.schema, latest.version) == (second, b"\0\0\0\0\0\0\0\1")
    assert (await raw.producer(TOPIC, next(_ids))).schema_version == b""
    with pytest.raises(Refused) as refused:
        await raw.ask("get_schema", topic=TOPIC, version=(2).to_bytes(8))
    assert refused.value.code == ErrorCode.TOPIC_NOT_FOUND


@pytest.mark.parametrize(
    ("rule", "schemas", "versions"),
    [
        (None, [avro("a", "b"), avro(), avro("a", kind=2), STRING], [None] * 4),
        ("full", [avro("b", record="Sale"), avro("a", record="Sale")], [None, 1]),
        ("backward", [avro("a", "b"), avro("a", optional="b"), avro("a", "b")], [None, 1, 2]),
        ("backward-transitive", [avro("a", optional="b"), avro("a", "b")], [1, None]),
        ("forward", [avro(), avro("a", "b")], [None, 1]),
        ("identical", [avro("a", optional="b"), avro("a")], [None, 0]),
        ("none", [STRING, avro("a", kind=2)], [1, 2]),
    ],
)
async def test_the_policy_decides_which_schemas_may_follow(broker, raw, native, rule, schemas, versions):
    await native.admin.namespaces.policy("public/default", pulsar_schemas=rule, retention="1h")
    await eventually(lambda: broker.topics.policies.known)
    assert [await version_of(raw, one) for one in (avro("a"), *schemas)] == [0, *versions]


async def test_invalid_schemas_are_refused_and_opaque_ones_must_be_identical(raw):
    cases = [(4, b"{"), (4, b"\xff"), (99, b""), (20, bytes(300_000)), (20, b"\xff"), (20, b"\xfe"), (20, b"\xff")]
    found = [await version_of(raw, pb.Schema(type=kind, name="", definition=data)) for kind, data in cases]
    assert found == [None, None, None, None, 0, None, 0]


async def test_a_consumer_must_be_able_to_read_and_registers_nothing(raw):
    await subscribe(raw, STRING)
    assert await version_of(raw, avro("a", "b")) == 0
    for schema in (avro("a"), None, pb.Schema(type=21, name="", definition=b"")):
        await subscribe(raw, schema)
    for schema in (avro("c"), STRING):
        with pytest.raises(Refused, match="incompatible"):
            await subscribe(raw, schema)


async def test_of_concurrent_incompatible_schemas_only_one_is_stored(cluster, broker, native, dial):
    other = await cluster.start_broker("other", pulsar_listen="127.0.0.1:0")
    await native.admin.topics.create(TOPIC)
    clients = [await dial(one) for one in (broker, other, broker, other)]
    asked = [one.ask("register_schema", topic=TOPIC, schema=avro(f"f{n}")) for n, one in enumerate(clients)]
    results = await asyncio.gather(*asked, return_exceptions=True)
    assert sorted(one.code for one in results) == [0, *[ErrorCode.INCOMPATIBLE_SCHEMA] * 3]


async def test_a_topic_has_only_one_kind_of_schema(raw, native):
    schemas = native.admin.schemas
    await schemas.register("orders-value", Schema.avro('"long"'))
    assert await version_of(raw, STRING) is None
    with pytest.raises(Refused, match="cannot have both"):
        await subscribe(raw, STRING)
    await schemas.delete("orders-value")
    assert await version_of(raw, STRING) == 0
    for subject, problem in (("orders-value", "cannot have both"), (":.pulsar:orders", "only Pulsar's clients")):
        with pytest.raises(MagnetarError, match=problem):
            await schemas.register(subject, Schema.avro('"long"'))
    await schemas.register("orders:pulsar", Schema.avro('"long"'))
    assert sorted(one.subject for one in await schemas.list()) == [":.pulsar:orders", "orders:pulsar"]


async def test_a_deleted_version_stays_readable_and_keeps_its_number(raw, native):
    assert await version_of(raw, STRING) == 0
    await native.admin.schemas.delete(f":.pulsar:{TOPIC}")
    assert await version_of(raw, avro("a")) == 1
    assert (await raw.ask("get_schema", topic=TOPIC, version=bytes(8))).schema == STRING


@pytest.mark.process
async def test_the_python_client_reads_a_message_with_the_schema_of_its_writer(pulsar_client):
    from pulsar import MessageId
    from pulsar.schema import AvroSchema, Integer, Record, String

    old = type("Order", (Record,), {"note": String(required_default=True), "total": Integer()})
    new = type("Order", (Record,), {"total": Integer()})

    def run():
        for kind, value in ((old, old(note="skipped", total=1)), (new, new(total=2))):
            pulsar_client.create_producer(TOPIC, schema=AvroSchema(kind)).send(value)
        reader = pulsar_client.create_reader(TOPIC, MessageId.earliest, schema=AvroSchema(new))
        return [reader.read_next(20_000).value().total for _ in range(2)]

    assert await asyncio.to_thread(run) == [1, 2]


@pytest.mark.parametrize("namespace", ["shop.Orders$Order", "my-shop.v1", "bücher"])
async def test_names_that_avro_forbids_are_accepted_and_compared(raw, namespace):
    def order(*required, optional=()):
        line = json.loads(avro(*required, optional=optional, record="Line").definition) | {"namespace": namespace}
        lines = {"type": "array", "items": f"{namespace}.Line"}
        fields = [{"name": "first", "type": ["null", line]}, {"name": "others", "type": lines}]
        text = json.dumps({"type": "record", "name": "Order", "fields": fields})
        return pb.Schema(type=3, name="order", definition=text.encode())

    schemas = order("a"), order("a", "b"), order("a", optional="b")
    assert [await version_of(raw, one) for one in schemas] == [0, None, 1]
    assert (await raw.ask("get_schema", topic=TOPIC)).schema == schemas[2]


async def test_a_protobuf_message_may_change_while_its_name_stays(raw):
    def native(root, fields):
        text = json.dumps({"fileDescriptorSet": fields, "rootMessageTypeName": root})
        return pb.Schema(type=20, name="", definition=text.encode())

    schemas = native("shop.Order", "AA"), native("shop.Order", "AB"), native("shop.Invoice", "AB")
    assert [await version_of(raw, one) for one in schemas] == [0, 1, None]


async def test_the_halves_of_a_pair_are_compared_separately(raw):
    def pair(key, value, encoding="INLINE"):
        definition = b"".join(len(one.definition).to_bytes(4) + one.definition for one in (key, value))
        kinds = {"key.schema.type": stored.TYPE_NAMES[key.type], "value.schema.type": stored.TYPE_NAMES[value.type]}
        properties = [pb.Property(name=k, value=v) for k, v in {**kinds, "kv.encoding.type": encoding}.items()]
        return pb.Schema(type=15, name="", definition=definition, properties=properties)

    grown = avro("a", optional=["b"])
    assert [await version_of(raw, pair(STRING, value)) for value in (avro("a"), grown, avro("c"))] == [0, 1, None]
    assert await version_of(raw, pair(grown, grown)) is await version_of(raw, pair(STRING, grown, "SEPARATED")) is None
