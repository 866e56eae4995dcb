"""A deletion in an input topic reaches the key of its results, and never changes the type of a sink's key column."""

import json
from datetime import datetime, time
from decimal import Decimal
from uuid import UUID

import pytest

from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._model.json_values import key_text
from magnetar.pipelines._model.topic_schema import Shape, with_decimals
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState


@pytest.mark.parametrize("form", ["%s", '{"id": %s}'])
@pytest.mark.parametrize(
    ("number", "deleted"),
    [
        ("7", [7]),
        ("7.0", [7]),
        ("7.5", []),
        ("1e30", []),
        ("9007199254740992.0", [2**53]),
        ("9007199254740993.0", [2**53 + 1]),
    ],
)
def test_a_deletion_does_not_widen_an_integer_key(tmp_path, form, number, deleted):
    pipeline, sink, reports = Pipeline("p"), DuckDB(tmp_path / "shop.duckdb", "orders", key="id"), []
    pipeline.sql("SELECT * FROM rows", to=sink)
    [step] = pipeline.steps
    columns = ResultColumns(PipelineState(), {step.target: sink}, reports.append)
    columns.check(step.target, [{"id": 7}])
    columns.note_keys(step, "7", [{"id": 7}])

    results = columns.passed_on(step, InputRow(b"", form % number))

    assert [json.loads(result.key) for result in results] == [{"id": id} for id in deleted]
    assert columns.types(step.target) == {"id": "BIGINT"}
    assert len(reports) == (0 if deleted else 1)


@pytest.mark.parametrize(
    ("value", "in_key", "other"),
    [
        (datetime(2025, 5, 1), "2025-05-01T00:00:00Z", "2025-05-01T00:00:01Z"),
        (time(1, 2, 3, 500000), "01:02:03.5", "01:02:03"),
        (with_decimals("2.50", Shape(text="decimal")), 2.5, 2.501),
        (Decimal("2.50"), "2.50", "2.51"),
        (7.0, 7, 70),
        (7, 7.0, 7.25),
        (UUID(int=10), str(UUID(int=10)).upper(), str(UUID(int=11))),
    ],
)
def test_a_tombstone_has_the_key_of_the_result_that_it_deletes(value, in_key, other):
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.sql("FROM rows", to="copy", key="id")
    [step] = pipeline.steps
    ResultColumns(state, {}).note_keys(step, json.dumps({"id": in_key}), [{"id": value}])
    for deleted in (in_key, other):
        results = ResultColumns(state, {}).passed_on(step, InputRow(b"", json.dumps({"id": deleted})))
        assert (key_text(value) in [one.key for one in results]) == (deleted is in_key)
