"""Which values fit the columns of a table, before anything is written."""

import math
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Parquet
from magnetar.pipelines._model.json_values import to_json
from magnetar.pipelines._model.value_types import BIGINT, DOUBLE, VARCHAR
from magnetar.pipelines._state.result_columns import ResultColumns, to_table
from magnetar.pipelines._state.store import PipelineState

NOON = datetime(2013, 1, 1, 12)
TABLE, LAKE = DuckDB("x.duckdb", "x"), Parquet("lake")


@pytest.fixture
def state():
    return PipelineState()


@pytest.fixture
def columns(state):
    return ResultColumns(state, {sink.name: sink for sink in (TABLE, LAKE)})


@pytest.mark.parametrize(
    ("values", "type", "stored"),
    [
        ([None, 1, -(2**63)], "BIGINT", [None, 1, -(2**63)]),
        ([1, 2.0], "BIGINT", [1, 2]),
        ([1, 2.5], "DOUBLE", [1.0, 2.5]),
        ([1.5, 2], "DOUBLE", [1.5, 2.0]),
        ([True, None], "BOOLEAN", [True, None]),
        (["a", NOON], "VARCHAR", ["a", "2013-01-01T12:00:00Z"]),
        ([NOON, NOON.replace(tzinfo=UTC)], "TIMESTAMP", [NOON, NOON]),
        (
            [datetime(2013, 1, 1, 14, tzinfo=timezone(timedelta(hours=2)))],
            "TIMESTAMP WITH TIME ZONE",
            [NOON.replace(tzinfo=UTC)],
        ),
        ([-1, 2**64 - 1], "DECIMAL(38,0)", [-1, 2**64 - 1]),
        ([0, Decimal("19.99")], "DECIMAL(38,18)", [0, Decimal("19.99")]),
        ([NOON.date()], "DATE", [NOON.date()]),
        ([b"\0\xff"], "BLOB", [b"\0\xff"]),
        ([1.5, math.inf], "DOUBLE", [1.5, math.inf]),
        ([1.5, Decimal("19.99")], "DOUBLE", [1.5, 19.99]),
        (["a", NOON.date(), b"\xff"], "VARCHAR", ["a", "2013-01-01", "ff"]),
        ([{"a": 1}, [2], "b", 3], "JSON", ['{"a": 1}', "[2]", '"b"', "3"]),
    ],
)
def test_the_first_values_decide_about_a_column(columns, values, type, stored):
    results = [{"id": 1, "x": value} for value in values]
    for result in results:
        columns.check(TABLE.name, [result])
    assert columns.types(TABLE.name)["x"] == type
    table = to_table(columns.types(TABLE.name), list(map(to_json, results)))
    assert table.column("x").to_pylist() == stored


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ([1, "two"], "column x of duckdb:x.duckdb/x has type BIGINT, and this value does not fit: 'two'"),
        (["one", 2], "has type VARCHAR, and this value does not fit: 2"),
        ([1, True], "has type BIGINT, and this value does not fit: True"),
        ([1.5, 2**53 + 1], "has type DOUBLE, and this value does not fit: 9007199254740993"),
        ([1.5, Decimal("90071992547409.93")], "has type DOUBLE, and this value does not fit: Decimal"),
        ([Decimal(1) / 3], "column x of .* has no type that can hold this value"),
        ([b"a", "61"], "has type BLOB, and this value does not fit: '61'"),
        ([NOON, 5], "has type TIMESTAMP, and this value does not fit: 5"),
        (["a\0"], "NUL character"),
        ([{"a": ["b\0"]}], "NUL character"),
        ([None], "at least one column with a value"),
    ],
)
def test_a_value_that_does_not_fit_names_its_column_and_is_forgotten(columns, values, reason):
    with pytest.raises(ValueError, match=reason):
        columns.check(TABLE.name, [{"x": value} for value in values])
    assert columns.types(TABLE.name) == {}


def test_a_lake_keeps_the_types_of_its_first_write(columns):
    for name in (TABLE.name, LAKE.name):
        columns.check(name, [{"x": 1}])
        columns.fix(name)
    columns.check(TABLE.name, [{"x": 2.5}])
    with pytest.raises(ValueError, match=r"column x of parquet:lake has type BIGINT, and this value .*: 2\.5"):
        columns.check(LAKE.name, [{"x": 2.5}])


def test_columns_survive_a_restart(columns, state):
    columns.check(TABLE.name, [{"x": 1}])
    again = ResultColumns(state, {TABLE.name: TABLE})
    assert again.types(TABLE.name) == {"x": "BIGINT"}
    again.declare(TABLE.name, {"x": DOUBLE, "y": BIGINT})
    with pytest.raises(
        InvalidArgument, match="column x has type BIGINT in the target, but the query returns VARCHAR: cast it"
    ):
        again.declare(TABLE.name, {"x": VARCHAR})


def test_names_that_differ_in_upper_and_lower_case_alone_are_refused(columns):
    with pytest.raises(ValueError, match="two columns differ only in case: x, X"):
        columns.check(TABLE.name, [{"x": 1, "X": 2}])
