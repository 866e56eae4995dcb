"""The text of a result does not depend on which rows came first, on the groups of rows, or on restarts."""

import json
import re
from functools import lru_cache

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import InvalidArgument
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import InputRow, StepFailed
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
    pipeline.sql(f"SELECT {selected} FROM rows r", every="1 minute", to="out", errors="dead-letter")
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


TELLING = (
    "SELECT n::VARCHAR AS text, (n // 3)::VARCHAR AS third, (n * 1.1)::VARCHAR AS more, typeof(n) AS type, "
    "concat(items[1].a, '!') AS nested FROM (SELECT m AS n, items FROM rows)"
)


@lru_cache(typed=True)
def alone(number):
    """Returns DuckDB's result for one row, whose number has the type that DuckDB's JSON reader would give it."""
    value = f"{number}::{'BIGINT' if isinstance(number, int) else 'DOUBLE'}"
    found = duckdb.connect().sql(f"WITH rows AS (SELECT {value} AS m, [{{'a': {value}}}] AS items) {TELLING}")
    return dict(zip(found.columns, found.fetchall()[0], strict=True))


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
@examples(3)
@given(st.permutations([10, 7, 10.0, 10.5]), st.integers(1, 3), st.sets(st.just(1)))
def test_an_expression_sees_a_number_as_its_own_row_has_it(numbers, split, restarts):
    rows = [{"m": number, "items": [{"a": number}]} for number in numbers]
    assert results_of(TELLING, [rows[:split], rows[split:]], restarts) == list(map(alone, numbers))


def test_a_fraction_or_a_long_integer_does_not_change_the_text_of_other_numbers():
    for other in (0.5, 1 << 70):
        found = results_of("SELECT n::VARCHAR AS n, n // 3 AS third FROM rows", [[{"n": 10}, {"n": other}, {"n": 10}]])
        assert [row["n"] for row in found] == ["10", str(other), "10"]
        assert found[0] == found[2] == {"n": "10", "third": 3}


@pytest.mark.slow
def test_a_failing_row_among_rows_of_several_types_is_the_only_dead_letter():
    pipeline = Pipeline("p")
    pipeline.sql("SELECT n * n AS square, t::INT AS t FROM rows", to="out", errors="dead-letter")
    rows = [{"n": n, "t": t, "tags": [{}]} for n, t in ((0.5, "1"), (3, "x"), (3037000499, "3"), (1 << 40, "4"))]
    found = run(pipeline, {"rows": rows})
    assert [row["square"] for row in found["out"]] == [0.25, 3037000499**2, 2.0**80]
    assert found["rows.p.dead"] == [rows[1]]


def windowed(selected, numbers, sampled, **stream):
    """Puts all numbers into one window. The columns are inferred from the first `sampled` of them."""
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.stream("rows", **stream)
    pipeline.sql(f"SELECT {selected} AS found FROM rows", every="1 minute", to="out")
    rows = [InputRow(text({"n": n}).encode(), publish_time_us=1 << 50, offset=at) for at, n in enumerate(numbers)]
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    queries.windows[0].layout(TOPIC, {0: ()})
    queries.learn(TOPIC, rows[:sampled])
    assert queries.handle(TOPIC, rows).dead == []
    queries.windows[0].received(TOPIC, 0, at_end=True, finished=False, now_s=0.0)
    return sorted(json.loads(one.payload)["found"] for _, some in queries.close_windows(1e9) for one in some)


