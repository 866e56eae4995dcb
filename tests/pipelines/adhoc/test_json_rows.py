"""Converting a table by columns gives the bytes that converting each row gives."""

import math
import random
from decimal import Decimal

import pyarrow as pa
import pytest

from magnetar.pipelines._adhoc import writing
from magnetar.pipelines._adhoc.frames import plain_table
from magnetar.pipelines._model.json_values import json_text, key_text
from testing.generated_frames import ORDINARY, SHAPES, column

VALUES = ORDINARY | {
    "odd floats": [math.nan, math.inf, -math.inf, -0.0, 5e-324, 1e16, 1e-7],
    'a "name"\n': ['"', "\\", "\x1f\x7f\u2028", "null"],
    "nothing": [None],
}


def with_decimals_as_text(value):
    if isinstance(value, dict):
        return {name: with_decimals_as_text(one) for name, one in value.items()}
    if isinstance(value, list):
        return list(map(with_decimals_as_text, value))
    return f"{value:f}" if isinstance(value, Decimal) else value


@pytest.mark.parametrize("shape", SHAPES)
def test_payloads_and_keys_are_those_of_the_rows(shape, monkeypatch):
    monkeypatch.setattr(writing, "BATCH_ROWS", 16)
    chance = random.Random(1)
    shaped = {name: values for name, values in VALUES.items() if shape == "plain" or name != "uuid"}
    whole = plain_table(pa.table({name: column(chance, values, shape, rows=60) for name, values in shaped.items()}))
    table = pa.concat_tables([whole.slice(3), whole.slice(0, 0), whole.slice(0, 5)])
    rows = with_decimals_as_text(table.to_pylist())
    found = [payload for payloads, _ in writing._messages(table, None) for payload in payloads]
    assert found == [json_text(row).encode() for row in rows]
    for name in table.column_names:
        keyed = table.select([name]).drop_null()
        keys = [key for _, some in writing._messages(keyed, name) for key in some]
        assert keys == [key_text(row[name]).encode() for row in rows if row[name] is not None]


def test_rows_without_columns_are_empty_objects():
    assert writing._messages(pa.table({"a": [1, 2]}).select([]), None) == [([b"{}", b"{}"], None)]
