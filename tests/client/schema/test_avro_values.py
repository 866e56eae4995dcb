"""A value that is sent with an Avro schema is read back unchanged, or it is rejected."""

import io
import itertools
import json
import math
import pickle
import struct
import warnings
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from uuid import UUID

import avro.io
import avro.schema
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import Schema, SchemaMismatch
from magnetar.client._schema.codecs import WriterSchema, values_of
from testing.schema_values import Codec, examples

MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
LOCAL = {"type": "long", "logicalType": "local-timestamp-micros"}
DATE = {"type": "int", "logicalType": "date"}
TIME = {"type": "int", "logicalType": "time-millis"}
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}
ID = {"type": "string", "logicalType": "uuid"}
NOON = datetime(2030, 1, 31, 12, tzinfo=UTC)


def record(name="Row", **types):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": type} for key, type in types.items()]}


def array(items):
    return {"type": "array", "items": items}


def codec(schema):
    return Codec(Schema.avro(json.dumps(schema)))


def read_as(reader, writer, data):
    return values_of(codec(reader).schema).decoded(WriterSchema(codec(writer).schema, {}), data)


class RepeatedHour(tzinfo):
    """A time zone in which every time occurs twice, as at the end of daylight saving time."""

    def utcoffset(self, time):
        return timedelta(hours=1 if time.fold else 2)


@pytest.mark.parametrize(
    ("type", "value", "message"),
    [
        ("long", 19.99, "x: expected a 64-bit integer, got 19.99"),
        ("long", Decimal("19.99"), "x: expected a 64-bit integer"),
        ("long", math.nan, "x: expected a 64-bit integer"),
        ("int", 2**40, "x: expected a 32-bit integer"),
        ("boolean", "false", "x: expected a boolean"),
        ("boolean", None, "x: expected a boolean"),
        ("null", 0, "x: expected None"),
        ("double", "1.5", "x: expected a number"),
        ("double", 2**53 + 1, "x: 9007199254740993 would be read as 9007199254740992.0"),
        ("float", 0.1, "x: 0.1 would be read as 0.10000000149011612; use the type double"),
        ("float", 1e300, "x: expected a 32-bit floating-point number"),
        ("string", "\ud800", "x: expected a valid Unicode string"),
        (array("string"), "red", "x: expected a list"),
        (array("string"), {"a": 1}, "x: expected a list"),
        (array(["null", record("Part", n="int")]), [None, {"n": "1"}], "x.1.n: expected a 32-bit integer"),
        (record("Part", coupon=["null", "string"]), {"cupon": "a"}, "x.cupon: the record Part has no such field"),
        (record("Part", paid="boolean"), {}, "x.paid: the field is missing"),
        ({"type": "map", "values": "int"}, {1: 1}, "x.1: expected a valid Unicode string"),
        (MILLIS, NOON.replace(microsecond=1), "x: 2030-01-31T12:00:00.000001.00:00 would be read as"),
        (MILLIS, NOON.replace(tzinfo=None), "x: 2030-01-31T12:00:00 would be read as"),
        (MILLIS, 2**62, "x: 4611686018427387904 is not a valid timestamp-millis"),
        (LOCAL, NOON, "x: .* would be read as 2030-01-31T12:00:00;"),
        (DATE, NOON, "x: .* would be read as datetime.date"),
        (TIME, -5, "x: -5 would be read as"),
        (TIME, time(12, tzinfo=UTC), "x: .* would be read as"),
        (MONEY, Decimal("1.005"), "x: .* is not a valid decimal"),
        (MONEY, (12345678).to_bytes(4), "x: .* more than 6 digits"),
        (MONEY, 1.5, "x: expected a decimal"),
        (ID, "nobody", "x: 'nobody' is not a valid uuid"),
        (array("null"), [None], "any length"),
    ],
)
def test_a_value_that_would_change_is_rejected_with_its_field(type, value, message):
    with pytest.raises(SchemaMismatch, match=message):
        codec(record(x=type)).write({"x": value})


