"""After every group of rows, the results of a running query equal DuckDB's results for all rows so far."""

import os
import random
from functools import partial

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Parquet, Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime.removed_steps import drop_steps
from magnetar.pipelines._sql.running import partitions
from magnetar.pipelines._state.store import RUNNING, PipelineState
from magnetar.runtime.clock import wall_clock_us
from testing.running_queries import APPENDED, COLUMNS, QUERIES, Reference, Run, generated_messages, pipeline_of

HOUR_US = 3600 * 10**6
ROW = {"k": 1, "t": 1, "x": 1}
SAMPLE = dict.fromkeys(["id", "lot", "n", "low", "price", "age"], int) | dict.fromkeys(["name", "land", "who"], str)
"""Builds a value of some columns from a number."""


def compare(names, seed, count):
    dice, reference = random.Random(seed), Reference()
    run = Run(pipeline_of({name: QUERIES[name] for name in names}))
    for topic, messages in generated_messages(dice, count):
        if dice.random() < 0.15:
            run.start()
        if topic in run.topics:
            assert run.handle(topic, messages) == []
        reference.add(topic, messages)
        for name in names:
            assert run.rows(name, appended=name in APPENDED) == reference.rows(QUERIES[name][0]), name


def test_a_running_count_equals_the_count_of_all_rows():
    compare(["counts"], 0, 4)


@pytest.mark.slow
@pytest.mark.parametrize("name", QUERIES)
@pytest.mark.parametrize("seed", range(int(os.environ.get("EXAMPLES_FACTOR", "1"))))
def test_results_equal_those_of_one_query_over_all_rows(name, seed):
    compare([name], f"{name} {seed}", 16)


@pytest.mark.slow
@pytest.mark.parametrize("rank", ["row_number", "rank", "dense_rank"])
@pytest.mark.parametrize("seed", range(int(os.environ.get("EXAMPLES_FACTOR", "1"))))
def test_rows_outside_the_shortlist_move_up_when_the_top_rows_are_withdrawn(rank, seed, monkeypatch):
    monkeypatch.setattr(partitions, "SPARE_RANKS", 0)
    order = "age, name" if rank == "row_number" else "age"
    query = f"SELECT name, {rank}() OVER (PARTITION BY land ORDER BY {order}) AS r FROM users QUALIFY r <= 2"
    dice, reference, run = random.Random(seed), Reference(), Run(pipeline_of({"top": (query, "name")}))
    for turn in range(25):
        rows = [
            {"name": str(dice.randrange(40)), "land": dice.choice("ab"), "age": turn + dice.randrange(15)}
            for _ in range(12)
        ]
        messages = [(row["name"], row if dice.random() < 0.8 else None) for row in rows]
        run.handle("users", messages)
        reference.add("users", messages)
        assert run.rows("top") == reference.rows(query)


def run_of(query, **options):
    pipeline = Pipeline("p")
    pipeline.table("users", key="id")
    pipeline.sql(query, to="out", **options)
    return pipeline


def stream(*rows):
    return [(None, row) for row in rows]


def test_results_are_keyed_by_their_groups_and_published_only_when_they_change():
    run = Run(run_of("SELECT k, max(x) AS most FROM s GROUP BY k HAVING most < 9"), s=[{"k": "a", "x": 1}])
    run.handle("s", stream({"k": "a", "x": 1}, {"k": "a", "x": 2}, {"x": 3}, {"k": "null", "x": 4}, {"k": "", "x": 5}))
    assert dict(run.take()) == {
        "a": {"k": "a", "most": 2},
        '{"k":null}': {"k": None, "most": 3},
        "null": {"k": "null", "most": 4},
        '{"k":""}': {"k": "", "most": 5},
    }
    run.handle("s", stream({"k": "a", "x": 0}, {"x": 9}))
    assert run.take() == [('{"k":null}', None)]


def test_a_time_is_a_key_without_quotes_and_text_that_looks_like_the_key_of_null_is_noticed():
    run = Run(run_of("SELECT to_timestamp(t) AS t, count(*) AS n FROM s GROUP BY 1"), s=[ROW])
    run.handle("s", stream(ROW))
    assert [key for key, _ in run.take()] == ["1970-01-01T00:00:01Z"]
    run = Run(run_of("SELECT DISTINCT k FROM s"), s=[{"k": "a"}])
    run.handle("s", stream({}))
    with pytest.raises(StepFailed, match="two results have the key"):
        run.handle("s", stream({"k": '{"k":null}'}))


