"""Whether texts are schemas, and which changes of them the registry accepts."""

from __future__ import annotations

import base64
import json

import pytest

from magnetar.metadata.model.schema_records import Compatibility, SchemaType
from magnetar.schema_registry.compatibility import canonical, compared_versions, problems
from magnetar.schema_registry.schema_text import InvalidSchema, SchemaText
from magnetar.v1 import common_pb2

AVRO, JSON, PROTOBUF = SchemaType
BACKWARD, FORWARD, FULL = Compatibility.BACKWARD, Compatibility.FORWARD, Compatibility.FULL


def record(**fields: object) -> SchemaText:
    """Avro. A field with `null` first is optional."""
    shown = [
        {"name": name, "type": type, **({"default": None} if isinstance(type, list) else {})}
        for name, type in fields.items()
    ]
    return SchemaText(AVRO, json.dumps({"type": "record", "name": "Order", "fields": shown}))


def test_an_error_with_many_problems_is_short_enough_to_be_sent() -> None:
    number, text = (
        SchemaText(PROTOBUF, f"message A {{ {' '.join(f'optional {type} f{n} = {n};' for n in range(1, 300))} }}")
        for type in ("int32", "string")
    )
    long = "x" * 20_000
    for new, old in ((text, number), (model(**{long: {"type": "string"}}), model(**{long: {"type": "null"}}))):
        assert 0 < sum(map(len, problems(FULL, new, old))) <= 2_100


def test_names_in_errors_are_no_orders_for_a_terminal() -> None:
    field = "\x1b[2J\u202ex"
    [problem] = problems(BACKWARD, model(**{field: {"type": "string"}}), model(**{field: {"type": "null"}}))
    assert r"\x1b[2J\u202ex" in problem
    with pytest.raises(InvalidSchema, match=r"\\x1b\[2J"):
        canonical(model(**{field: 5}))


@pytest.mark.slow
def test_a_large_list_of_values_is_compared_in_one_pass() -> None:
    """Here 200 fields have it. Each value with each other one would take hours."""
    values: list[object] = [*range(20_000), *([number] for number in range(10_000)), {"a": 1, "b": 2}]
    fields = {f"f{number}": {"$ref": "#/$defs/all"} for number in range(200)}

    def text(values: list[object], required: int) -> SchemaText:
        names = [f"n{number}" for number in range(required)]
        return SchemaText(
            JSON, json.dumps({"properties": fields, "required": names, "$defs": {"all": {"enum": values}}})
        )

    old = text(values, 20_000)
    assert problems(BACKWARD, text([*values[:-1], {"b": 2, "a": 1}, "x"], 20_000), old) == []
    assert "not allowed any more" in problems(BACKWARD, text(values[1:], 0), old)[0]


def time_in(unit: str) -> dict[str, str]:
    return {"type": "long", "logicalType": f"timestamp-{unit}"}


def decimal(**scale: int) -> dict[str, object]:
    return {"type": "bytes", "logicalType": "decimal", "precision": 9, **scale}


def enum(*symbols: str) -> dict[str, object]:
    return {"type": "enum", "name": "Place", "symbols": symbols}


def model(*required: str, **properties: object) -> SchemaText:
    """JSON Schema, as Pydantic writes it."""
    return SchemaText(JSON, json.dumps({"type": "object", "properties": properties, "required": required}))


def message(fields: str) -> SchemaText:
    return SchemaText(PROTOBUF, f'syntax = "proto3"; message Order {{ {fields} }}')


def beside_type(id: object) -> SchemaText:
    """An alternative that is the same text, beside another keyword, and refers to an object with this field."""
    one = {"properties": {"id": id}}
    return SchemaText(JSON, json.dumps({"type": "object", "anyOf": [{"$ref": "#/$defs/one"}], "$defs": {"one": one}}))


INTEGER, NUMBER, TEXT = {"type": "integer"}, {"type": "number"}, {"type": "string"}
OPTIONAL_TEXT = {"anyOf": [TEXT, {"type": "null"}], "default": None}
TEXT_OR_NULL = {"type": ["string", "null"]}
ONEOF = "oneof x { int32 a = 1; int32 b = 2; }"
TREE = {"$defs": {"Tree": {"type": "object", "properties": {"kids": {"items": {"$ref": "#/$defs/Tree"}}}}}}