@pytest.mark.parametrize(
    ("type", "value", "received"),
    [
        ("long", 2.0, 2),
        ("double", 2, 2.0),
        (array("int"), (1, 2), [1, 2]),
        (MILLIS, 1000, datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)),
        (MILLIS, datetime(2030, 1, 31, 13, fold=1, tzinfo=RepeatedHour()), NOON),
        (DATE, "2030-01-31", date(2030, 1, 31)),
        (ID, str(UUID(int=1)), UUID(int=1)),
        (["float", "double"], 0.1, 0.1),
        (["double", "long"], 2**53 + 1, 2**53 + 1),
        (["long", "boolean"], True, True),
        (["null", "boolean", "double"], 1, 1.0),
        (["boolean", "long"], 0.0, 0),
        ([MILLIS, "float"], 5, 5.0),
        ([DATE, "string"], "2030-01-31", "2030-01-31"),
        ([DATE, MILLIS], NOON, NOON),
        (["long", "double"], ("double", 1), 1.0),
        ([record("A", a="int"), record("B", a="int", b="int")], {"a": 1, "b": 2}, {"a": 1, "b": 2}),
        ([record("B", a="int", b=["null", "int"]), record("A", a="int")], {"a": 1}, {"a": 1}),
        ([record("A", a="long"), record("B", a="double")], {"a": 1, "-type": "B"}, {"a": 1.0}),
        (record("record", a="int"), {"a": 1}, {"a": 1}),
        (record("Part", coupon=["null", "string"]), {}, {"coupon": None}),
    ],
)
def test_another_form_of_the_same_value_is_accepted(type, value, received):
    assert repr(codec(record(x=type)).round_trip({"x": value})) == repr({"x": received})


@pytest.mark.parametrize(
    ("type", "default", "received"),
    [
        (MONEY, "\u00ff", Decimal("-0.01")),
        ("float", 0.1, struct.unpack("f", struct.pack("f", 0.1))[0]),
        (["string", "null"], "none", "none"),
        (array("bytes"), ["\u00ff"], [b"\xff"]),
        (record("Part", a="bytes"), {"a": "b"}, {"a": b"b"}),
    ],
)
def test_a_missing_field_gets_its_default(type, default, received):
    schema = {"type": "record", "name": "Row", "fields": [{"name": "x", "type": type, "default": default}]}
    assert codec(schema).round_trip({}) == {"x": received}


def test_a_recursive_value_is_read_back_or_rejected_at_every_depth():
    nodes, value, accepted = codec(record("Node", next=["null", "Node"])), None, 0
    for depth in range(1, 600):
        value = {"next": value}
        if depth % 40 == 0:
            try:
                data = nodes.write(value)
            except SchemaMismatch:
                continue
            assert nodes.read(data) == value
            accepted += 1
    assert 0 < accepted < 14


# Generated schemas. Each is drawn together with a strategy for its valid values.

