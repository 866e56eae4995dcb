"""Whether texts are schemas, and which changes of them the registry accepts."""

import base64
import json
from functools import cache

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from magnetar.metadata.model.schema_records import Compatibility, SchemaType
from magnetar.schema_registry.compatibility import canonical, compared_versions, problems
from magnetar.schema_registry.schema_text import InvalidSchema, SchemaText
from magnetar.v1 import common_pb2
from magnetar.wire.protobuf.compiler import CompilerUnavailable, compile_text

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
        compiled(f"message A {{ {' '.join(f'optional {type} f{n} = {n};' for n in range(1, 300))} }}")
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


@cache
def compiled(text: str) -> SchemaText:
    return SchemaText(PROTOBUF, base64.b64encode(compile_text(text, []).SerializeToString()).decode())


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
        (record(id="string"), record(id=["null", "string"]), "", "field id: the type changed from null"),
        (record(at=time_in("millis")), record(at=time_in("micros")), "field at: the logicalType changed", "field at"),
        (
            record(price=decimal()),
            record(price=decimal(scale=2)),
            "field price: the scale changed from 0",
            "field price",
        ),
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
        (
            beside_type(TEXT),
            beside_type(INTEGER),
            "field id: the type changed from string",
            "field id: the type changed from integer",
        ),
        (message("int32 id = 1;"), message("int64 id = 1; string coupon = 2;"), "", ""),
        (message("int32 id = 1;"), message("string id = 1;"), "field Order.id", "field Order.id"),
        (message("int32 id = 1;"), message("repeated int32 id = 1;"), "repeated", "repeated"),
        (message("int32 a = 1; int32 b = 2;"), message("oneof x { int32 a = 1; int32 b = 2; }"), "a, b exclude", ""),
        (message("optional int32 a = 1; optional int32 b = 2;"), message(ONEOF), "a, b exclude", ""),
        (message("oneof x { int32 a = 1; } int32 b = 2;"), message(ONEOF), "a, b exclude", ""),
        (message(ONEOF), message("oneof x { int32 a = 1; int32 b = 2; int32 c = 3; }"), "", "removed from oneof x"),
        (message(ONEOF), message("oneof x { int32 a = 1; }"), "removed from oneof x", ""),
        (message("string a = 1;"), message("repeated string a = 1;"), "", ""),
        (message("message In { int32 a = 1; }"), message("message In { string a = 1; }"), "In.a", "In.a"),
        (
            record(id="long"),
            model(id=INTEGER),
            "the schema type changed from AVRO",
            "the schema type changed from AVRO",
        ),
    ],
)
def test_a_change_is_judged_by_who_reads_what(old: SchemaText, new: SchemaText, backward: str, forward: str) -> None:
    if new.type is PROTOBUF:
        old, new = compiled(old.text), compiled(new.text)
    for compatibility, expected in ((BACKWARD, backward), (FORWARD, forward), (FULL, backward or forward)):
        found = "; ".join(problems(compatibility, new, old))
        assert (expected in found) if expected else not found


@pytest.mark.parametrize(
    ("reference", "keywords"),
    [("#/$defs/Page%3CA%3E", {}), ("#/$defs/Page<A>", {}), ("#page", {"$anchor": "page"}), ("#page", {"$id": "#page"})],
)
def test_a_change_behind_any_local_reference_is_found(reference: str, keywords: dict[str, str]) -> None:
    old, new = (
        SchemaText(JSON, json.dumps({"$ref": reference, "$defs": {"Page<A>": keywords | type}}))
        for type in (INTEGER, NUMBER)
    )
    assert problems(BACKWARD, new, old) == []
    assert "the type changed" in problems(FORWARD, new, old)[0]


def test_unevaluated_properties_close_an_object() -> None:
    closed = SchemaText(JSON, json.dumps({"properties": {"a": TEXT}, "unevaluatedProperties": False}))
    assert problems(BACKWARD, closed, model(a=TEXT)) == []
    assert "field b: it was removed" in problems(BACKWARD, closed, model(a=TEXT, b=TEXT))[0]


