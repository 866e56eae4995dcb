"""JSON that `magnetar produce --schema` converts to Protobuf keeps its values, or is rejected."""

import pytest

from magnetar.client import Schema, SchemaMismatch
from magnetar.client._schema.json_input import json_converter

TEXT = """
syntax = "proto3";
import "google/protobuf/any.proto";
import "google/protobuf/duration.proto";
import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto";
import "google/protobuf/wrappers.proto";
message M {
  int64 an_id = 1;
  repeated bytes data = 2;
  google.protobuf.Struct free = 3;
  Kind kind = 4;
  float rate = 5;
  map<string, M> parts = 6;
  google.protobuf.Int64Value boxed = 7;
  google.protobuf.Any any = 8;
  google.protobuf.Timestamp at = 9;
  google.protobuf.Duration took = 10;
  map<int32, string> names = 11;
}
enum Kind { A = 0; B = 1; }
"""


@pytest.fixture(scope="module")
def convert():
    return json_converter(Schema("PROTOBUF", TEXT), {})


@pytest.mark.parametrize(
    ("template", "kept", "changed"),
    [
        ('{"anId": %s}', ["9007199254740993", '"9007199254740993"', "1e3", "null"], "9007199254740993.0"),
        ('{"parts": {"a": {"boxed": "%s"}}}', ["-7"], "9007199254740993.0"),
        ('{"data": ["%s"]}', ["", "YQ", "YQ==", "+/-_", r"YWJj\nYQ==\n"], "ab!*cd"),
        ('{"any": {"@type": "x/M", "data": ["%s"]}}', ["YQ=="], "YQ==YQ=="),
        ('{"free": {"a": [%s]}}', ["0.1", "true", "1234567890123456800", str(2**62)], "9007199254740993"),
        ('{"kind": %s, "at": "2030-01-01T00:00:00Z"}', ["1", '"B"'], "1.5"),
        ('{"rate": %s}', ["0.1", '"-Infinity"', '"NaN"'], '"1e60"'),
        ('{"an_id": 1, "anId": %s}', ["1"], "2"),
        ('{"took": %s}', ['"3s"', '"-0.000000005s"', '"1.5000000000s"', "null"], '"1.5e-05s"'),
        ('{"any": {"@type": "x/google.protobuf.Duration", "value": "%s"}}', ["1.5s"], "1.0000000004s"),
        ('{"names": {"1": "a", "%s": "b"}}', ["-1", "02"], "01"),
    ],
)
def test_json_that_the_parser_would_change_is_rejected(convert, template, kept, changed):
    for value in kept:
        convert((template % value).encode())
    with pytest.raises(SchemaMismatch):
        convert((template % changed).encode())
