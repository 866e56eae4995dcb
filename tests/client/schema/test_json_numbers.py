"""The numbers in JSON are decimal, and can have more digits than a float."""

import json
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import BaseModel, TypeAdapter

from magnetar.client import Schema, SchemaMismatch
from magnetar.client._schema.codecs import value_as_json
from magnetar.client.schema import prefix_of
from testing.schema_values import Codec

LONG = "1.123456789012345678"


class Payment(BaseModel):
    amount: Decimal
    rate: float = 0.0
    note: Any = None


def test_every_price_is_a_multiple_of_a_cent():
    prices = Codec(Schema.json('{"items": {"multipleOf": 0.01}}'))
    valid = [7, *(cents / 100 for cents in range(500))]
    assert prices.round_trip(valid) == valid
    with pytest.raises(SchemaMismatch, match=r"4\.025 is not a multiple of 0\.01"):
        prices.write([4.025])


def test_a_decimal_field_gets_all_digits_of_a_number():
    data = f'{{"amount": {LONG}, "rate": {LONG}, "note": ["\\" {LONG}", 2{LONG}]}}'.encode()
    wanted = Payment(amount=Decimal(LONG), rate=float(LONG), note=[f'" {LONG}', float(f"2{LONG}")])
    assert Codec(Payment).read(data) == wanted
    assert Codec(TypeAdapter(list[Payment])).read(b"[%s]" % data) == [wanted]


def test_a_number_does_not_become_text():
    with pytest.raises(SchemaMismatch, match="cannot be read exactly"):
        Codec(Payment).read(f'{{"amount": {LONG}, "note": {LONG}}}'.encode())


@pytest.mark.parametrize("number", [LONG, "1e400", "0.30000000000000004"])
def test_a_printed_value_has_all_digits_on_one_line(number):
    data = f'{{"x":\n{number}}}'.encode()
    message = SimpleNamespace(payload=prefix_of(1) + data, value=json.loads(data))
    assert value_as_json(message) == f'{{"x": {number}}}'.encode()
