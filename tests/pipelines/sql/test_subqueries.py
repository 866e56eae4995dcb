"""Comma joins and subqueries in running queries give DuckDB's results after every group of rows."""

import os
import random
from functools import partial

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._state.store import PipelineState
from testing.running_queries import Reference, Run, generated_messages, pipeline_of

FACTOR = int(os.environ.get("EXAMPLES_FACTOR", "1"))
OWN_LAND = "FROM lands WHERE code = land"

VALUES = {
    "count-of-no-rows": f"(SELECT count(*) + age {OWN_LAND})",
    "case-over-no-rows": f"(SELECT CASE WHEN max(tax) > 1 THEN 'a' ELSE 'b' END {OWN_LAND})",
    "having": f"(SELECT count(tax) AS c {OWN_LAND} HAVING c = 0)",
    "exists-aggregate": f"EXISTS (SELECT count(*) {OWN_LAND})",
    "in-aggregate": f"age - 1 NOT IN (SELECT count(*) {OWN_LAND})",
    "scalar": f"(SELECT tax {OWN_LAND} AND age > 1)",
    "not-in": "age NOT IN (SELECT nullif(tax, 0) FROM lands)",
    "correlated-in": f"age IN (SELECT nullif(tax, 0) {OWN_LAND})",
    "constant-in": "1 IN (SELECT DISTINCT nullif(tax, 0) FROM lands)",
    "all": "age >= ALL (SELECT nullif(tax, 0) FROM lands)",
    "same-name": "age > (SELECT avg(age) FROM users)",
    "null-parameter": "(SELECT count(*) FROM users o WHERE o.land = users.land AND age IS DISTINCT FROM users.age)",
    "nested": f"EXISTS ({OWN_LAND} AND tax IN (SELECT lot FROM bids WHERE price > 10) LIMIT 1)",
    "top": "(SELECT code FROM lands ORDER BY tax, code LIMIT 1)",
}
QUERIES = {
    **{name: f"SELECT name, {value} AS v FROM users" for name, value in VALUES.items()},
    "reordered": "SELECT a.name, count(*) FROM users a, users b, lands WHERE a.land = code AND tax = b.age GROUP BY 1",
    "or": "SELECT count(*) FROM lots, bids WHERE (id = lot AND price > 5) OR (lot = id AND who = kind)",
    "lateral": "SELECT count(*) FROM lots, bids, unnest(tags) t(tag) WHERE id = lot AND tag = kind",
    "below-outer-join": (
        "SELECT count(*), count(o.name) FROM users u CROSS JOIN lands LEFT JOIN users o ON o.age = tax "
        "WHERE u.land = code AND o.score IS NULL"
    ),
    "single-row": "SELECT count(*) FROM bids, (SELECT avg(price) AS mean FROM bids) WHERE price > mean",
    "streams": "SELECT kind, count(*) FROM lots WHERE NOT EXISTS (FROM bids WHERE lot = id AND price > low) GROUP BY 1",
    "share": "SELECT who, sum(n) AS total FROM bids GROUP BY who HAVING total > (SELECT sum(n) / 7 FROM bids)",
    "as-group": f"SELECT EXISTS ({OWN_LAND}) AS known, count(*) FROM users GROUP BY ALL",
    "row-in": "SELECT name FROM users WHERE (land, age) IN (SELECT land, max(age) FROM users GROUP BY land)",
    "by-position": "SELECT name, -ascii(name) AS a, ascii(name) AS b FROM users ORDER BY #2 LIMIT 1",
    "ranked": "SELECT name, (SELECT count(*) FROM bids WHERE who = name) AS c FROM users ORDER BY c, name LIMIT 2",
}


def compare(query, seed, count=8):
    dice, reference, run = random.Random(seed), Reference(), Run(pipeline_of({"q": (query, None)}))
    groups = [one for one in generated_messages(dice, 60) if one[0] in run.topics][:count]
    dice.shuffle(groups)
    for at, (topic, messages) in enumerate(groups):
        if at == 5:
            run.start()
        assert run.handle(topic, messages) == []
        reference.add(topic, messages)
        assert run.rows("q") == reference.rows(query), query


@pytest.mark.slow
@pytest.mark.parametrize("name", QUERIES)
def test_results_equal_those_of_one_query_over_all_rows(name):
    for seed in range(FACTOR):
        compare(QUERIES[name], f"{name} {seed}", 8 if seed else 5)


