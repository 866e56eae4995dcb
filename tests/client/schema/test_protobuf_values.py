"""Generated Protobuf classes are schemas."""

import base64

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.struct_pb2 import ListValue, Struct
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import InvalidArgument, Schema, SchemaMismatch
from magnetar.client._schema.codecs import WriterSchema, values_of
from testing.schema_values import Codec, examples


def test_a_union_reads_each_message_as_its_own_class():
    codec = Codec(Struct | ListValue)
    for message in (Struct(fields={"a": {"bool_value": True}}), ListValue(values=[{"string_value": "a"}])):
        assert codec.round_trip(message) == message
    with pytest.raises(SchemaMismatch, match=r"not a google\.protobuf\.Struct: it is a google\.protobuf\.ListValue"):
        Codec(Struct).read(codec.write(ListValue()))
    with pytest.raises(InvalidArgument, match=r"the same \.proto file"):
        Codec(Struct | Duration)


def test_other_values_and_other_formats_are_rejected():
    for value in ({"seconds": 1}, Struct(), b""):
        with pytest.raises(SchemaMismatch, match=r"not a google\.protobuf\.Duration"):
            Codec(Duration).write(value)
    with pytest.raises(SchemaMismatch, match="another format"):
        values_of(Duration).decoded(WriterSchema(Schema.json("{}"), {}), b"{}")


def test_a_message_that_is_too_deep_to_read_is_rejected():
    inner = message = ListValue()
    for _ in range(200):
        inner = inner.values.add().list_value
        inner.SetInParent()
    with pytest.raises(SchemaMismatch):
        Codec(ListValue).write(message)


TYPES = {
    Field.TYPE_BOOL: st.booleans(),
    Field.TYPE_SINT32: st.integers(-(2**31), 2**31 - 1),
    Field.TYPE_UINT64: st.integers(0, 2**64 - 1),
    Field.TYPE_DOUBLE: st.floats(allow_nan=False),
    Field.TYPE_STRING: st.text(max_size=3),
    Field.TYPE_BYTES: st.binary(max_size=3),
}


@pytest.mark.slow
@examples(20)
@given(st.data())
def test_messages_at_any_place_in_a_generated_file_are_read_back_equal(data):
    file = FileDescriptorProto(name="shop.proto", package="shop", syntax="proto3")
    siblings, name = file.message_type, "shop"
    for index in data.draw(st.lists(st.sampled_from([0, 1, 2, 70]), min_size=1, max_size=3)):
        definition = [siblings.add(name=f"M{number}") for number in range(index + 2)][index]
        siblings, name = definition.nested_type, f"{name}.M{index}"
    fields = {}
    for number, type in enumerate(data.draw(st.lists(st.sampled_from(list(TYPES)), max_size=3)), 1):
        is_repeated = data.draw(st.booleans())
        label = Field.LABEL_REPEATED if is_repeated else Field.LABEL_OPTIONAL
        definition.field.add(name=f"f{number}", number=number, type=type, label=label)
        fields[f"f{number}"] = data.draw(st.lists(TYPES[type], max_size=2) if is_repeated else TYPES[type])
    pool = DescriptorPool()
    pool.Add(file)
    generated = GetMessageClass(pool.FindMessageTypeByName(name))
    codec, message = Codec(generated), generated(**fields)
    payload = codec.write(message)
    assert payload.endswith(message.SerializeToString())
    assert codec.read(payload) == message
    assert values_of(Schema.any()).decoded(WriterSchema(codec.schema, {}), payload) == fields


def test_a_dict_has_the_extensions_and_only_one_field_of_a_oneof():
    number = {"type": Field.TYPE_INT32, "label": Field.LABEL_OPTIONAL}
    file = FileDescriptorProto(name="row.proto", package="shop")
    row = file.message_type.add(name="Row", oneof_decl=[{"name": "one"}], extension_range=[{"start": 10, "end": 20}])
    row.field.add(name="a", number=1, oneof_index=0, default_value="5", **number)
    row.field.add(name="b", number=2, oneof_index=0, **number)
    row.field.add(name="c", number=3, default_value="6", **number)
    file.extension.add(name="note", number=10, extendee=".shop.Row", **number)
    writer = WriterSchema(Schema.protobuf(base64.b64encode(file.SerializeToString()).decode()), {})
    value = values_of(Schema.any()).decoded(writer, b"\0\x10\x01\x50\x07")
    assert value == {"a": None, "b": 1, "c": 6, "[shop.note]": 7}
