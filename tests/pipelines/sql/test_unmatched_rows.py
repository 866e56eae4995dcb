"""A keyed copy with a filter deletes, keeps or reports a row that stops matching."""

import json

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._tools.dry_run import DryRun

TOPIC, QUERY = "public/default/rows", "FROM rows WHERE n::INT > 0"


def copied(values, *, size=9, message_key="7", to="copy", **options):
    """Updates one row with each value. Returns the value of each result, or None for a deletion, and the reports."""
    pipeline, reports = Pipeline("p"), []
    pipeline.sql(QUERY, to=to, key="id", **options)
    rows = [InputRow(json.dumps({"id": 7, "n": n}).encode(), message_key) for n in values]
    run = DryRun(pipeline)
    run._columns.report = reports.append
    run.learn(TOPIC, rows)
    found = [one for at in range(0, len(rows), size) for one in run.handle(TOPIC, rows[at : at + size])]
    payloads = [one.payload for target, one in found if target == pipeline.steps[0].target]
    return [json.loads(one)["n"] if one else None for one in payloads], reports


@pytest.mark.parametrize("size", [1, 9])
def test_a_row_that_stops_matching_is_deleted_in_order(tmp_path, size):
    for to in ("copy", DuckDB(tmp_path / "shop.duckdb", "copy", key="id")):
        assert copied([1, 0, 2, None], size=size, to=to, unmatched="delete") == ([1, None, 2, None], [])


def test_a_kept_row_is_reported_once_unless_the_program_has_chosen():
    results, [report] = copied([1, 0, 0], size=1)
    assert (results, 'unmatched="delete"' in report) == ([1], True)
    assert copied([1, 0], unmatched="keep") == copied([1]) == ([1], [])


def test_a_dead_letter_deletes_nothing():
    assert copied(["1", "x"], unmatched="delete", errors="dead-letter") == (["1"], [])


@pytest.mark.parametrize("key", [None, "8"])
def test_the_run_stops_if_the_key_to_delete_is_unknown(key):
    with pytest.raises(StepFailed, match="keys of their results"):
        copied([1, 0], message_key=key, unmatched="delete")


@pytest.mark.parametrize("options", [{"key": None}, {"unmatched": "drop"}, {"every": "1m"}, {"to": "shared"}])
def test_a_choice_that_cannot_work_is_refused(options):
    pipeline = Pipeline("p")
    pipeline.sql("FROM rows", to="shared", name="first")
    with pytest.raises(InvalidArgument, match="unmatched="):
        pipeline.sql(QUERY, **{"to": "copy", "key": "id", "unmatched": "delete", **options})
