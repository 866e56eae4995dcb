"""The SQL of other systems' tutorials either runs, or is refused with a form that does."""

import random
import re

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import StepFailed
from testing.running_queries import Reference, Run, generated_messages, pipeline_of

BID = {"id": 1, "lot": 1, "price": 5, "placed_at": "2025-05-01T14:07:00+02:00"}


def compare(query, same=None):
    run, reference = Run(pipeline_of({"q": (query, None)})), Reference()
    for topic, messages in generated_messages(random.Random(query), 12):
        if topic in run.topics:
            run.handle(topic, messages)
            reference.add(topic, messages)
            assert run.rows("q") == reference.rows(same or query)
    assert run.rows("q")


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "SELECT DISTINCT ON (lot) * FROM bids ORDER BY lot, seen DESC, n",
        "SELECT DISTINCT ON (1, odd) land, age % 2 AS odd, name AS who FROM users ORDER BY score NULLS FIRST, who",
        "SELECT DISTINCT ON (lot) lot, who, count(*) AS c FROM bids GROUP BY lot, who ORDER BY c DESC, who",
        "SELECT who, count(*) FROM (SELECT DISTINCT ON (lot) who FROM bids ORDER BY price DESC, n) GROUP BY who",
    ],
)
def test_distinct_on_keeps_the_first_row_of_each_key(query):
    compare(query)


def run_of(query, **options):
    pipeline = Pipeline("p")
    pipeline.stream("bids", columns={"placed_at": "TIMESTAMP"} if "date_trunc" in query else None)
    pipeline.sql(query, **{"to": "out", **options})
    return Run(pipeline, bids=[BID], lots=[{"id": 1}])


def test_a_null_group_in_a_table_is_told_to_use_coalesce(tmp_path):
    query, sink = "SELECT {}, count(*) AS n FROM bids GROUP BY ALL", DuckDB(tmp_path / "f", "t", key="lot")
    with pytest.raises(StepFailed, match="give such rows a key") as refusal:
        run_of(query.format("lot"), to=sink).handle("bids", [(None, {"id": 2})])
    run = run_of(query.format(re.search(r"coalesce\(.*?\) AS lot", str(refusal.value))[0]), to=sink)
    run.handle("bids", [(None, {"id": 2})])
    assert run.take("t") == [(None, {"lot": 0, "n": 1})]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "shown", "working"),
    [
        ("SELECT lot, last(price) FROM bids GROUP BY lot", r"arg_max\(.*?\)", "SELECT lot, {} FROM bids GROUP BY lot"),
        ("SELECT lot, first(price) FROM bids GROUP BY lot", r"arg_min\(.*?\)", "SELECT lot, {} FROM bids GROUP BY lot"),
        ("SELECT lot, array_agg(price) FROM bids GROUP BY lot", "SELECT lot.* <= 3", "{}"),
        ("SELECT count(*) FROM bids GROUP BY TUMBLE(placed_at, INTERVAL 1 HOUR)", "SELECT win.* BY window_start", "{}"),
        (
            "SELECT count(*) FROM bids WHERE placed_at::TIMESTAMP > now() - INTERVAL 1 HOUR",
            "date_trunc.* AS hour", "SELECT {}, count(*) FROM bids GROUP BY hour",
        ),
        (
            "SELECT l.id, price FROM lots l, LATERAL (FROM bids WHERE lot = l.id ORDER BY price DESC LIMIT 1)",
            "FROM lots l JOIN.* = 1", "SELECT l.id, price {}",
        ),
    ],
)  # fmt: skip
def test_a_refusal_shows_a_form_that_works(query, shown, working):
    with pytest.raises(InvalidArgument) as refusal:
        run_of(query)
    run = run_of(working.format(re.search(shown, str(refusal.value))[0]))
    for topic, row in (("lots", {"id": 1}), ("bids", BID)):
        if topic in run.topics:
            run.handle(topic, [(None, row)])
    assert len(run.take()) == 1


@pytest.mark.parametrize(
    "source",
    [
        "TUMBLE(bids, placed_at, INTERVAL '10 minutes')",
        "TABLE(TUMBLE(TABLE bids, DESCRIPTOR(placed_at), INTERVAL '10' MINUTES)) AS b",
    ],
)
def test_tumble_groups_rows_by_window_and_a_late_row_corrects_its_window(source):
    run = run_of(f"SELECT window_start, window_end, sum(price) AS total FROM {source} GROUP BY 1, 2")
    for time in ("14:07:00+02:00", "12:10:00Z", "12:00:00"):
        run.handle("bids", [(None, BID | {"placed_at": f"2025-05-01T{time}"})])
    found = [(row["window_start"][11:16], row["window_end"][11:16], row["total"]) for _, row in run.take()]
    assert found == [("12:00", "12:10", 5), ("12:10", "12:20", 5), ("12:00", "12:10", 10)]


@pytest.mark.parametrize(
    ("query", "options", "words"),
    [
        ("FROM HOP(bids, placed_at, INTERVAL 1 MINUTE, INTERVAL 5 MINUTES)", {}, 'over="5 minutes"'),
        ("FROM TUMBLE(bids, placed_at, INTERVAL 1 MINUTE)", {"every": "1 hour"}, "leave out either"),
    ],
)
def test_other_window_functions_point_to_the_options(query, options, words):
    with pytest.raises(InvalidArgument, match=words):
        run_of(query, **options)
