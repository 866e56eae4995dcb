"""Sessions, calendar windows, views, Python functions in SQL, and steps that read other steps."""

import json
import os
import random
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from magnetar.client import InvalidArgument
from magnetar.client.message import from_microseconds, to_microseconds
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._model.sql.window_options import window_size
from magnetar.pipelines._state.store import RUNNING
from magnetar.pipelines.testing import run
from testing.composed_queries import CHANGING, composed, in_batch, visits
from testing.running_queries import Run, comparable


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("EXAMPLES_FACTOR", "1"))))
def test_all_steps_give_the_results_of_queries_over_all_rows(seed):
    rows = visits(random.Random(seed), 500)
    found = run(composed(), {"visits": rows})
    for name, expected in in_batch(rows).items():
        some = {str(next(iter(row.values()))): row for row in found[name]}.values() if name in CHANGING else found[name]
        assert Counter(map(comparable, some)) == expected, name


@pytest.mark.parametrize(
    ("zone", "first"),
    [
        ("America/Sao_Paulo", "2017-10-13"),  # Midnight is skipped.
        ("America/Havana", "2017-11-03"),  # Midnight comes twice.
        ("Pacific/Apia", "2011-12-28"),  # A whole day is skipped.
        ("Asia/Kathmandu", "1969-12-29"),
    ],
)
def test_a_day_contains_exactly_the_times_that_have_its_date(zone, first):
    size = window_size("1 day", None, zone)
    for quarters in range(5 * 96):
        time = datetime.fromisoformat(first).replace(tzinfo=UTC) + timedelta(minutes=15 * quarters)
        end = size.first_end(to_microseconds(time))
        day = date(1970, 1, 1) + timedelta(size.first_day(end))
        inside = [time, from_microseconds(size.start_of(end)), from_microseconds(end - 1)]
        outside = [from_microseconds(size.start_of(end) - 1), from_microseconds(end)]
        assert [one.astimezone(ZoneInfo(zone)).date() == day for one in inside + outside] == [1, 1, 1, 0, 0]


def test_a_row_can_join_two_sessions_and_a_late_row_starts_none():
    pipeline = Pipeline("p")
    pipeline.stream("s", time="t", late="30 seconds", columns={"t": "TIMESTAMP_S"})
    pipeline.sql("SELECT k, list(epoch(t)::INT) AS times FROM s GROUP BY k", session="10 seconds", per="k", to="out")
    rows = [{"k": k, "t": t} for k, t in [(1, 0), (1, 20), (2, 5), (1, 10), (2, 16), (1, 100), (1, 25)]]
    found = run(pipeline, {"s": rows})
    assert [list(row.values()) for row in found["out"]] == [[2, [5]], [2, [16]], [1, [0, 10, 20]], [1, [100]]]
    assert found["s.p.dead"] == rows[-1:]


def test_closed_sessions_leave_no_state_and_open_sessions_keep_their_key():
    def sessions(per):
        pipeline = Pipeline("p")
        pipeline.sql("SELECT count(*) AS n FROM s", session="1 minute", per=per, to="out")
        return pipeline

    started = Run(sessions("k"), s=[{"k": 1, "x": 1}])
    started.queries.windows[0].layout("public/default/s", {0: ()})
    started.handle("s", [(None, {"k": 1}), (None, {"k": 1})])
    with pytest.raises(InvalidArgument, match="the key of a step has changed"):
        started.start(sessions("x"))
    started.start(sessions("k"))
    started.queries.windows[0].windows.close_all()
    [(_, [result])] = started.queries.close_windows(0.0)
    assert json.loads(result.payload) == {"n": 2}
    assert [space for space in started.state.spaces if space.startswith(RUNNING)] == [f"{RUNNING}out/step"]
    started.start(sessions("x"))


def test_a_step_sees_the_exact_types_and_the_deletions_of_an_earlier_step():
    pipeline = Pipeline("p")
    pipeline.table("users", key="id")
    pipeline.sql("SELECT id, born::DATE AS born, 0.1::DECIMAL(38,20) AS tax FROM users WHERE id < 3", to="adults")
    pipeline.sql("SELECT year(born) AS year, sum(tax)::VARCHAR AS tax FROM adults GROUP BY ALL", to="years")
    pipeline.each("years", to="copy", name="copy")(lambda row: row)
    found = run(pipeline, {"users": [{"id": id, "born": "2000-01-01"} for id in range(4)]})
    assert found["copy"] == found["years"] == [{"year": 2000, "tax": "0.30000000000000000000"}]


def test_views_read_views_and_a_with_clause_hides_only_its_own_name():
    pipeline = Pipeline("p")
    pipeline.view("Small", "SELECT x FROM s WHERE x < 3 -- a comment")
    pipeline.view("twice", "SELECT 2 * x AS x FROM small")
    pipeline.sql("WITH small AS (SELECT x + 1 AS x FROM twice) FROM small", to="out")
    assert run(pipeline, {"s": [{"x": x} for x in range(1, 5)]}) == {"out": [{"x": 3}, {"x": 5}]}


