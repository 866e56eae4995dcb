"""The text of a result does not depend on which rows came first, on the groups of rows, or on restarts."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run
from testing.schema_values import examples
from testing.typed_rows import TIMEOUT_S

TOPIC = "public/default/rows"
NUMBERS = st.sampled_from([10, 10.0, 10.5, None])
ITEMS = st.fixed_dictionaries({}, optional={"a": NUMBERS, "b": st.sampled_from([None, "x"])})
ROWS = st.fixed_dictionaries(
    {"n": NUMBERS}, optional={"m": NUMBERS, "item": ITEMS | st.none(), "items": st.lists(ITEMS, max_size=2)}
)


def text(value):
    return json.dumps(value, sort_keys=True)


def results_of(query, groups, restarts=(), **stream):
    """Returns the results for these groups of rows. Only the first row is known when the columns are inferred."""
    pipeline, state, found = Pipeline("p"), PipelineState(), []
    pipeline.stream("rows", **stream)
    pipeline.sql(query, to="out")
    for number, group in enumerate(groups):
        rows = [InputRow(json.dumps(row).encode(), publish_time_us=1) for row in group]
        if not number or number in restarts:
            queries = Queries(pipeline, state, ResultColumns(state, {}))
        if not number:
            queries.learn(TOPIC, rows[:1])
        outcome = queries.handle(TOPIC, rows)
        assert outcome.dead == []
        found += [json.loads(result.payload) for _, some in outcome.results for result in some]
    return found


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
@examples(3)
@given(st.lists(st.lists(ROWS, min_size=1, max_size=3), min_size=2, max_size=3), st.sets(st.integers(1, 2)))
def test_a_result_depends_only_on_its_own_row(groups, restarts):
    found = results_of("SELECT *, n AS same, n * 2 AS twice FROM rows", groups, restarts)
    rows = [row for group in groups for row in group]
    assert text(found) == text([row | {"same": row["n"], "twice": row["n"] and int(row["n"] * 2)} for row in rows])


@pytest.mark.parametrize("order", [1, pytest.param(-1, marks=pytest.mark.slow)])
def test_nulls_missing_fields_and_whole_numbers_pass_unchanged(order):
    rows = [{"n": 10, "o": {}}, {"n": 10.0}, {"n": 0.5, "m": None, "o": {"a": None}}][::order]
    assert text(results_of("FROM rows", [rows])) == text(rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "columns", "expected"),
    [
        ("SELECT n, m, r.o.A FROM rows r", {}, {"n": 10, "m": None, "a": 1.0}),
        ("WITH w AS (SELECT o.a AS b FROM rows) SELECT b AS c FROM w", {}, {"c": 1.0}),
        ("SELECT * EXCLUDE (o) REPLACE (n::DOUBLE AS n) FROM rows", {}, {"n": 10.0}),
        ("SELECT n / 2 AS n, {'x': [rows.n + 1]} AS o FROM rows", {}, {"n": 5.0, "o": {"x": [11]}}),
        ("SELECT * EXCLUDE (o) FROM rows", {"n": "DOUBLE", "m": "BIGINT"}, {"n": 10.0, "m": None}),
    ],
)
def test_names_casts_and_declarations_decide_the_form_of_a_result(query, columns, expected):
    rows = [{"n": 0.5, "m": 1, "o": {"a": 1}}, {"n": 10, "o": {"a": 1.0}}]
    assert text(results_of(query, [rows], columns=columns)[1]).lower() == text(expected)


@pytest.mark.slow
@pytest.mark.parametrize("other", [1, 0.5])
def test_a_fraction_in_another_window_does_not_change_a_result(other):
    pipeline = Pipeline("p")
    pipeline.stream("rows", time="t")
    pipeline.sql("SELECT n, sum(n) AS total, avg(n) AS mean FROM rows GROUP BY n", every="1 minute", to="out")
    rows = [{"t": 1_700_000_000, "n": other}, {"t": 1_700_000_100, "n": 10}]
    assert text(run(pipeline, {"rows": rows})["out"][1]) == text({"n": 10, "total": 10, "mean": 10.0})


@pytest.mark.slow
@pytest.mark.parametrize(("selected", "dead"), [("*", 1), ("list(r) AS found", 1), ("count(*) AS n", 0)])
def test_a_value_of_another_kind_has_the_same_effect_on_an_open_window_after_a_restart(selected, dead):
    pipeline, state, found = Pipeline("p"), PipelineState(), []
    pipeline.sql(f"SELECT {selected} FROM rows r", every="1 minute", to="out")
    payloads = [b'{"v": {"a": 10}}', b'{"v": {"a": 0.5, "b": 1}}', b'{"v": "text"}']
    for is_new in (True, False):
        rows = [InputRow(one, publish_time_us=1 << 50, offset=at, is_new=is_new) for at, one in enumerate(payloads)]
        queries = Queries(pipeline, state, ResultColumns(state, {}))
        queries.windows[0].layout(TOPIC, {0: ()})
        if is_new:
            queries.learn(TOPIC, rows[:1])
        rejected = queries.handle(TOPIC, rows).dead
        queries.windows[0].save()
        queries.windows[0].received(TOPIC, 0, at_end=True, finished=False, now_s=0.0)
        found.append(([one.payload for _, some in queries.close_windows(1e9) for one in some], len(rejected)))
    assert found[0][0] == found[1][0] != []
    assert found[0][1] == dead


@pytest.mark.slow
def test_a_column_that_a_query_uses_is_reported_when_it_becomes_double():
    pipeline, state, reports = Pipeline("p"), PipelineState(), []
    pipeline.sql("SELECT price // 3 AS third, items[1].n::VARCHAR AS n FROM rows", to="out")
    rows = [InputRow(text({"price": n, "items": [{"n": n}], "unused": n}).encode()) for n in (10, 0.5, 1.5)]
    queries = Queries(pipeline, state, ResultColumns(state, {}, reports.append))
    queries.learn(TOPIC, rows[:1])
    queries.handle(TOPIC, rows)
    [report] = reports
    assert 'columns={"items": "STRUCT(n DOUBLE)[]", "price": "DOUBLE"}' in report
