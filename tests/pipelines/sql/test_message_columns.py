"""Queries read the keys and properties of messages, and results keep them."""

import json

import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import FunctionState, InputRow, StepFailed, call
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run

BOTH = ["_key", "_properties"]
S, USERS = "public/default/s", "public/default/users"
ROWS = [
    InputRow(b'{"n": 1}', "ann", properties={"type": 'a"'}, publish_time_us=1),
    InputRow(b' {"n": 2, "_key": 7}', "ann", publish_time_us=2, offset=1),
    InputRow(b"{ }", None, properties={"type": "b"}, publish_time_us=3, offset=2),
    InputRow(b"", "ann", publish_time_us=4, offset=3),
]


def started(pipeline, state=None):
    state = state or PipelineState()
    return Queries(pipeline, state, ResultColumns(state, pipeline.sinks))


def results(query, rows=ROWS, declared=None, **options):
    pipeline = Pipeline("p")
    pipeline.stream("s", **({"message_columns": BOTH} if declared is None else declared))
    pipeline.sql(query, to="out", **options)
    outcome = started(pipeline).handle(S, rows)
    assert not outcome.dead
    return [one for _, some in outcome.results for one in some]


def payloads(found):
    return [json.loads(one.payload) for one in found]


def test_a_query_reads_keys_and_properties_and_a_star_leaves_them_out():
    assert payloads(results("SELECT *, _key, _properties['type'] AS type FROM s", ROWS[:3])) == [
        {"n": 1, "_key": "ann", "type": 'a"'},
        {"n": 2, "_key": "ann", "type": None},
        {"_key": None, "type": "b"},
    ]
    counted = results("SELECT _key, count(*) AS n FROM s WHERE _key > '' GROUP BY _key")
    assert payloads(counted) == [{"_key": "ann", "n": 2}]


def test_a_field_named_like_a_message_column_stays_a_field_unless_the_program_asks():
    assert payloads(results("SELECT _key FROM s", ROWS[:2], {})) == [{"_key": None}, {"_key": 7}]


def test_results_keep_a_binary_key_and_the_properties_and_pass_deletions_on():
    rows = [ROWS[0]._replace(key=b"\xff"), *ROWS[1:]]
    found = results("SELECT n FROM s WHERE n = 1", rows, {}, keep_properties=True)
    assert [(one.payload, one.key, one.properties) for one in found] == [
        (b'{"n":1}', b"\xff", {"type": 'a"'}),
        (b"", "ann", {}),
    ]
    with pytest.raises(StepFailed, match='"_key": "BLOB"'):
        results("SELECT _key FROM s", rows)
    found = results("SELECT hex(_key) AS k FROM s", rows[:2], {"message_columns": BOTH, "columns": {"_key": "BLOB"}})
    assert payloads(found) == [{"k": "FF"}, {"k": "616E6E"}]


@pytest.mark.parametrize("keeps", [False, True])
def test_a_function_keeps_properties_on_request(keeps):
    pipeline = Pipeline("p")
    pipeline.each("s", to="out", name="same", keep_properties=keeps)(lambda row: [row, row])
    found, _ = call(pipeline.functions[0], ROWS[0], FunctionState({}), ResultColumns(PipelineState(), {}))
    assert [one.properties for one in found] == [ROWS[0].properties if keeps else {}] * 2


def test_a_table_is_joined_by_its_message_key_after_a_restart_and_never_gets_null_keys():
    def joining(query, **declared):
        pipeline = Pipeline("p")
        pipeline.stream("s", message_columns=["_key"])
        pipeline.table("users", **declared)
        pipeline.sql(query, to="out")
        return pipeline

    state, users = PipelineState(), [InputRow(b'{"age": 30}', "ann")]
    pipeline = joining("SELECT * FROM s JOIN users ON s._key = users._key", message_columns=["_key"])
    started(pipeline, state).handle(USERS, users)
    assert payloads(started(pipeline, state).handle(S, ROWS[:1]).results[0][1]) == [{"n": 1, "age": 30}]
    started(joining("SELECT n FROM s, users"), state := PipelineState()).handle(USERS, users)
    with pytest.raises(InvalidArgument, match="stored rows of a table lack the message column _key"):
        started(pipeline, state)


@pytest.mark.parametrize("options", [{"every": "1 second"}, {"session": "1 second", "per": "_key"}])
def test_windows_and_sessions_keep_message_columns(options):
    pipeline = Pipeline("p")
    pipeline.stream("s", message_columns=BOTH)
    pipeline.sql(
        "SELECT _key, sum(n + cardinality(_properties)) AS n FROM s GROUP BY ALL ORDER BY 1", to="out", **options
    )
    found = run(pipeline, {"s": {"ann": {"n": 1}, "bob": {"n": 2}}})["out"]
    assert sorted(tuple(row.values()) for row in found) == [("ann", 1), ("bob", 2)]


@pytest.mark.parametrize(
    ("query", "options"),
    [
        ("SELECT count(*) FROM s", {}),
        ("FROM s", {"every": "1 minute"}),
        ("FROM s", {"to": DuckDB("f", "t")}),
    ],
)
def test_an_option_that_would_have_no_effect_is_refused(query, options):
    with pytest.raises(InvalidArgument, match="keep_properties= applies"):
        Pipeline("p").sql(query, keep_properties=True, **{"to": "out", **options})