@pytest.mark.slow
def test_a_function_gets_and_returns_exact_values_and_null_only_if_it_asks_for_it():
    pipeline = Pipeline("p")

    @pipeline.function
    def shown(value) -> str:
        return repr(value)

    @pipeline.function
    def parts(text: str | None, count: int) -> list[Decimal] | None:
        return [Decimal(text or 0) / count] * count

    @pipeline.function()
    def wrapped(value) -> dict:
        return {"value": value}

    pipeline.sql("SELECT shown(x) AS x, parts(y, 2) AS y, wrapped(z) AS z FROM s", to="out")
    assert run(pipeline, {"s": [{"x": 10, "y": "0.1", "z": [2**62]}, {"x": 0.5}, {}]})["out"] == [
        {"x": "10", "y": [0.05, 0.05], "z": {"value": [2**62]}},
        {"x": "0.5", "y": [0, 0], "z": None},
        {"x": None, "y": [0, 0], "z": None},
    ]


def called(function, returns, argument, **options):
    pipeline = Pipeline("p")
    pipeline.function(function, name="f", returns=returns)
    pipeline.sql(f"SELECT f({argument}) AS y FROM s", to="out", **options)
    return run(pipeline, {"s": [{"x": 2**53 + 1}]})["out"][0]["y"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("sum(x)", 2**53 + 1),
        (
            "{'a': [x::HUGEINT, NULL], 'b': NULL::HUGEINT, 'c': 1.50}",
            {"a": [2**53 + 1, None], "b": None, "c": Decimal("1.50")},
        ),
        ("TIMESTAMP '2025-05-01' - TIMESTAMP '2025-05-03 00:00:00.000001'", -timedelta(days=2, microseconds=1)),
    ],
)
def test_a_function_gets_a_sum_as_an_int_and_an_interval_as_a_timedelta(argument, expected):
    assert called(lambda value: repr(value), "VARCHAR", argument) == repr(expected)


@pytest.mark.slow
def test_a_function_may_return_the_numbers_and_arrays_of_numpy():
    found = called(lambda x: {"a": [np.int64(x), np.bool_(x)], "b": np.array([x])}, "JSON", "x")
    assert found == {"a": [2**53 + 1, True], "b": [2**53 + 1]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("argument", "reason"),
    [
        ("x", r"^the function f\(\) must return BIGINT, but .* type object"),
        ("to_months(sign(x))", "^an interval with months"),
    ],
)
@pytest.mark.parametrize("every", [None, "1 minute"])
def test_a_value_that_cannot_pass_between_sql_and_python_is_explained(argument, reason, every):
    with pytest.raises(StepFailed, match=reason):
        called(lambda x: object(), "BIGINT", argument, every=every)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("x", "reason"),
    [(0, r"^the function share\(\) raised ZeroDivisionError"), (4, r"^the result of share\(\) has type BIGINT.*2\.5")],
)
def test_a_function_that_raises_or_would_be_rounded_fails_for_its_row(x, reason):
    def shares(errors):
        pipeline = Pipeline("p")
        pipeline.function(lambda x: 10 / x, name="share", returns="BIGINT")
        pipeline.sql("SELECT share(x) AS n FROM s", to="out", errors=errors)
        return run(pipeline, {"s": [{"x": 5}, {"x": x}]})

    assert shares("dead-letter") == {"out": [{"n": 2}], "s.p.dead": [{"x": x}]}
    with pytest.raises(StepFailed, match=f"{reason}.*row=`1`"):
        shares("stop")


@pytest.mark.parametrize(
    ("declare", "reason"),
    [
        (lambda p: p.sql("FROM s", to="a", every="1 hour", timezone="Asia/Kolkata"), "whole days"),
        (lambda p: p.sql("FROM s", to="a", every="1 day", timezone="Berlin"), "does not know the time zone"),
        (lambda p: p.sql("FROM s", to="a", timezone="UTC"), "need windows"),
        (lambda p: p.sql("FROM s", to="a", every="1 day", over="1 month"), "multiple of `every`"),
        (lambda p: p.sql("FROM s", to="a", session="1 hour"), "need both session= and per="),
        (lambda p: p.sql("FROM s, t", to="a", session="1 hour", per="k"), "reads one stream"),
        (lambda p: p.sql("FROM s JOIN made USING (k)", to="a"), "until the function make has returned"),
        (lambda p: p.view("s", "FROM s"), "a view needs a name"),
        (lambda p: p.function(lambda x: x, name="upper", returns="VARCHAR"), "DuckDB already has"),
        (lambda p: p.function(lambda x: x, name="mine"), "needs the type"),
        (lambda p: p.function(lambda *x: x, name="mine", returns="JSON"), "fixed number of arguments"),
    ],
)
def test_a_declaration_that_cannot_work_is_refused(declare, reason):
    pipeline = Pipeline("p")
    pipeline.each("raw", to="made", name="make")(lambda row: row)
    with pytest.raises(InvalidArgument, match=reason):
        declare(pipeline)
