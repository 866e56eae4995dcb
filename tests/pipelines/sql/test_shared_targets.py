"""Queries whose changing results go to one target do not remove each other's rows."""

import json
import random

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


def test_a_group_that_moves_from_one_query_of_a_stream_to_another_stays_in_their_target():
    pipeline = Pipeline("p")
    pipeline.stream("t", columns=COLUMNS)
    for name, condition in ("often", "count(*) > 1"), ("once", "count(*) = 1"):
        pipeline.sql(f"SELECT id, '{name}' AS band FROM t GROUP BY id HAVING {condition}", to="out", name=name)
    run = Run(pipeline)
    run.handle("t", rows(1, 1))
    run.handle("t", rows(1))
    assert sorted(run.rows("out")) == [(0, "often"), (1, "once")]


@pytest.mark.parametrize("seed", range(3))
def test_keys_that_move_between_tables_end_with_their_rows_in_any_order_of_the_inputs(seed):
    dice, pipeline = random.Random(seed), Pipeline("p")
    changes, places = {"open": [], "paid": [], "old": []}, {}
    for table in changes:
        pipeline.table(table, columns=COLUMNS)
        pipeline.sql(f'FROM "{table}"', to="out", key="id", name=table)
    for n in range(40):
        id, table = dice.randrange(6), dice.choice([*changes, None])
        key = json.dumps({"id": id})
        if former := places.pop(id, None):
            changes[former[0]].append((key, None))
        if table:
            changes[table].append((key, {"id": id, "n": n}))
            places[id] = table, n
    run = Run(pipeline)
    while unread := [table for table, some in changes.items() if some]:
        table, count = dice.choice(unread), dice.randint(1, 4)
        run.handle(table, changes[table][:count])
        del changes[table][:count]
        if dice.random() < 0.1:
            run.start()
    assert sorted(run.rows("out")) == sorted((id, n) for id, (_, n) in places.items())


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