def test_days_are_not_promoted_to_milliseconds() -> None:
    days = record(at={"type": "int", "logicalType": "date"})
    assert "the logicalType changed" in problems(BACKWARD, record(at=time_in("millis")), days)[0]


def test_a_schema_that_contains_itself_is_compared() -> None:
    tree = SchemaText(JSON, json.dumps({**TREE, "$ref": "#/$defs/Tree"}))
    named = json.dumps(TREE).replace('"properties": {', '"required": ["name"], "properties": {"name": {}, ')
    other = SchemaText(JSON, json.dumps({**json.loads(named), "$ref": "#/$defs/Tree"}))
    assert problems(BACKWARD, tree, tree) == []
    assert "field name" in problems(BACKWARD, other, tree)[0]


def test_references_to_the_network_are_never_followed() -> None:
    """The names do not exist: a program that asked for them would fail."""
    here, there = (SchemaText(JSON, json.dumps({"$ref": f"http://{name}.invalid/schema.json"})) for name in "ab")
    assert canonical(here).text == '{"$ref":"http://a.invalid/schema.json"}'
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
    assert ".p.Part parts = 1" in canonical(SchemaText(PROTOBUF, whole, (part,))).identity


@pytest.mark.parametrize(
    ("type", "text", "why"),
    [
        (AVRO, "{nonsense", "Expecting property name"),
        (AVRO, '{"type": "strng"}', "Undefined type: strng"),
        (AVRO, "[" * 100_000, "nested too deeply"),
        (AVRO, f"[{','.join(['0'] * 1_000)}]", "at most 250 types"),
        (JSON, '{"type": "strng"}', "`type` has an invalid value"),
        (JSON, '{"properties": {"a": {"items": 3}}}', "`/properties/a/items`"),
        (JSON, '{"minimum": 1e999}', "too large"),
        (JSON, '"\\ud800"', "an object or a boolean"),
        (JSON, '{"title": "\\ud800"}', "surrogate"),
        (PROTOBUF, "message A { B b = 1; }", "B"),
        (PROTOBUF, "message A { int32 a = 1;\n int32 b 2; }", "line=`2`"),
        (PROTOBUF, "message A {" * 20_000, "recursion limit"),
        (PROTOBUF, 'import "/etc/passwd";', "not found"),
        (PROTOBUF, 'import "../imports";', "not found"),
        (PROTOBUF, "message A { optional int32 a = 1 [(a) = {", "line=`1`"),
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
    first = canonical(SchemaText(PROTOBUF, descriptor))
    commented = f"// A comment.\n{first.text}"
    second = canonical(SchemaText(PROTOBUF, commented))
    assert (second.text, second.identity) == (commented, first.identity)


PROTO = """\
syntax = "proto2";
package shop.v1;
import "google/protobuf/timestamp.proto";
option java_package = "shop";
option (own) = { a : 1 };
message Order {
  message Line {
    repeated .shop.v1.Order.Kind kinds = 1 [packed = true];
  }
  required int64 id = 1;
  optional string coupon = 2 [default = "none", deprecated = true];
  map<string, .shop.v1.Order.Line> lines = 3;
  optional .google.protobuf.Timestamp at = 4 [json_name = "AT"];
  oneof payment {
    string card = 5;
    bytes cash = 6;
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
    found = canonical(SchemaText(PROTOBUF, PROTO))
    assert found.text == PROTO
    assert found.identity == PROTO.replace("option (own) = { a : 1 };\n", "") + "\n( own ) = { a : 1 }"


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        '\ufeffsyntax = "proto3"; enum Status { NEW = 0; }',
        'edition = "2023"; message A { int32 a = 1 [features.field_presence = IMPLICIT]; repeated bytes b = 2; }',
        'message A {\tint32 a = 1 [(x) = "é]", default = 3, (y).z = { b: [1, 2] }]; bytes b = 2 [default = "\\001"]; }',
        """syntax = "proto3";
        import "confluent/meta.proto"; import "confluent/type/decimal.proto"; import "google/type/money.proto";
        message A {
          option (confluent.message_meta) = { doc: "a; b" };
          confluent.type.Decimal a = 1 [(confluent.field_meta).tags = "PII"];
          google.type.Money b = 2 [targets = TARGET_TYPE_FIELD];
        }""",
    ],
)
def test_text_that_other_registries_accept_compiles_and_is_printed_as_valid_text(text: str) -> None:
    printed = canonical(
        SchemaText(PROTOBUF, base64.b64encode(canonical(SchemaText(PROTOBUF, text)).descriptor).decode())
    )
    assert canonical(SchemaText(PROTOBUF, printed.text)).identity == printed.identity


def nested_names(schema: str) -> list[str]:
    file = FileDescriptorProto.FromString(canonical(SchemaText(PROTOBUF, schema)).descriptor)
    return [nested.name for nested in file.message_type[0].nested_type]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "names"),
    [
        ("message Paid {} map<string, string> tags = 1;", ["Paid", "TagsEntry"]),
        ("map<string, string> tags = 1; message Paid {}", ["TagsEntry", "Paid"]),
    ],
)
def test_nested_types_keep_the_indexes_of_their_writer(body: str, names: list[str]) -> None:
    """Python's serialisers count the entry types in their descriptor, and Java's do not count a `map<>` in text."""
    descriptor = base64.b64encode(compile_text(message(body).text, []).SerializeToString()).decode()
    printed = canonical(SchemaText(PROTOBUF, descriptor)).text
    assert nested_names(descriptor) == nested_names(printed) == names
    assert [one.name for one in compile_text(printed, []).message_type[0].nested_type] == names
    assert nested_names(message(body).text) == ["Paid", "TagsEntry"]


def test_protoc_is_stopped_at_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("magnetar.wire.protobuf.compiler.TIMEOUT_S", 0.001)
    with pytest.raises(CompilerUnavailable, match="timed out"):
        compile_text("message A {}", [])


def test_avro_identity_ignores_spelling_but_not_defaults() -> None:
    def identity(**schema: object) -> str:
        return canonical(SchemaText(AVRO, json.dumps(schema))).identity

    short = identity(type="record", name="A", namespace="n", fields=[{"name": "a", "type": ["long", "A"]}])
    assert short == identity(fields=[{"type": [{"type": "long"}, "n.A"], "name": "a"}], name="n.A", type="record")
    assert short != identity(type="record", name="n.A", fields=[{"name": "a", "type": ["long", "A"], "default": 0}])


def test_a_new_avro_field_needs_a_default_of_its_type() -> None:
    new = json.dumps({"type": "record", "name": "Order", "fields": [{"name": "a", "type": "string", "default": None}]})
    assert (
        "lack this field, and its default is not a valid string"
        in problems(BACKWARD, SchemaText(AVRO, new), record())[0]
    )


def test_transitive_modes_compare_with_all_versions() -> None:
    assert compared_versions(Compatibility.NONE, [1, 2, 3]) == ()
    assert compared_versions(FULL, [1, 2, 3]) == [3]
    assert compared_versions(Compatibility.FULL_TRANSITIVE, [1, 2, 3]) == [1, 2, 3]
    assert not compared_versions(BACKWARD, [])


def test_branches_of_a_union_may_differ_only_in_their_namespace() -> None:
    def events(**types: str) -> SchemaText:
        branches = [
            {"type": "record", "name": f"{namespace}.Created", "fields": [{"name": "id", "type": type}]}
            for namespace, type in types.items()
        ]
        return SchemaText(AVRO, json.dumps(branches))

    assert problems(BACKWARD, events(orders="long", users="string"), events(orders="int", users="string")) == []
    assert problems(BACKWARD, events(orders="int", users="string"), events(orders="int", users="int"))


@pytest.mark.slow
def test_a_list_of_a_type_that_is_named_like_a_map_entry_stays_a_list() -> None:
    body = "map<int32, string> tags = 1; repeated .p.TagsEntry others = 2;"
    file = compile_text(f'syntax = "proto3"; package p; message TagsEntry {{}} message M {{ {body} }}', [])
    printed = canonical(SchemaText(PROTOBUF, base64.b64encode(file.SerializeToString()).decode())).text
    assert body in " ".join(printed.split())