def test_stored_groups_continue_when_columns_widen_or_appear():
    query = "SELECT k, sum(x) AS total, count(DISTINCT x) AS kinds, arg_max(o, x) AS o FROM s GROUP BY k"
    run = Run(run_of(query), s=[{"k": 1, "x": 1, "o": None}])
    run.handle("s", stream({"k": 1, "x": 10}, {"k": 1, "x": 20, "o": {"a": 1}}))
    run.handle("s", stream({"k": 1.5, "x": 0.5, "o": {"b": [1]}}, {"k": 1, "x": 10}))
    assert dict(run.take()) == {
        "1": {"k": 1, "total": 40, "kinds": 2, "o": {"a": 1, "b": None}},
        "1.5": {"k": 1.5, "total": 0.5, "kinds": 1, "o": {"a": None, "b": [1]}},
    }


@pytest.mark.parametrize("large", [1e20, "NaN", "Infinity"])
def test_a_withdrawn_float_leaves_no_trace_in_a_sum(large):
    pipeline = Pipeline("p")
    pipeline.table("users", key="id", columns={"id": "BIGINT", "x": "DOUBLE"})
    pipeline.sql("SELECT sum(x) AS total FROM users", to="out")
    run = Run(pipeline)
    run.handle("users", stream({"id": 1, "x": large}, {"id": 2, "x": 0.1}, {"id": 3}))
    for key in "12":
        run.handle("users", [(key, None)])
    assert run.take() == [("out", {"total": total}) for total in (None, large, 0.1, None)]


def test_a_failing_row_is_named_or_becomes_a_dead_letter_and_changes_nothing():
    query = "SELECT k, sum(x::BIGINT) AS total, count(DISTINCT x) AS kinds FROM s GROUP BY k"
    rows = stream(*({"k": "a", "x": x} for x in ("1", "2", "two", "4")))
    with pytest.raises(StepFailed, match=r"two.*step=`out`.*id=`0:2`"):
        Run(run_of(query), s=[rows[0][1]]).handle("s", rows)
    run = Run(run_of(query, errors="dead-letter"), s=[rows[0][1]])
    assert [index for index, _ in run.handle("s", rows)] == [2]
    assert run.take()[-1] == ("a", {"k": "a", "total": 7, "kinds": 3})


def test_a_key_that_two_results_share_is_an_error_but_may_move_between_results():
    run = Run(run_of("SELECT mail, id FROM users", key="mail"), users=[{"id": 1, "mail": "a"}])
    run.handle("users", stream({"id": 1, "mail": "a"}, {"id": 2, "mail": "b"}))
    run.handle("users", stream({"id": 1, "mail": "c"}, {"id": 2, "mail": "a"}))
    assert run.take()[2:] == [("b", None), ("c", {"mail": "c", "id": 1}), ("a", {"mail": "a", "id": 2})]
    with pytest.raises(StepFailed, match="two results have the key a"):
        run.handle("users", stream({"id": 3, "mail": "a"}))


def test_the_newest_row_is_the_later_one_of_two_with_the_same_time():
    run = Run(run_of("FROM s QUALIFY row_number() OVER (PARTITION BY k ORDER BY t DESC) = 1"), s=[ROW])
    for rows in ([ROW, ROW | {"x": 2}], [ROW | {"x": 3}], [ROW | {"t": 0}]):
        run.handle("s", stream(*rows))
    assert [row["x"] for _, row in run.take()] == [2, 3]