@pytest.mark.parametrize(
    ("old", "new", "backward", "forward"),
    [
        (record(id="long"), record(id="long", coupon=["null", "string"]), "", ""),
        (record(id="long"), record(id="long", coupon="string"), "field coupon", ""),
        (record(id="int"), record(id="long"), "", "field id"),
        (record(id="string"), record(id=["null", "string"]), "", "field id: it was null"),
        (record(at=time_in("millis")), record(at=time_in("micros")), "field at: its logicalType", "field at"),
        (record(price=decimal()), record(price=decimal(scale=2)), "field price: its scale was 0", "field price"),
        (record(to=enum("A", "B")), record(to=enum("A")), "field to: B is not allowed", ""),
        (record(id="long"), record(), "", "field id"),
        (model("id", id=INTEGER), model("id", id=INTEGER, coupon=OPTIONAL_TEXT), "", ""),
        (model("id", id=INTEGER), model("id", "coupon", id=INTEGER, coupon=TEXT), "field coupon", ""),
        (model("id", id=INTEGER), model("id", id=NUMBER), "", "field id"),
        (model(id=TEXT), model(id=OPTIONAL_TEXT), "", "field id"),
        (model(id=TEXT), model(id={**TEXT, "maxLength": 5}), "maxLength", ""),
        (model(id=TEXT), model(id={**TEXT, "pattern": "a+"}), "cannot tell", ""),
        (model(id={"enum": ["a"]}), model(id={"enum": ["a", "b"]}), "", '"b" is not allowed'),
        (model(id={"enum": [1, True]}), model(id={"enum": [1]}), "true is not allowed", ""),
        (model(id={"anyOf": [TEXT_OR_NULL]}), model(id={"anyOf": [True]}), "", "field id"),
        (beside_type(TEXT), beside_type(INTEGER), "field id: it was string", "field id: it was integer"),
        (message("int32 id = 1;"), message("int64 id = 1; string coupon = 2;"), "", ""),
        (message("int32 id = 1;"), message("string id = 1;"), "field Order.id", "field Order.id"),
        (message("int32 id = 1;"), message("repeated int32 id = 1;"), "repeated", "repeated"),
        (message("int32 a = 1; int32 b = 2;"), message("oneof x { int32 a = 1; int32 b = 2; }"), "a, b exclude", ""),
        (message("optional int32 a = 1; optional int32 b = 2;"), message(ONEOF), "a, b exclude", ""),
        (message("oneof x { int32 a = 1; } int32 b = 2;"), message(ONEOF), "a, b exclude", ""),
        (message(ONEOF), message("oneof x { int32 a = 1; int32 b = 2; int32 c = 3; }"), "", ""),
        (record(id="long"), model(id=INTEGER), "the schema was AVRO", "the schema was AVRO"),
    ],
)
def test_a_change_is_judged_by_who_reads_what(old: SchemaText, new: SchemaText, backward: str, forward: str) -> None:
    for compatibility, expected in ((BACKWARD, backward), (FORWARD, forward), (FULL, backward or forward)):
        found = "; ".join(problems(compatibility, new, old))
        assert (expected in found) if expected else not found


def test_a_schema_that_contains_itself_is_compared() -> None:
    tree = SchemaText(JSON, json.dumps({**TREE, "$ref": "#/$defs/Tree"}))
    named = json.dumps(TREE).replace('"properties": {', '"required": ["name"], "properties": {"name": {}, ')
    other = SchemaText(JSON, json.dumps({**json.loads(named), "$ref": "#/$defs/Tree"}))
    assert problems(BACKWARD, tree, tree) == []
    assert "field name" in problems(BACKWARD, other, tree)[0]


def test_references_to_the_network_are_never_followed() -> None:
    """The names do not exist: a program that asked for them would fail."""
    here, there = (SchemaText(JSON, json.dumps({"$ref": f"http://{name}.invalid/schema.json"})) for name in "ab")
    assert canonical(here)[0] == '{"$ref":"http://a.invalid/schema.json"}'
    assert problems(BACKWARD, here, here) == []
    assert "cannot tell" in problems(BACKWARD, here, there)[0]
    imported = SchemaText(PROTOBUF, 'import "http://a.invalid/a.proto"; message A {}')
    with pytest.raises(InvalidSchema, match="register it first"):
        canonical(imported)