ZONES = st.sampled_from([UTC, timezone(timedelta(hours=-5, minutes=-30))])
INSTANTS = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=ZONES)
CENTS = st.integers(-999_999, 999_999).map(lambda cents: Decimal(cents).scaleb(-2))
LEAVES = [
    ("null", st.none()),
    ("boolean", st.booleans()),
    ("int", st.integers(-(2**31), 2**31 - 1)),
    ("long", st.integers(-(2**63), 2**63 - 1)),
    ("float", st.floats(width=32, allow_nan=False)),
    ("double", st.floats(allow_nan=False)),
    ("bytes", st.binary(max_size=4)),
    ("string", st.text(max_size=4)),
    ({"type": "enum", "name": "", "symbols": ["A", "B"]}, st.sampled_from("AB")),
    ({"type": "fixed", "name": "", "size": 2}, st.binary(min_size=2, max_size=2)),
    (DATE, st.dates()),
    (TIME, st.times().map(lambda one: one.replace(microsecond=one.microsecond // 1000 * 1000))),
    ({"type": "long", "logicalType": "time-micros"}, st.times()),
    (MILLIS, INSTANTS.map(lambda one: one.replace(microsecond=one.microsecond // 1000 * 1000))),
    ({"type": "long", "logicalType": "timestamp-micros"}, INSTANTS),
    (MONEY, CENTS),
    ({**MONEY, "type": "fixed", "name": "", "size": 3}, CENTS),
]
NEARLY_VALID = [
    None, True, 0, -1, 2**31, 2**53 + 1, 2**63, -(2**63) - 1, 0.1, 19.99, 2.0, 1e300, math.inf, Decimal("19.99"),
    Decimal("0.001"), Decimal("1E+9"), "", "A", "false", "12", "\ud800", b"", b"ab", [], [1], ["a", None], {}, {"a": 1},
    {1: 1}, NOON, NOON.replace(microsecond=1), NOON.replace(tzinfo=None), NOON.date(), time(1, 2, 3, 4),
]  # fmt: skip


def kind_of(schema):
    return schema if isinstance(schema, str) else schema.get("name") or schema["type"]


def draw_type(draw, names, depth, in_union=False):
    shape = draw(st.sampled_from(["leaf", "record", "array", "map", "union"][: 4 if in_union else 5])) if depth else ""
    if shape == "record":
        fields = {key: draw_type(draw, names, depth - 1) for key in "abc"[: draw(st.integers(1, 3))]}
        values = st.fixed_dictionaries({key: values for key, (_, values) in fields.items()})
        return record(next(names), **{key: type for key, (type, _) in fields.items()}), values
    if shape == "array":
        items, values = draw_type(draw, names, depth - 1)
        return array(items if isinstance(items, list) or "null" not in str(items) else [items]), st.lists(
            values, max_size=3
        )
    if shape == "map":
        items, values = draw_type(draw, names, depth - 1)
        return {"type": "map", "values": items}, st.dictionaries(st.sampled_from("abz"), values, max_size=2)
    if shape == "union":
        drawn = [draw_type(draw, names, depth - 1, in_union=True) for _ in range(draw(st.integers(2, 4)))]
        branches = list({kind_of(type): (type, values) for type, values in drawn}.values())
        return [type for type, _ in branches], st.one_of([values for _, values in branches])
    type, values = draw(st.sampled_from(LEAVES))
    return {**type, "name": next(names)} if isinstance(type, dict) and "name" in type else type, values


@st.composite
def rows(draw):
    type, values = draw_type(draw, (f"ns.T{number}" for number in itertools.count()), depth=3)
    return record(x=type), {"x": draw(values)}


def replaced(value, part, random):
    """Returns a copy of the value in which one randomly chosen part is replaced."""
    if isinstance(value, dict) and value and random.random() < 0.8:
        key = random.choice([*value, *value, "z"])
        return {**value, key: replaced(value.get(key), part, random)}
    if isinstance(value, list) and value and random.random() < 0.8:
        return [replaced(value[0], part, random), *value[1:]]
    return part


def is_read_as(sent, received):
    """Whether the values are equal, apart from null for missing fields and the raw forms of logical types."""
    if isinstance(sent, dict) and isinstance(received, dict):
        return sent.keys() <= received.keys() and all(is_read_as(sent.get(key), received[key]) for key in received)
    if isinstance(sent, list) and isinstance(received, list):
        return len(sent) == len(received) and all(map(is_read_as, sent, received))
    if isinstance(sent, bytes) and isinstance(received, Decimal):
        return int.from_bytes(sent, signed=True) == received * 100
    if isinstance(sent, int | float | Decimal) and isinstance(received, date | time):
        return sent == int(sent)
    return sent == received


def reference_read(schema, data):
    with warnings.catch_warnings(action="ignore"):
        parsed = avro.schema.parse(json.dumps(schema))
    stream = io.BytesIO(data)
    value = avro.io.DatumReader(parsed).read(avro.io.BinaryDecoder(stream))
    assert stream.read() == b""
    return value


@pytest.mark.slow
@examples(60)
@given(rows(), st.randoms(use_true_random=True))
def test_generated_values_are_read_back_equal_by_both_libraries_or_rejected(row, random):
    schema, value = row
    values = codec(schema)
    data = values.write(value)
    assert values.read(data) == value
    assert reference_read(schema, data) == value
    assert repr(read_as({**schema, "doc": "A later version."}, schema, data)) == repr(values.read(data))
    assert read_as(record(), schema, data) == {}
    for part in NEARLY_VALID:
        other = {"x": replaced(value["x"], part, random)}
        try:
            data = values.write(other)
        except SchemaMismatch as error:
            assert str(error).startswith("a value does not fit the schema: x")  # noqa: PT017
        else:
            assert is_read_as(other, values.read(data))


@pytest.mark.parametrize("logical", ["date", "time-millis"])
def test_a_whole_decimal_in_a_union_does_not_become_a_time(logical):
    moment = {"type": "int", "logicalType": logical}
    for number in ("double", {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2}):
        values = codec(record(x=[moment, number]))
        assert values.read(values.write({"x": Decimal("5.00")})) == {"x": 5}
    with pytest.raises(SchemaMismatch):
        values.write({"x": Decimal(50_000)})


def test_durations_of_avro_are_written_without_calendar_months():
    values = codec({"type": "fixed", "name": "Took", "size": 12, "logicalType": "duration"})
    assert struct.unpack("<III", values.write(timedelta(days=365, seconds=1.5))) == (0, 365, 1500)


def test_durations_of_avro_keep_their_months():
    values = codec({"type": "fixed", "name": "Took", "size": 12, "logicalType": "duration"})
    took, day = values.read(struct.pack("<III", 1, 15, 0)), timedelta(days=1)
    assert (took, took.months, took.rest) == (45 * day, 1, 15 * day)  # Earlier releases wrote 45 days like this.
    derived = [pickle.loads(pickle.dumps(took)), day + took, 2 * took - day, abs(day - took)]
    assert [struct.unpack("<III", values.write(one))[:2] for one in derived] == [(1, 15), (1, 16), (2, 29), (1, 14)]


# A consumer with another version of the schema.


def one_field(**field):
    return {"type": "record", "name": "Part", "fields": [field]}


def enum(symbols, **more):
    return {"type": "enum", "name": "Grade", "symbols": list(symbols), **more}


VERSIONS = [record("v1.Event", a="int"), record("v2.Event", a="int", b="int")]
NODE = record("Node", next=["null", "Node"])


@pytest.mark.parametrize(
    ("old", "new", "value", "received"),
    [
        (["double", "long"], ["double", "long"], 2**53 + 1, 2**53 + 1),
        (["bytes", "string"], ["bytes", "string"], "a", "a"),
        (VERSIONS, VERSIONS, {"a": 1, "b": 2}, {"a": 1, "b": 2}),
        (record("Part", a="int", b="int"), one_field(name="b", type="int", aliases=["a"]), {"a": 1, "b": 2}, {"b": 2}),
        (record("Part", a="int"), one_field(name="b", type="int", aliases=["a"]), {"a": 1}, {"b": 1}),
        (record("Part", a="string"), one_field(name="b", type="double", default=1), {"a": "a"}, {"b": 1.0}),
        (record("Old", a="int"), {**record("New", a="long"), "aliases": ["Old"]}, {"a": 1}, {"a": 1}),
        (array("long"), array(["null", "double"]), [1, 2**53 + 1], [1.0, 2**53 + 1]),
        ("int", ["float", "long"], 1, 1),
        (["null", "string"], "bytes", "a", b"a"),
        ("bytes", "string", b"a", "a"),
        (array(enum("ABC")), array(enum("CA", default="C")), ["A", "B"], ["A", "C"]),
        (NODE, NODE, {"next": {"next": None}}, {"next": {"next": None}}),
    ],
)
def test_another_version_reads_the_closest_type(old, new, value, received):
    writer = record(removed="int", x=old)
    data = codec(writer).write({"removed": 7, "x": value})
    assert repr(read_as(record(x=new), writer, data)) == repr({"x": received})


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        ("long", "int", 1),
        (["null", "int"], "int", None),
        (enum("AB"), enum("A"), "B"),
        (record(a="int"), record(b="int"), {"a": 1}),
        (record("A", a="int"), record("B", a="int"), {"a": 1}),
    ],
)
def test_a_value_that_another_version_cannot_hold_is_a_mismatch(old, new, value):
    data = codec(old).write(value)
    with pytest.raises(SchemaMismatch, match=r"cannot read the type|no default"):
        read_as(new, old, data)


def test_messages_do_not_share_a_default():
    values = values_of(codec(one_field(name="tags", type=array("int"), default=[])).schema)
    writer = WriterSchema(codec(record("Part")).schema, {})
    values.decoded(writer, b"")["tags"].append(1)
    assert values.decoded(writer, b"") == {"tags": []}
