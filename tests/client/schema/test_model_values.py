"""An instance of a Pydantic model or a dataclass is read back unchanged, or it is rejected."""

import json
import math
from collections import OrderedDict
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal

import jsonschema
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    SecretStr,
    TypeAdapter,
    computed_field,
    create_model,
)

from magnetar.client import InvalidArgument, SchemaMismatch
from testing.schema_values import Codec, examples


class Order(BaseModel):
    id: int


class Refund(BaseModel):
    id: int


class GiftOrder(Order):
    greeting: str


class Created(BaseModel):
    kind: Literal["created"] = "created"


class Deleted(BaseModel):
    kind: Literal["deleted"] = "deleted"


@dataclass(slots=True)
class Point:
    x: int
    seen: date | None = field(default=None, compare=False)


@pytest.mark.parametrize(
    ("definition", "value", "message"),
    [
        ((int, Field(0, serialization_alias="X")), 500, "x: 500 would be read as 0"),
        ((int, Field(0, validation_alias="X")), 500, "x: 500 would be read as 0"),
        (SecretStr, SecretStr("abc"), r"x: SecretStr\('\*+'\) would be read as"),
        (float, math.inf, "x: .* writes NaN and infinity as null unless"),
        (float | None, math.inf, "x: inf would be read as None"),
        (dict[str, Any], {"at": date(2030, 1, 31)}, "x.at: .* would be read as '2030-01-31'"),
        (dict[tuple[int, int], int], {(1, 2): 3}, "x.1,2"),
        (list[Order], [GiftOrder(id=1, greeting="hi")], "x.0.greeting: the field is not in the schema"),
        (Order | Refund, Refund(id=1), "x: an instance of Refund would be read as Order; .* Literal field"),
        (Annotated[int, AfterValidator(lambda number: number * 100)], 100, "x: 100 would be read as 10000"),
        (int, "many", "x: Input should be a valid integer"),
        (bytes, b"\xff", "x: .*utf-8"),
        (str, "\ud800", "x: .*surrogates"),
    ],
)
def test_a_value_that_would_change_is_rejected_with_its_field(definition, value, message):
    model = create_model("Row", x=definition)
    with pytest.raises(SchemaMismatch, match=message):
        Codec(model).write(model.model_construct(x=value))


def test_what_a_model_keeps_out_of_its_messages_is_not_compared():
    class Job(BaseModel):
        model_config = ConfigDict(ser_json_inf_nan="constants")
        score: float
        cache: int = Field(0, exclude=True)
        _attempts: int = PrivateAttr(0)

        @computed_field
        def label(self) -> str:
            return "job"

    class LoggedJob(Job):
        pass

    job = LoggedJob(score=math.nan, cache=1)
    job._attempts = 3
    assert math.isnan(Codec(Job).round_trip(job).score)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (Created | Deleted, Deleted()),
        (Annotated[Created | Deleted, Field(discriminator="kind")], Deleted()),
        (Order | GiftOrder, GiftOrder(id=1, greeting="hi")),
        (Order | Point, Point(1)),
        (Point, Point(1, date(2030, 1, 31))),
        (TypeAdapter(list[Order]), [Order(id=1)]),
    ],
)
def test_unions_dataclasses_and_adapters_are_schemas(schema, value):
    codec = Codec(schema)
    assert repr(codec.round_trip(value)) == repr(value)
    jsonschema.validate(json.loads(codec.write(value)), json.loads(codec.schema.text))


@pytest.mark.parametrize(
    ("schema", "value", "message"),
    [
        (Created | Deleted, Order(id=1), "instance of Created"),
        (Order | Refund, Refund(id=1), "Refund would be read as Order"),
        (Point, Point(1.5), "x: Input should be a valid integer"),
        (Point, Point(1, "2030-01-31"), "seen: '2030-01-31' would be read as"),
        (TypeAdapter(OrderedDict[str, Any]), OrderedDict(a=b"x"), "a: b'x' would be read as 'x'"),
        (Point, {"y": 1}, "x: Field required"),
    ],
)
def test_unions_and_dataclasses_reject_other_values(schema, value, message):
    with pytest.raises(SchemaMismatch, match=message):
        Codec(schema).write(value)


@pytest.mark.parametrize("schema", [list, "Order", Order(id=1), Point(1), Order | None])
def test_other_objects_are_not_schemas(schema):
    with pytest.raises(InvalidArgument, match="schema= takes"):
        Codec(schema)


EXACT_TYPES = [
    (int, st.integers()),
    (bool, st.booleans()),
    (str, st.text(max_size=3)),
    (float, st.floats(allow_nan=False, allow_infinity=False)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (date, st.dates()),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    (Order, st.builds(Order)),
]
RISKY_TYPES = [
    (float, st.floats(allow_nan=False)),
    (bytes, st.binary(max_size=2)),
    (timedelta, st.timedeltas()),
    (SecretStr, st.builds(SecretStr, st.text(max_size=2))),
    (Any, st.sampled_from([1, "a", b"a", {1: 1}, {1}, math.inf, Decimal(1), Order(id=1)])),
    (Order, st.builds(GiftOrder)),
    (Refund, st.builds(Refund)),
]
OPTIONS = [{}, {"alias": "y"}, {"serialization_alias": "y"}, {"validation_alias": "y"}]


def draw_type(draw, depth):
    """Returns a type, a strategy for its values, and whether JSON can represent all of these values."""
    shape = draw(st.sampled_from(["exact", "risky", "list", "dict", "union", "dataclass"][: 6 if depth else 2]))
    if shape in ("exact", "risky"):
        return *draw(st.sampled_from(EXACT_TYPES if shape == "exact" else RISKY_TYPES)), shape == "exact"
    type, values, is_exact = draw_type(draw, depth - 1)
    if shape == "list":
        return list[type], st.lists(values, max_size=2), is_exact
    if shape == "dict":
        return dict[int, type], st.dictionaries(st.integers(0, 3), values, max_size=2), is_exact
    if shape == "dataclass":
        made = make_dataclass(f"Part{depth}", [("part", type)])
        return made, values.map(made), is_exact
    other, other_values, _ = draw_type(draw, depth - 1)
    return type | other | None, values | other_values | st.none(), False


@pytest.mark.slow
@examples(40)
@given(st.data())
def test_instances_of_generated_models_are_read_back_equal_or_rejected(data):
    type, values, is_exact = draw_type(data.draw, depth=2)
    options = data.draw(st.sampled_from(OPTIONS))
    model = create_model("Row", x=(type | None, Field(None, **options)))
    codec = Codec(model)
    for _ in range(3):
        sent = model.model_construct(x=data.draw(values))
        try:
            payload = codec.write(sent)
        except SchemaMismatch as error:
            assert not (is_exact and options in OPTIONS[:2])
            assert str(error).startswith(("a value does not fit Row: x", "a value does not fit Row: y"))  # noqa: PT017
        else:
            assert codec.read(payload) == model.model_validate_json(payload) == sent
