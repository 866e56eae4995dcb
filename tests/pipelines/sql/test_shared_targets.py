"""Queries whose changing results go to one target do not remove each other's rows."""

import json

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Pipeline
from testing.running_queries import Run

COLUMNS = {"id": "BIGINT", "n": "BIGINT"}


def rows(*values):
    return [(json.dumps({"id": id}), {"id": id, "n": n}) for id, n in enumerate(values)]


def test_a_row_that_moves_from_one_query_to_another_stays_in_their_target():
    pipeline = Pipeline("p")
    pipeline.table("t", columns=COLUMNS)
    pipeline.sql("SELECT id, 'low' AS band FROM t WHERE n < 3", to="out", name="low")
    pipeline.sql("SELECT id, 'high' AS band FROM t WHERE n >= 3", to="out", name="high")
    run = Run(pipeline, t=rows(1, 5, 5))
    run.handle("t", rows(1, 5, 5))
    run.handle("t", rows(5, 1, None))
    assert sorted(run.rows("out")) == [(0, "high"), (1, "low")]


def test_the_rows_of_two_tables_share_a_topic_only_with_a_key_that_tells_them_apart():
    def merged(**options):
        pipeline = Pipeline("p")
        for land in ("eu", "us"):
            pipeline.table(land, columns=COLUMNS)
            pipeline.sql(f"SELECT '{land}' AS land, id FROM {land}", to="out", name=land, **options)
        return pipeline

    with pytest.raises(InvalidArgument, match="may have the same keys"):
        merged()
    run = Run(merged(key=["land", "id"]), eu=rows(1), us=rows(1))
    for land in ("eu", "us"):
        run.handle(land, rows(1))
    assert sorted(run.rows("out")) == [("eu", 0), ("us", 0)]