@pytest.mark.parametrize("name", ["distinct-aggregates", "top", "left-join", "join", "mean-of-winners"])
@pytest.mark.parametrize("is_added_later", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_expired_keys_leave_no_state_and_no_changing_result(name, is_added_later):
    lasting, expiring = (pipeline_of({name: QUERIES[name]}, ttl=ttl) for ttl in (None, "1 hour"))
    run, now_us = Run(lasting if is_added_later else expiring), wall_clock_us()
    for topic, messages in generated_messages(random.Random(1), 12):
        if topic in run.topics:
            run.handle(topic, messages, now_us)
    before = run.rows(name, appended=name in APPENDED)
    run.start(expiring)
    run.advance(now_us + HOUR_US - 1)
    assert run.rows(name, appended=name in APPENDED) == before != {}
    run.advance(now_us + 2 * HOUR_US)
    assert run.rows(name, appended=name in APPENDED) == (before if name in APPENDED else {})
    assert [space for space in run.state.spaces if space.startswith(RUNNING)] == [f"{RUNNING}{name}-out/step"]


def test_a_row_renews_the_time_to_live_of_its_key_and_an_expired_key_starts_again():
    run = Run(run_of("SELECT k, count(*) AS n FROM s GROUP BY k", ttl="1 hour"), s=[ROW])
    run.handle("s", stream({"k": 1}, {"k": 2}), HOUR_US)
    run.handle("s", stream({"k": 1}), 2 * HOUR_US)
    run.handle("s", stream({"k": 1}), 0)
    run.take()
    run.advance(5 * HOUR_US // 2)
    run.handle("s", stream({"k": 2}), 3 * HOUR_US)
    assert run.take() == [("2", None), ("2", {"k": 2, "n": 1})]


def test_a_new_step_starts_with_the_stored_rows_of_its_table():
    run = Run(run_of("SELECT k FROM s JOIN users ON id = k"), s=[ROW], users=[{"id": 1, "land": "DE"}])
    run.handle("users", stream({"id": 1, "land": "DE"}, {"id": 2, "land": "DE"}))
    run.start(run_of("SELECT land, count(*) AS n FROM users GROUP BY land"))
    run.handle("users", [("1", None)])
    assert run.take() == [("DE", {"land": "DE", "n": n}) for n in (2, 1)]


def test_a_changed_query_does_not_continue_the_state_of_the_former_query():
    run = Run(run_of("SELECT k, sum(x::BIGINT) AS n FROM s GROUP BY k"), s=[ROW])
    run.handle("s", stream(ROW))
    run.start(run_of("select k, sum(TRY_CAST(x AS BIGINT)) as n\nfrom s group by k -- the same"))
    run.handle("s", stream(ROW))
    assert run.take()[-1] == ("1", {"k": 1, "n": 2})
    changed = run_of("SELECT k, count(*) AS n FROM s GROUP BY k")
    with pytest.raises(InvalidArgument, match=r"the query of a step has changed.*--drop out"):
        run.start(changed)
    with pytest.raises(InvalidArgument, match='pass name="out" to sql'):
        drop_steps(run_of("FROM s"), run.state, ())
    drop_steps(changed, run.state, ["out"])
    run.start(changed)
    run.handle("s", stream(ROW))
    drop_steps(changed, run.state, ["out"])  # The process is restarted with the same arguments.
    run.start(changed)
    run.handle("s", stream(ROW))
    assert run.take() == [("1", {"k": 1, "n": n}) for n in (1, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["distinct-aggregates", "top", "left-join", "table-aggregates", "leaders"])
def test_a_row_uses_as_much_state_with_many_keys_as_with_few(name, monkeypatch):
    def accesses(keys):
        run, seen = Run(pipeline_of({name: (QUERIES[name][0].replace("lot % 2", "lot"), QUERIES[name][1])})), []
        rows = partial(PipelineState.rows, run.state)
        monkeypatch.setattr(run.state, "rows", lambda space: seen.append(space) or rows(space))
        for numbers in (range(keys), [-1]):
            seen.clear()
            for topic in run.topics:
                columns = [column for column in COLUMNS[topic] if column in SAMPLE]
                run.handle(topic, stream(*({column: SAMPLE[column](at) for column in columns} for at in numbers)))
        return len(seen)

    assert accesses(400) == accesses(50) > 0


@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("SELECT k, median(x) FROM s GROUP BY k", r"the aggregate median\(\): use count"),
        ("SELECT geomean(x) FROM s", "the aggregate geomean"),
        ("SELECT avg(to_timestamp(t)) FROM s", "average of TIMESTAMP"),
        ("FROM s ORDER BY x LIMIT 5 OFFSET 1", "ORDER BY or LIMIT"),
        ("SELECT k, count(*) FROM s GROUP BY k ORDER BY 2", "ORDER BY"),
        ("FROM s LIMIT 5", "ORDER BY or LIMIT"),
        ("SELECT DISTINCT ON (k) * FROM s LIMIT 3", "DISTINCT ON together with LIMIT"),
        ("SELECT DISTINCT * FROM s", r"\* with DISTINCT"),
        ("SELECT k, count(*) FROM s GROUP BY ROLLUP (k)", "ROLLUP"),
        ("SELECT count(*) FROM s WHERE to_timestamp(t) > now()", "now .* ttl="),
        ("SELECT count(*) FROM s GROUP BY k::VARCHAR COLLATE NOCASE", "COLLATE"),
        ("SELECT k FROM s EXCEPT SELECT x FROM s", "EXCEPT"),
        ("FROM s WHERE k IN (SELECT x FROM s)", "need a key"),
        ("SELECT k FROM s GROUP BY k HAVING EXISTS (FROM users WHERE id = k)", "reads the columns of GROUP BY"),
        ("SELECT k FROM s JOIN users ON id IN (SELECT x FROM s)", "subquery in the condition of a join"),
        ("SELECT id, (SELECT x FROM s WHERE k = id ORDER BY t LIMIT 1) FROM users", "such as arg_max"),
        ("SELECT id, (SELECT median(x) FROM s) FROM users", "the aggregate median"),
        ("SELECT (SELECT max(id) FROM s) FROM users", "aggregate of the enclosing query"),
        ("FROM users WHERE EXISTS (FROM s WHERE k < id)", "without an equality"),
        ("FROM users WHERE EXISTS (FROM s WHERE k IN (SELECT x FROM s WHERE t = id))", "nearest enclosing query"),
        ("FROM users WHERE (id, id) NOT IN (SELECT k, x FROM s)", "use EXISTS or NOT EXISTS"),
        ("SELECT a.k FROM s a, s b WHERE a.k = b.k OR a.x = b.x", "without an equality"),
        ("SELECT a.k FROM s a JOIN s b ON a.k < b.k", "without an equality"),
        ("SELECT a.k FROM s a JOIN s b ON a.k::VARCHAR = b.k::DOUBLE", "compares VARCHAR with DOUBLE"),
        ("SELECT a.k FROM s a ANTI JOIN s b ON a.k = b.x", "ANTI JOIN"),
        ("SELECT a.k FROM s a ASOF JOIN s b ON a.t >= b.t", "ASOF JOIN"),
        ("SELECT a.k FROM s a LEFT JOIN s b ON a.k = b.x", "need a key"),
        ("SELECT count(*) FROM s GROUP BY k", "need a key"),
        ("SELECT k, sum(x) OVER (ORDER BY t) FROM s", "OVER without PARTITION BY"),
        ("SELECT sum(x) OVER (PARTITION BY k), sum(x) OVER (PARTITION BY t) FROM s", "different PARTITION BY"),
        ("SELECT {'k': k} AS o, count(*) FROM s GROUP BY o", "by a whole object"),
        ("SELECT k, arg_max(x, t, 3) FROM s GROUP BY k", r"arg_max\(\) with a number of rows: use QUALIFY"),
        ("SELECT window_start, count(*) FROM s GROUP BY ALL", "window_start needs windows: pass every="),
        ("SELECT _key, count(*) FROM s GROUP BY ALL", "pass message_columns="),
        ("SELECT k, sum(y) FROM s GROUP BY k", "s has no column y"),
        ("SELECT 1", "reads no topic"),
    ],
)
def test_an_unsupported_query_is_refused_with_the_reason_before_any_row(query, reason):
    with pytest.raises(InvalidArgument, match=reason):
        Run(run_of(query), s=[ROW], users=[{"id": 1}])


def test_changing_results_need_a_table_with_a_key(tmp_path):
    with pytest.raises(InvalidArgument, match="its target must replace rows"):
        Pipeline("p").sql("SELECT k, count(*) FROM s GROUP BY k", to=Parquet(tmp_path))
    with pytest.raises(InvalidArgument, match="ttl= applies only"):
        run_of("FROM s", ttl="1 day")
