"""Keys and deletions pass through queries, and a row of a table that stops matching is deleted."""

import json

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Deletion, DuckDB, Pipeline
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._tools.dry_run import DryRun
from magnetar.pipelines.testing import run

TOPIC, QUERY = "public/default/rows", "FROM rows WHERE n::INT > 0"


def copied(values, *, size=9, message_key="7", to="copy", key="id", tables=(TOPIC,), **options):
    """Updates one row with each value. Returns the value of each result, or None for a deletion."""
    pipeline, reports = Pipeline("p"), []
    pipeline.stream("rows")
    pipeline.sql(QUERY, to=to, key=key, **options)
    pipeline._plan_with(tables)
    rows = [InputRow(json.dumps({"id": 7, "n": n}).encode(), message_key) for n in values]
    dry = DryRun(pipeline)
    dry._columns.report = reports.append
    dry.learn(TOPIC, rows)
    found = [one for at in range(0, len(rows), size) for one in dry.handle(TOPIC, rows[at : at + size])]
    assert not reports
    payloads = [one.payload for target, one in found if target == pipeline.steps[0].target]
    return [json.loads(one)["n"] if one else None for one in payloads]


@pytest.mark.parametrize("size", [1, 9])
def test_a_row_of_a_table_that_stops_matching_is_deleted_in_order(tmp_path, size):
    for target in ({}, {"key": None}, {"to": DuckDB(tmp_path / "shop.duckdb", "copy", key="id")}):
        assert copied([1, 0, 2, None], size=size, **target) == [1, None, 2, None]


def test_an_event_without_a_result_deletes_nothing():
    assert copied([1, 0], tables=()) == copied([1, 0], tables=(), key=None) == [1]


def test_a_dead_letter_deletes_nothing():
    assert copied(["1", "x"], errors="dead-letter") == ["1"]


@pytest.mark.parametrize("key", [None, "8"])
def test_results_with_another_key_than_their_messages_stay(key):
    assert copied([1, 0], message_key=key) == [1]


def test_two_filters_of_one_history_cannot_share_a_target():
    pipeline = Pipeline("p")
    pipeline.stream("rows")
    pipeline.sql(QUERY, to="shared", name="first")
    pipeline.sql("FROM rows WHERE n < 0", to="shared")
    with pytest.raises(InvalidArgument, match="combine the steps"):
        pipeline._plan_with([TOPIC])


@pytest.mark.parametrize("options", [{}, {"every": "1 minute"}])
def test_a_deletion_stops_a_count_unless_the_stream_is_declared(options):
    rows = {"rows": [{"id": 7}, Deletion(7)]}
    assumed, declared = Pipeline("p"), Pipeline("p")
    declared.stream("rows")
    for pipeline in (assumed, declared):
        pipeline.sql("SELECT count(*) AS n FROM rows", to="out", **options)
    assert run(declared, rows) == {"out": [{"n": 1}]}
    with pytest.raises(StepFailed, match="declare the topic with table"):
        run(assumed, rows)


def test_the_results_of_a_function_on_a_table_are_counted_only_after_a_declaration():
    pipeline = Pipeline("p")
    pipeline.each("rows", to="clean", name="clean")(lambda row: row)
    pipeline.sql("SELECT count(*) AS n FROM clean", to="out")
    with pytest.raises(InvalidArgument, match="may be events or replace each other"):
        pipeline._plan_with([TOPIC])


def test_a_refusal_that_the_cluster_causes_names_the_table():
    pipeline = Pipeline("p")
    pipeline.sql("SELECT count(*) AS n FROM rows", to="out", every="1 minute")
    with pytest.raises(InvalidArgument, match=rf"{TOPIC} is a table.*stream\(\).*time="):
        pipeline._plan_with([TOPIC])
