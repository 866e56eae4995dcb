"""Pipelines as their authors see them: declarations, and `testing.run`, which needs no server."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines import DuckDB, Parquet, Pipeline, Postgres
from magnetar.pipelines._model.functions import FunctionState, InputRow, StepFailed, call
from magnetar.pipelines.testing import run


@pytest.fixture
def pipeline() -> Pipeline:
    return Pipeline("alerts")


def test_a_function_counts_in_its_state_and_returns_some_rows(pipeline):
    @pipeline.each("clicks", to="suspicious")
    def many_clicks(click, state):
        seen = state[click["user_id"]] = state.get(click["user_id"], 0) + 1
        return click if seen == 3 else None

    clicks = [{"user_id": n % 2, "n": n} for n in range(8)]
    assert run(pipeline, {"clicks": clicks}) == {"suspicious": [{"user_id": 0, "n": 4}, {"user_id": 1, "n": 5}]}
    assert run(pipeline, {"clicks": clicks[:4]}) == {"suspicious": []}  # each run begins without state


def test_a_function_may_leave_out_the_state_and_return_several_rows(pipeline):
    @pipeline.each("orders", to="lines")
    def lines(order):
        return [{"order": order["id"], "line": line} for line in order["lines"]]

    results = run(pipeline, {"orders": [{"id": 1, "lines": ["a", "b"]}, {"id": 2, "lines": []}]})
    assert results == {"lines": [{"order": 1, "line": "a"}, {"order": 1, "line": "b"}]}


def test_a_value_that_was_changed_in_place_is_kept_and_a_deleted_one_is_not(pipeline):
    @pipeline.each("visits", to="paths")
    def paths(visit, state):
        if visit["page"] == "end":
            return {"path": state.pop("path"), "left": list(state)}
        state.setdefault("path", []).append(visit["page"])
        state[7] = "kept"
        return None

    visits = [{"page": page} for page in ("a", "b", "end", "c", "end")]
    assert run(pipeline, {"visits": visits}) == {
        "paths": [{"path": ["a", "b"], "left": [7]}, {"path": ["c"], "left": [7]}]
    }


def test_times_in_results_are_iso_8601_in_utc(pipeline):
    @pipeline.each("x", to="y")
    def times(row):
        noon = datetime(2013, 1, 1, 12)
        return {
            "utc": noon.replace(tzinfo=UTC),
            "none": noon,
            "other": noon.replace(tzinfo=timezone(timedelta(hours=2))),
        }

    assert run(pipeline, {"x": [{}]}) == {
        "y": [{"utc": "2013-01-01T12:00:00Z", "none": "2013-01-01T12:00:00Z", "other": "2013-01-01T10:00:00Z"}]
    }


def test_a_row_that_fails_ends_the_run_or_becomes_a_dead_letter_without_a_trace_in_the_state():
    def half(row, state):
        state["calls"] = state.get("calls", 0) + 1
        return {"half": 10 / row["n"], "calls": state["calls"]}

    rows = {"x": [{"n": 1}, {"n": 0}, {"n": 5}]}
    stopping, going_on = Pipeline("p"), Pipeline("p")
    stopping.each("x", to="y")(half)
    with pytest.raises(StepFailed, match=r"raised ZeroDivisionError: division by zero: step=`half` topic=`x` row=`1`"):
        run(stopping, rows)
    going_on.each("x", to="y", errors="dead-letter")(half)
    assert run(going_on, rows) == {
        "y": [{"half": 10.0, "calls": 1}, {"half": 2.0, "calls": 2}],
        "x.p.dead": [{"n": 0}],
    }


def test_an_error_is_one_line_whatever_text_the_row_has(pipeline):
    @pipeline.each("x", to="y")
    def refuse(row):
        raise ValueError(row["text"])

    with pytest.raises(StepFailed) as raised:
        run(pipeline, {"x": [{"text": "é\n\x1b[2J\u202e"}]})
    assert r"ValueError: é\n\x1b[2J\u202e: step=" in str(raised.value)


@pytest.mark.parametrize("rows", [[5], {"user_id": 7}, ["ab"]])
def test_a_row_in_a_test_that_is_no_dict_is_named(pipeline, rows):
    pipeline.each("clicks", name="step")(lambda click: None)
    with pytest.raises(InvalidArgument, match=r"a row must be a dict, not (int|str) .topic=`clicks` row=`0`"):
        run(pipeline, {"clicks": rows})


@pytest.mark.parametrize(
    ("returned", "words"),
    [
        (5, "^a function must return a dict, a Deletion, a list of them, or None, not int"),
        ({"a": object()}, "field a has the unsupported type object"),
        ({"b": 1}, "a result has no column a"),
        ({"a": "x" * (4 << 20)}, "larger than 4 MiB"),
    ],
)
def test_a_result_that_cannot_be_sent_names_its_step(pipeline, returned, words):
    pipeline.each("x", to="y", key="a", name="step")(lambda row: returned)
    with pytest.raises(StepFailed, match=words) as raised:
        run(pipeline, {"x": [{}]})
    assert "step=`step`" in str(raised.value)


@pytest.mark.parametrize(("key", "value"), [(1.5, 1), (True, 1), ("a", object()), ("a", [range(3)])])
def test_state_rejects_unsupported_keys_and_values(pipeline, key, value):
    @pipeline.each("x")
    def remember(row, state):
        state[key] = value

    with pytest.raises(StepFailed, match=r"cannot hold a value|a key of `state` must be text or an integer"):
        run(pipeline, {"x": [{}]})


def test_state_is_a_dict_also_when_it_is_emptied():
    class Stored(dict):
        looks = 0

        def __iter__(self):
            self.looks += 1
            return super().__iter__()

    stored = Stored({str(number): b"1" for number in range(10)})
    state, plain = FunctionState(stored), dict.fromkeys(range(10), 1)
    for one in (state, plain):
        one[5], one["new"] = 2, 3
        del one[6]
    assert (len(state), dict(state)) == (len(plain), plain)
    stored.looks = 0
    state.clear()
    assert stored.looks == 1  # One for each key takes hours if there are very many.
    assert (len(state), dict(state)) == (0, {})
    state[7] = state["new"] = 4
    assert (len(state), dict(state)) == (2, {7: 4, "new": 4})
    assert state.take_changes() == {**dict.fromkeys(stored), "7": b"4", '"new"': b"4"}


def test_wrong_declarations_are_refused_where_they_are_written(pipeline):
    def count(row, state): ...

    async def later(row): ...

    pipeline.each("a", to="b")(count)
    with pytest.raises(InvalidArgument, match="two steps have the same name"):
        pipeline.each("a")(count)
    with pytest.raises(InvalidArgument, match="only the results of earlier steps"):
        pipeline.each("c", to="c", name="again")(count)
    with pytest.raises(InvalidArgument, match="only the results of earlier steps"):
        pipeline.each("c", to="a", name="again")(count)
    with pytest.raises(InvalidArgument, match="needs name="):
        pipeline.each("a")(lambda row: None)
    with pytest.raises(InvalidArgument, match="not an `async def`"):
        pipeline.each("a")(later)
    with pytest.raises(InvalidArgument, match="must take the row"):
        pipeline.each("a", name="none")(lambda: None)
    with pytest.raises(InvalidArgument, match="errors must be stop or dead-letter"):
        pipeline.each("a", errors="ignore")
    with pytest.raises(InvalidArgument, match="a topic must"):
        pipeline.each("a b")
    with pytest.raises(InvalidArgument, match="a pipeline must have"):
        Pipeline("a/b")
    with pytest.raises(InvalidArgument, match="does not read this topic"):
        run(pipeline, {"other": []})
    assert [step.name for step in pipeline.steps] == ["count"]


def test_two_paths_to_one_table_are_refused(pipeline, tmp_path, monkeypatch):
    """Each would count the results of the other as its own, and leave them out."""
    monkeypatch.chdir(tmp_path)
    pipeline.each("a", to=DuckDB("x.duckdb", "t"), name="first")(lambda row: row)
    pipeline.each("b", to=Parquet("lake"), name="second")(lambda row: row)
    pipeline.each("c", to=DuckDB("x.duckdb", "t"), name="third")(lambda row: row)
    pipeline.each("d", to=DuckDB("x.duckdb", "u"), name="fourth")(lambda row: row)
    for other in (DuckDB(tmp_path / "x.duckdb", "t"), Parquet("./lake/")):
        with pytest.raises(InvalidArgument, match="the same table: use the same path for both: "):
            pipeline.each("e", to=other, name="fifth")


@pytest.mark.slow
def test_the_name_of_the_column_that_numbers_rows_is_refused(pipeline):
    for query in (
        "SELECT _magnetar_index FROM clicks",
        "SELECT a AS _MAGNETAR_INDEX FROM clicks",
        "SELECT * FROM clicks c WHERE c._magnetar_index = 1",
    ):
        with pytest.raises(InvalidArgument, match="the name _magnetar_index is reserved"):
            pipeline.sql(query, to="out")


@pytest.mark.slow
def test_a_result_that_no_topic_takes_fails_before_it_is_committed(pipeline):
    """Else every later start would fail to publish it."""
    pipeline.each("clicks", to="out", key="key", name="grow")(lambda row: {"key": "x" * row["size"]})
    with pytest.raises(StepFailed, match="with its key is larger than 5 MiB"):
        run(pipeline, {"clicks": [{"size": 3 << 20}]})
    queried = Pipeline("queried")
    queried.sql("SELECT repeat('x', size) AS key FROM clicks", to="out", key="key")
    with pytest.raises(StepFailed, match="with its key is larger than 5 MiB"):
        run(queried, {"clicks": [{"size": 3 << 20}]})


@pytest.mark.slow
def test_names_that_are_too_long_for_a_dead_letter_topic_are_refused(pipeline):
    """Else the first dead letter would be committed, and no start could publish it."""
    pipeline.sql("SELECT * FROM " + "x" * 237, to="out")  # `.alerts.dead` has 12 characters, and a topic 249.
    with pytest.raises(InvalidArgument, match="must have 1 to 249 letters"):
        pipeline.sql("SELECT * FROM " + "y" * 238, to="other")


@pytest.mark.parametrize(("payload", "why"), [(b"no", "not JSON"), (b"\0\0\0\0\7{", "does not fit schema 7, or .*")])
def test_a_row_that_cannot_be_read_ends_the_run_with_its_remedy(pipeline, payload, why):
    pipeline.each("x", to="y", name="copy")(lambda row: row)
    with pytest.raises(StepFailed, match=why + r'; pass errors="dead-letter" to each\(\) .*: step=`copy` topic=`x`'):
        call(pipeline.functions[0], InputRow(payload, place="topic=`x`"), FunctionState({}), None)


def test_databases_with_one_name_on_two_servers_are_two_targets_with_a_name_for_one():
    pipeline = Pipeline("p")
    pipeline.each("a", to=Postgres("host=eu dbname=shop", "orders"), name="eu")(lambda row: row)
    american = "postgresql://us/shop"
    with pytest.raises(InvalidArgument, match=r"targets have the same name: .* pass name= .*target=`postgres:shop"):
        pipeline.each("a", to=Postgres(american, "orders"), name="us")(lambda row: row)
    pipeline.each("a", to=Postgres(american, "orders", name="shop-us"), name="us")(lambda row: row)
    assert list(pipeline.sinks) == ["postgres:shop/orders", "postgres:shop-us/orders"]


def test_queries_get_distinct_names_from_tables_whose_names_are_not_ascii():
    pipeline = Pipeline("p")
    for table in ("a b", "ä", "ö"):
        pipeline.sql("FROM t", to=Postgres("dbname=d", table))
    assert [one.name for one in pipeline.steps] == ["postgres_d_a_b", "postgres_d_u00e4", "postgres_d_u00f6"]