def test_schemas_use_others_by_name() -> None:
    address = '{"type": "record", "name": "Address", "fields": [{"name": "zip", "type": "int"}]}'
    assert canonical(SchemaText(AVRO, record(to="Address").text, (("Address", address),)))
    other = SchemaText(JSON, '{"$ref": "address.json"}', (("address.json", '{"type": "string"}'),))
    assert problems(BACKWARD, SchemaText(JSON, '{"type": "string"}'), other) == []
    part = ("part.proto", 'syntax = "proto3"; package p; message Part { int32 id = 1; }')
    whole = 'syntax = "proto3"; import "part.proto"; message Whole { repeated p.Part parts = 1; }'
    assert ".p.Part parts = 1" in canonical(SchemaText(PROTOBUF, whole, (part,)))[1]


@pytest.mark.parametrize(
    ("type", "text", "why"),
    [
        (AVRO, "{nonsense", "Expecting property name"),
        (AVRO, '{"type": "strng"}', "Undefined type: strng"),
        (AVRO, "[" * 100_000, "nested too deeply"),
        (AVRO, f"[{','.join(['0'] * 1_000)}]", "at most 250 types"),
        (JSON, '{"type": "strng"}', "`type` has a value that it cannot have"),
        (JSON, '{"properties": {"a": {"items": 3}}}', "`/properties/a/items`"),
        (JSON, '{"minimum": 1e999}', "too large"),
        (JSON, '"\\ud800"', "an object or a boolean"),
        (JSON, '{"title": "\\ud800"}', "surrogate"),
        (PROTOBUF, "message A { B b = 1; }", "B"),
        (PROTOBUF, "message A { int32 a = 1;\n int32 b 2; }", "line=`2`"),
        (PROTOBUF, "message A {" * 20_000, "nested too deeply"),
        (PROTOBUF, "", "no message"),
    ],
)
def test_a_broken_schema_is_refused_in_one_line(type: SchemaType, text: str, why: str) -> None:
    with pytest.raises(InvalidSchema) as refused:
        canonical(SchemaText(type, text))
    assert why in str(refused.value)
    assert len(str(refused.value).splitlines()) == 1
    assert len(str(refused.value)) < 400


def test_a_descriptor_and_its_text_are_one_schema() -> None:
    descriptor = base64.b64encode(common_pb2.DESCRIPTOR.serialized_pb).decode()
    text, same = canonical(SchemaText(PROTOBUF, descriptor))
    assert canonical(SchemaText(PROTOBUF, text)) == (text, same)
    commented = f"// A comment.\n{text}"
    assert canonical(SchemaText(PROTOBUF, commented)) == (commented, same)


PROTO = """\
syntax = "proto2";
package shop.v1;
import "google/protobuf/timestamp.proto";
option java_package = "shop";
option (own) = { a : 1 };
message Order {
  required int64 id = 1;
  optional string coupon = 2 [default = "none", deprecated = true];
  map<string, .shop.v1.Order.Line> lines = 3;
  optional .google.protobuf.Timestamp at = 4 [json_name = "AT"];
  oneof payment {
    string card = 5;
    bytes cash = 6;
  }
  message Line {
    repeated .shop.v1.Order.Kind kinds = 1 [packed = true];
  }
  enum Kind {
    option allow_alias = true;
    NEW = 0;
    FRESH = 0;
  }
  extensions 100 to 199;
  reserved 7 to 9;
  reserved "old";
}
extend .shop.v1.Order {
  optional int32 more = 100;
}
service Orders {
  rpc Get(.shop.v1.Order) returns (stream .shop.v1.Order);
}
"""


def test_all_that_a_proto_file_can_have_is_kept() -> None:
    assert canonical(SchemaText(PROTOBUF, PROTO)) == (PROTO, PROTO)


def test_transitive_modes_compare_with_all_versions() -> None:
    assert compared_versions(Compatibility.NONE, [1, 2, 3]) == ()
    assert compared_versions(FULL, [1, 2, 3]) == [3]
    assert compared_versions(Compatibility.FULL_TRANSITIVE, [1, 2, 3]) == [1, 2, 3]
    assert not compared_versions(BACKWARD, [])