def random_test(pick):
    source, number, text = pick([("lands", "tax", "code"), ("bids", "lot", "who"), ("users o", "o.age", "o.land")])
    equal = pick([f"{text} = u.land", f"u.name = {text}", f"{number} % 2 = u.age % 2"])
    other = pick([f"{number} <> u.age", f"({number} > 1 OR u.score IS NULL)", "u.score > 0"])
    rows = f"FROM {source} WHERE " + pick(["true", f"{number} > 2", equal, equal, f"{equal} AND {other}"])
    aggregate = pick(["count(*)", f"count(DISTINCT {text})", f"max({number})", f"count_if({number} > 1)"])
    aggregated = f"(SELECT {aggregate} {rows} {pick(['', 'HAVING count(*) <> 1'])})"
    values, operator = pick([f"(SELECT {number} {rows})"] * 3 + [aggregated]), pick(["=", "<>", "<", ">="])
    forms = [f"u.age IN {values}", f"EXISTS {values}", f"u.age {operator} {pick(['ANY', 'ALL'])} {values}"]
    return f"({pick(['', 'NOT '])}{pick([*forms, f'u.age {operator} {aggregated}'])})"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FACTOR))
def test_random_subqueries_give_the_results_of_one_query_over_all_rows(seed):
    pick = random.Random(seed).choice
    forms = [
        "SELECT name, {} AS v FROM users u WHERE {}",
        "SELECT name FROM users u WHERE {} OR {}",
        "SELECT {} AS v, count(*) FROM users u, lands l WHERE l.code = u.land GROUP BY 1",
    ]
    compare(pick(forms).format(random_test(pick), random_test(pick)), seed)


def run_of(query, **options):
    pipeline = Pipeline("p")
    pipeline.table("users", key="name")
    pipeline.sql(query, to="out", **options)
    return Run(pipeline, orders=[{"id": 1}], payments=[{"order_id": 1}], users=[{"name": 1}])


def send(run, topic, *values, time_us=0):
    column = {"orders": "id", "payments": "order_id", "users": "name"}[topic]
    assert run.handle(topic, [(None, {column: value}) for value in values], time_us) == []


def test_a_comma_join_of_streams_appends_its_results_and_looks_up_tables():
    run = run_of("SELECT id FROM orders, payments WHERE id = order_id AND id IN (SELECT name FROM users)")
    for topic, values in (("users", [2, 3]), ("orders", [1, 2, 3]), ("payments", [1, 2]), ("users", [1])):
        send(run, topic, *values)
    assert run.take() == [(None, {"id": 2})]


@pytest.mark.slow
def test_a_scalar_subquery_fails_for_its_second_row():
    run = run_of("SELECT id, (SELECT order_id FROM payments WHERE order_id = id) AS paid FROM orders", key="id")
    send(run, "orders", 1)
    send(run, "payments", 1, 2, 2)
    with pytest.raises(StepFailed, match="more than one row"):
        send(run, "payments", 1)


@pytest.mark.slow
def test_a_new_field_does_not_silently_capture_a_name_in_a_subquery():
    run = run_of("FROM orders WHERE EXISTS (FROM payments WHERE order_id = id)", key="id")
    with pytest.raises(InvalidArgument, match=r"refers to a new field.*orders\.id"):
        run.handle("payments", [(None, {"order_id": 1, "id": 7})])


@pytest.mark.slow
def test_a_row_of_not_in_reads_as_much_state_with_many_rows_as_with_few(monkeypatch):
    def accesses(count):
        run, seen = run_of("FROM orders WHERE id NOT IN (SELECT order_id FROM payments)", key="id"), []
        send(run, "payments", 0)
        send(run, "orders", *range(count))
        rows = partial(PipelineState.rows, run.state)
        monkeypatch.setattr(run.state, "rows", lambda space: seen.append(space) or rows(space))
        send(run, "payments", 1)
        return len(seen)

    assert accesses(200) == accesses(20) > 0


@pytest.mark.slow
def test_rows_expire_by_the_key_of_their_subquery_and_need_one():
    run = run_of("FROM orders WHERE NOT EXISTS (FROM payments WHERE order_id = id)", key="id", ttl="1 hour")
    send(run, "payments", 1)
    send(run, "orders", 1, 2)
    run.advance(10**10)
    assert run.take() == [("2", {"id": 2}), ("2", None)]
    for test in ("id > (SELECT max(order_id) FROM payments)", "EXISTS (FROM payments WHERE order_id < id)"):
        with pytest.raises(InvalidArgument, match="ttl="):
            run_of(f"FROM orders WHERE {test}", key="id", ttl="1 hour")


def test_a_lateral_subquery_is_not_reported_as_a_missing_column():
    with pytest.raises(InvalidArgument, match="cannot use LATERAL"):
        run_of("SELECT id, n FROM orders, LATERAL (SELECT count(*) AS n FROM payments WHERE order_id = id)", key="id")