DECLARE = r'values of n need the type DOUBLE.*columns={"n": "DOUBLE"}'


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [[10, 0.5], [0.5, 10], [10, 10.0]])
def test_a_window_that_would_show_an_integer_as_a_double_needs_a_declaration(numbers):
    with pytest.raises(InvalidArgument, match=DECLARE):
        windowed("n::VARCHAR", numbers, 2)
    with pytest.raises(StepFailed, match=DECLARE):
        windowed("n::VARCHAR", numbers, 1)
    assert "10.0" in windowed("n::VARCHAR", numbers, 1, columns={"n": "DOUBLE"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selected", "numbers", "expected"),
    [
        ("n::VARCHAR", [10.0, 0.5], ["0.5", "10.0"]),
        ("n::VARCHAR", [10, 1 << 70], ["10", str(1 << 70)]),
        ("printf('%s%.2f', '$', n)", [0.5, 10], ["$0.50", "$10.00"]),
        ("n::DECIMAL(4,1)::VARCHAR", [10, 0.5], ["0.5", "10.0"]),
        ("'$' || sum(n)", [0.5, 10], ["$10.5"]),
    ],
)
def test_a_window_needs_no_declaration_if_no_number_would_change(selected, numbers, expected):
    assert windowed(selected, numbers, 1) == expected


@pytest.mark.slow
@pytest.mark.parametrize("scores", [[10, 0.5], [0.5, 10]])
def test_a_table_whose_integers_a_join_would_show_as_doubles_needs_a_declaration(scores):
    def joined(selected):
        pipeline = Pipeline("p")
        pipeline.table("users", key="id")
        pipeline.sql(f"SELECT {selected} AS n FROM rows JOIN users USING (id)", to="out")
        users = [{"id": id, "n": score} for id, score in enumerate(scores)]
        return run(pipeline, {"users": users, "rows": [{"id": scores.index(10)}]})["out"]

    assert joined("n + 1") == [{"n": 11}]
    with pytest.raises((InvalidArgument, StepFailed), match=DECLARE):
        joined("n::VARCHAR")


@pytest.mark.parametrize("join", ["JOIN users USING (id)", "LEFT JOIN users USING (id)", "NATURAL JOIN users"])
def test_a_join_by_name_can_use_a_column_with_several_kinds_of_values(join):
    pipeline = Pipeline("p")
    pipeline.table("users", key="id")
    pipeline.sql(f"SELECT name FROM rows {join} WHERE name IS NOT NULL", to="out", errors="dead-letter")
    users = [{"id": 2, "name": "Ann", "score": 1}, {"id": 3, "name": "Bo", "score": 1.5}]
    rows = [{"id": 2}, {"id": 1.5}, {"id": "3"}]
    found = run(pipeline, {"users": users, "rows": rows})
    assert found.pop("out") == [{"name": "Ann"}, {"name": "Bo"}]
    assert list(found.values()) == [[{"id": 1.5}]]


@pytest.mark.parametrize(
    ("condition", "rejected"),
    [("n > 1", [1]), ("n IN (1, 2)", [1]), ("item.n = 2", [1]), ("n::DOUBLE > 1", []), ("n::INT > 1", [])],
)
def test_a_json_number_is_never_rounded_without_an_explicit_cast(condition, rejected):
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.sql(f"SELECT n FROM rows WHERE {condition}", to="out", errors="dead-letter")
    rows = [InputRow(text({"n": n, "item": {"n": n}}).encode()) for n in (2, 1.5, "2", 2.0, None, 1, 7)]
    Queries(pipeline, state, ResultColumns(state, {})).learn(TOPIC, rows)
    dead = Queries(pipeline, state, ResultColumns(state, {})).handle(TOPIC, rows).dead
    assert [index for index, _ in dead] == rejected
    assert all("n has type JSON" in reason and "would round it" in reason for _, reason in dead)


BUYER = {"buyer": "STRUCT(name VARCHAR, pets STRUCT(age BIGINT)[])"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("selected", "rejected"),
    [
        ("*", ["buyer.vip", "buyer.pets[].kind"]),
        ("to_json(b) AS b FROM (SELECT buyer AS b", ["buyer.vip", "buyer.pets[].kind"]),
        ("buyer.pets[1] AS pet", ["buyer.pets[].kind"]),
        ("buyer.name, len(buyer.pets) AS pets, buyer.pets[1].age, buyer IS NULL AS unknown", []),
    ],
)
def test_a_declared_struct_ignores_only_the_fields_that_no_result_would_have(selected, rejected):
    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.stream("rows", columns=BUYER)
    pipeline.sql(f"SELECT {selected} FROM rows{')' * selected.count('(SELECT')}", to="out", errors="dead-letter")
    buyers = [{"name": "a", "unset": None}, {"vip": True}, {"pets": [{"age": 1, "kind": "cat"}]}]
    rows = [InputRow(text({"buyer": buyer}).encode()) for buyer in buyers]
    Queries(pipeline, state, ResultColumns(state, {})).learn(TOPIC, rows[:1])
    dead = Queries(pipeline, state, ResultColumns(state, {})).handle(TOPIC, rows).dead
    found = [re.match(r"(\S+) has the undeclared field '(\w+)'", reason) for _, reason in dead]
    assert [".".join(one.groups()) for one in found] == rejected


def test_a_declared_struct_matches_names_in_any_case_and_is_refused_if_most_rows_have_other_fields():
    assert results_of("SELECT buyer.name FROM rows", [[{"buyer": {"Name": "a"}}]], columns=BUYER) == [{"name": "a"}]
    with pytest.raises(InvalidArgument, match="undeclared field 'vip'"):
        results_of("FROM rows", [[{"buyer": {"vip": True}}]], columns=BUYER)
