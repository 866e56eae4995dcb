"""A field that an older message lacks has the same Python type as in newer messages."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from magnetar.client import Schema
from magnetar.client._schema.codecs import AvroValues, WriterSchema

DAY = {"type": "int", "logicalType": "date"}


def record(name, *fields):
    return {"type": "record", "name": name, "fields": list(fields)}


@pytest.mark.parametrize(
    ("type", "default", "wanted"),
    [
        (DAY, 1, date(1970, 1, 2)),
        ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, "\xff", Decimal("-0.01")),
        ([{"type": "long", "logicalType": "timestamp-millis"}, "null"], 0, datetime(1970, 1, 1, tzinfo=UTC)),
        ({"type": "string", "logicalType": "uuid"}, str(UUID(int=1)), UUID(int=1)),
        ({"type": "map", "values": {"type": "array", "items": DAY}}, {"a": [0]}, {"a": [date(1970, 1, 1)]}),
        (record("Inner", {"name": "day", "type": DAY, "default": 0}), {}, {"day": date(1970, 1, 1)}),
        (["null", DAY], None, None),
        ("bytes", "\xff", b"\xff"),
    ],
)
@pytest.mark.parametrize("outer", ["record", "union", "array"])
def test_a_default_has_its_logical_type(type, default, wanted, outer):
    def schema(*added):
        row = record("Row", {"name": "id", "type": "int"}, *added)
        forms = {"record": row, "union": ["null", row], "array": {"type": "array", "items": row}}
        return Schema.avro(json.dumps(forms[outer]))

    def value(**fields):
        return [fields] if outer == "array" else fields

    new = schema({"name": "added", "type": type, "default": default})
    for writer in (schema(), new):
        data = AvroValues(writer).encoded(value(id=1))
        assert AvroValues(new).decoded(WriterSchema(writer, {}), data) == value(id=1, added=wanted)
