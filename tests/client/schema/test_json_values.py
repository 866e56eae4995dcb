"""A value that is sent with a JSON Schema is read back unchanged, or it is rejected."""

import json
import math
from datetime import date
from decimal import Decimal

import jsonschema
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import Schema, SchemaMismatch
from testing.schema_values import Codec, examples


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ({"a": {1: "x"}}, "a.1: the key would be lost or change its type"),
        ({"a": [0, math.inf]}, "a.1: JSON cannot represent inf"),
        ({"a": {"b": date(2030, 1, 31)}}, "a.b: JSON cannot represent datetime.date"),
        ({"a": "\ud800"}, "a: JSON cannot represent"),
        ({"tags": ("a", 1)}, r"\$.tags\[1\]: 1 is not of type 'string'"),
    ],
)
def test_a_value_that_would_change_is_rejected_with_its_field(value, message):
    with pytest.raises(SchemaMismatch, match=message):
        Codec(Schema.json('{"properties": {"tags": {"items": {"type": "string"}}}}')).write(value)


def test_a_value_that_contains_itself_is_rejected():
    value = {}
    value["self"] = value
    with pytest.raises(SchemaMismatch, match="self: JSON cannot represent"):
        Codec(Schema.json("{}")).write(value)


KEYS = st.sampled_from("abc")
SCHEMAS = st.recursive(
    st.sampled_from(
        [{}, {"enum": [1, "a"]}, {"minimum": 0}, {"maxLength": 1}]
        + [{"type": name} for name in ("null", "boolean", "integer", "number", "string")]
    ),
    lambda inner: st.one_of(
        st.fixed_dictionaries({"items": inner}),
        st.fixed_dictionaries({"anyOf": st.lists(inner, min_size=1, max_size=2)}),
        st.fixed_dictionaries(
            {"properties": st.dictionaries(KEYS, inner, max_size=2)},
            optional={"required": st.lists(KEYS, max_size=1), "additionalProperties": st.booleans()},
        ),
    ),
    max_leaves=3,
)
VALUES = st.recursive(
    st.sampled_from([None, True, 0, -1, 2**70, 0.1, 2.0, math.nan, "", "a", "é\0", "\ud800", b"a", Decimal(1), {1}]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS | st.sampled_from([1, None]), inner, max_size=2),
    max_leaves=4,
)


def is_json(value):
    if isinstance(value, dict):
        return all(isinstance(key, str) and is_json(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(is_json, value))
    return isinstance(value, int | float | str | None) and value == value and value != "\ud800"


@pytest.mark.slow
@examples(30)
@given(SCHEMAS, st.lists(VALUES, min_size=3, max_size=3))
def test_generated_values_are_accepted_exactly_if_they_are_valid_json_for_the_schema(schema, values):
    codec = Codec(Schema.json(json.dumps(schema)))
    for value in values:
        if is_json(value) and jsonschema.Draft202012Validator(schema).is_valid(value):
            assert repr(codec.round_trip(value)) == repr(value)
        else:
            with pytest.raises(SchemaMismatch):
                codec.write(value)


@pytest.mark.parametrize(
    ("pattern", "valid", "invalid"),
    [
        (r"^\p{L}+$", "é中", "a1"),
        (r"^[\p{Lu}\p{gc=Nd} -]+$", "É-9", "é"),
        (r"^[^\P{Letter}x]\P{N}$", "é!", "x!"),
        (r"^[\p{Nd}-x]\[\p{Sc}$", "-[€", "a[€"),
        (r"^\\p{L}$", r"\p{L}", "a"),
        (r"^\p{Cased_Letter}\p{Currency_Symbol}\P{ASCII}$", "a€é", "中€é"),
        (r"^(?<twice>.)\k<twice>(?<!b)[(?<a>]$", "aa<", "aaP"),
        (r"^[\u{1F600}-\u{1F602}]\cJ[^][]?$", "😁\n\n", "a\n\n"),
        (r"^[^]a][]b](?P<c>c)\Z", "x]c", "]]c"),
        (r"^(?<$quote>')?\w+\k<$quote>$", "a", "'a"),
        (r"^[\p{L}\uD83D\uDE00]$", "😀", "😁"),
    ],
)
def test_a_pattern_can_use_the_syntax_of_ecmascript(pattern, valid, invalid):
    named = {"default": {"pattern": pattern}, "0": {"const": {"pattern": pattern}}}
    values = Codec(Schema.json(json.dumps({"properties": named})))
    values.write({"default": valid, "0": {"pattern": pattern}})
    with pytest.raises(SchemaMismatch) as refused:
        values.write({"default": invalid})
    assert repr(pattern) in str(refused.value)
    names = Codec(Schema.json(json.dumps({"patternProperties": {pattern: {}}, "additionalProperties": False})))
    names.write({valid: 1})
    with pytest.raises(SchemaMismatch):
        names.write({invalid: 1})


def test_translated_patterns_of_property_names_stay_apart():
    patterns = {r"\p{L}": {"type": "integer"}, r"\p{Letter}": {}, "^1(?<n>.)": {}, "^2(?<n>.)": {}}
    names = Codec(Schema.json(json.dumps({"patternProperties": patterns, "additionalProperties": False})))
    names.write({"a": 1, "22": 1})
    with pytest.raises(SchemaMismatch, match="integer"):
        names.write({"a": "x"})
