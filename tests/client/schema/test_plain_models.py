"""A plain model is serialized without a comparison only if the comparison would have passed."""

from typing import Annotated

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, RootModel, computed_field, create_model

from magnetar.client import SchemaMismatch
from magnetar.client._schema.codecs import ModelValues
from magnetar.client._schema.plain_models import plain_model
from testing.schema_values import examples


class Flight(BaseModel):
    number: int
    origin: str = Field("JFK", description="An airport")
    delay: float | None = None
    annulled: bool = False


GOOD = {"number": 1, "origin": "LGA", "delay": 0.1, "annulled": True}
ANY_VALUE = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(),
    st.sampled_from(["null", "\ud800", b"a", 2**60 + 1]),
)


@examples(60)
@given(st.dictionaries(st.sampled_from([*GOOD, "other"]), ANY_VALUE, max_size=2))
def test_the_payload_is_that_of_the_general_encoder(changes):
    flight, general = Flight(**GOOD), ModelValues(Flight)
    flight.__dict__.update(changes)
    general._plain = None
    assert (data := plain_model(Flight).encoded(flight)) is None or data == general.encoded(flight)


def test_ordinary_values_need_no_comparison():
    plain = plain_model(Flight)
    for flight in (Flight(**GOOD), Flight(number=2**70)):
        assert Flight.model_validate_json(plain.encoded(flight)) == flight
    single = create_model("Single", a=(int, ...))
    assert plain_model(single).encoded(single(a=1)) == b'{"a":1}'


@pytest.mark.parametrize(
    "change",
    [{"delay": float("nan")}, {"delay": 2**60 + 1}, {"number": 1.5}, {"number": None}, {"number": 10**5000}],
    ids=["nan", "rounded", "float", "none", "long"],
)
def test_a_value_that_would_change_is_still_refused(change):
    with pytest.raises(SchemaMismatch):
        ModelValues(Flight).encoded(Flight.model_construct(**GOOD | change))


class Computed(BaseModel):
    a: int

    @computed_field
    def b(self) -> int:
        return 1


class Overridden(BaseModel):
    a: int

    def model_dump_json(self, **_):
        return "{}"


class Stripped(BaseModel, str_strip_whitespace=True):
    a: str


def test_a_model_that_may_change_or_refuse_a_value_is_not_plain():
    fields = [
        (int, Field(gt=0)),
        (int, Field(alias="b")),
        (int, Field(exclude=True)),
        (float, Field(allow_inf_nan=False)),
        (Annotated[int, AfterValidator(abs)], ...),
        (Annotated[int, PlainSerializer(abs)], ...),
        (int | float, ...),
        (list[int], ...),
        (Flight, ...),
    ]
    models = [Computed, Overridden, Stripped, RootModel[int], *(create_model("One", a=field) for field in fields)]
    assert [model for model in models if plain_model(model)] == []
