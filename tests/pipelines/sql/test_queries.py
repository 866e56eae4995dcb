"""SQL over topics as its authors see it: what a query may be, how rows become columns, what the results are."""

import json
import random
import re
from decimal import Decimal

import pytest

from magnetar.client.errors import InvalidArgument
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.columns import INDEX, TIME, TopicColumns, find_columns, to_rows
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.inference import Inference
from magnetar.pipelines._model.plan import tables_in
from magnetar.pipelines._runtime.removed_steps import drop_steps
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run

CLICKS = [{"user_id": 1, "page": "a"}, {"user_id": 2, "page": "b"}, {"user_id": 3, "page": "a"}]
USERS = [{"user_id": 1, "name": "Eve"}, {"user_id": 2, "name": "Bob"}, {"user_id": 1, "name": "Ann"}]


@pytest.fixture
def pipeline() -> Pipeline:
    found = Pipeline("p")
    found.table("users", key="user_id")
    return found


def results(pipeline, query, clicks=CLICKS, **options):
    pipeline.sql(query, to="found", **options)
    rows = {"clicks": clicks, "users": USERS}
    return run(pipeline, {topic: some for topic, some in rows.items() if f"public/default/{topic}" in pipeline.topics})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT page FROM clicks WHERE user_id > 1", [{"page": "b"}, {"page": "a"}]),
        ("FROM clicks JOIN users USING (user_id)", [{**CLICKS[0], "name": "Ann"}, {**CLICKS[1], "name": "Bob"}]),
        ("SELECT name FROM clicks c LEFT JOIN users u ON c.user_id = u.user_id",
         [{"name": "Ann"}, {"name": "Bob"}, {"name": None}]),
        ("WITH a AS (SELECT * FROM clicks WHERE page = 'a') SELECT user_id * 2 AS double FROM a",
         [{"double": 2}, {"double": 6}]),
        ("SELECT page, (SELECT count(*) FROM users u WHERE u.user_id = c.user_id) AS n FROM clicks c",
         [{"page": "a", "n": 1}, {"page": "b", "n": 1}, {"page": "a", "n": 0}]),
        ("SELECT user_id FROM clicks WHERE page = 'b' UNION ALL SELECT -user_id FROM clicks WHERE page = 'b'",
         [{"user_id": 2}, {"user_id": -2}]),
        ("SELECT c, to_json(C) AS text, 1 AS n FROM clicks c WHERE c = {'user_id': 2, 'page': 'b'}",
         [{"c": CLICKS[1], "text": CLICKS[1], "n": 1}]),
        ("SELECT {'row': v} AS s, (v).page FROM (SELECT page FROM clicks) v JOIN users u ON user_id = 2",
         [{"s": {"row": {"page": one["page"]}}, "(v).page": one["page"]} for one in CLICKS]),
        ("WITH v AS (SELECT clicks FROM clicks) SELECT clicks.user_id AS id FROM v", [{"id": n} for n in (1, 2, 3)]),
        ("SELECT name AS clicks FROM clicks JOIN (SELECT name, user_id, name AS clicks FROM users) USING (user_id) "
         "WHERE clicks = 'Ann'", [{"clicks": "Ann"}]),
        ("SELECT user_id / 0 AS none, [1, 2] AS list, {'a': 1.5::DECIMAL(4, 2)} AS struct, DATE '2013-01-01' AS day, "
         "TIMESTAMP '2013-01-01 05:15:00' AS time FROM clicks WHERE user_id = 1",
         [{"none": None, "list": [1, 2], "struct": {"a": 1.5}, "day": "2013-01-01", "time": "2013-01-01T05:15:00Z"}]),
        ("SELECT TIMESTAMP '2013-01-03 00:00:30.5' - TIMESTAMP '2013-01-01' AS took, [INTERVAL 14 MONTH] AS list, "
         "TIMESTAMP '2013-01-01' - TIMESTAMP '2013-01-01 01:00:05' AS early FROM clicks WHERE user_id = 1",
         [{"took": "2 days 00:00:30.500000", "list": ["14 months 00:00:00"], "early": "-01:00:05"}]),
    ],
)  # fmt: skip
def test_each_row_of_a_stream_has_its_results_in_order(pipeline, query, expected):
    assert results(pipeline, query) == {"found": expected}


@pytest.mark.parametrize(
    ("query", "what"),
    [
        ("FROM clicks ORDER BY page", "ORDER BY"),
        ("FROM (FROM clicks LIMIT 3)", "ORDER BY or LIMIT"),
        ("FROM clicks JOIN users ON id IN (SELECT user_id FROM orders)", "this subquery in the condition"),
        ("FROM clicks UNION FROM orders", "UNION"),
        ("WITH RECURSIVE r AS (SELECT 1 AS n UNION SELECT user_id FROM clicks) FROM r", "WITH RECURSIVE"),
    ],
)
def test_what_needs_windows_is_refused_where_it_is_declared(pipeline, query, what):
    with pytest.raises(InvalidArgument, match=f"^a query without windows cannot use {what}"):
        pipeline.sql(query, to="found")


@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("SELEC 1", 'syntax error at or near "SELEC": query'),
        ("SELECT at, page FROM clicks", 'a column of this name is written "at"'),
        ("SELECT page FROM clicks WHERE end > 3", 'a column of this name is written "end"'),
        ("CREATE TABLE x(a INT)", "must be a SELECT statement"),
        ("SELECT 1; SELECT 2", "must be a single SELECT statement"),
        ("SELECT 1", "the query reads no topic"),
        ("FROM found", "only the results of earlier steps"),
    ],
)
def test_a_query_that_cannot_run_is_refused_with_its_remedy(pipeline, query, words):
    with pytest.raises(InvalidArgument, match=re.escape(words)):
        pipeline.sql(query, to="found")


def test_order_by_names_a_column_that_there_is(pipeline):
    with pytest.raises(InvalidArgument, match="ORDER term out of range"):
        results(pipeline, "SELECT page FROM clicks ORDER BY 2", every="1 minute")


def test_a_query_with_windows_reads_a_stream(pipeline):
    with pytest.raises(InvalidArgument, match=r"the query reads no stream, so .* needs a time column"):
        pipeline.sql("FROM users", to="found", every="1 minute")


def test_a_name_that_a_query_defines_hides_the_topic_from_then_on():
    assert tables_in("WITH clicks AS (FROM clicks), b AS (FROM clicks) FROM b, (FROM users)") == ["clicks", "users"]
    assert tables_in("WITH b AS (SELECT 1) FROM B") == []


@pytest.mark.slow
def test_a_column_that_is_not_there_is_named_with_its_remedy(pipeline):
    with pytest.raises(InvalidArgument, match=r"clicks has no column coupon; .* columns=\{\"coupon\": \"VARCHAR\"\}"):
        results(pipeline, "SELECT coupon FROM clicks")
    declared = Pipeline("p")
    declared.stream("clicks", columns={"coupon": "VARCHAR"})
    assert results(declared, "SELECT coupon FROM clicks", CLICKS[:1]) == {"found": [{"coupon": None}]}


@pytest.mark.slow
def test_a_misspelt_column_and_one_with_values_of_several_kinds_are_explained(pipeline):
    with pytest.raises(InvalidArgument, match=r"clicks has no column pagee; .*; similar columns: page"):
        results(pipeline, "SELECT pagee FROM clicks")
    other = Pipeline("p")
    with pytest.raises(InvalidArgument, match=r"several kinds: cost\. Declare .* columns=\{\"cost\": \"DOUBLE\"\}"):
        results(other, "SELECT cost * 2 AS double FROM clicks", [{"cost": 1}, {"cost": "dear"}])


@pytest.mark.slow
def test_two_result_columns_of_one_name_and_a_missing_key_are_refused(pipeline):
    with pytest.raises(InvalidArgument, match="two columns of the results are named user_id"):
        results(pipeline, "SELECT * FROM clicks c JOIN users u ON c.user_id = u.user_id")
    with pytest.raises(InvalidArgument, match="no column user, which is specified by key=: columns=`page`"):
        results(Pipeline("p"), "SELECT page FROM clicks", key="user")
    table = Pipeline("p")
    table.sql("SELECT page FROM clicks", to=DuckDB("x.duckdb", "x", key="user"))
    with pytest.raises(InvalidArgument, match=r"no column user, which is the key of duckdb:x\.duckdb/x"):
        run(table, {"clicks": CLICKS})


def test_an_error_names_the_row_that_causes_it(pipeline):
    with pytest.raises(StepFailed, match=r"Could not convert string 'b' to .* step=`found` topic=`clicks` row=`1`"):
        results(pipeline, "SELECT page::BIGINT AS page FROM clicks", [{"page": "7"}, {"page": "b"}, {"page": "c"}])


@pytest.mark.slow
def test_declarations_say_where_a_topic_is_and_come_first(pipeline):
    pipeline.stream("acme/web/page-views", columns={"page": "VARCHAR"})
    pipeline.sql("SELECT page FROM page_views", to="pages")
    assert "acme/web/page-views" in pipeline.topics
    assert run(pipeline, {"acme/web/page-views": [{"page": "a"}]}) == {"pages": [{"page": "a"}]}
    with pytest.raises(InvalidArgument, match="declared once, before the first query"):
        pipeline.table("page_views")
    with pytest.raises(InvalidArgument, match=r"BIGINT, DOUBLE, .*column=`a` type=`TEXTT`"):
        pipeline.stream("orders", columns={"a": "TEXTT"})


@pytest.mark.parametrize("query", ["FROM changes", "SELECT changes.name FROM changes JOIN users USING (user_id)"])
def test_a_topic_is_one_stream_or_one_table_for_queries(pipeline, query):
    pipeline.stream("users", name="changes")
    pipeline.sql("FROM clicks JOIN users USING (user_id)", to="found")
    with pytest.raises(
        InvalidArgument, match=r"one stream or one table.*topic=`public/default/users` names=`users, ch"
    ):
        pipeline.sql(query, to="changed")


def test_results_go_to_a_table_with_the_columns_of_the_query(tmp_path):
    pipeline, target = Pipeline("p"), DuckDB(tmp_path / "found.duckdb", "found")
    query = "SELECT user_id, [page] AS pages, user_id / 4 AS part, NULL::DATE AS day FROM clicks"
    pipeline.sql(query, to=target, name="typed")
    state = PipelineState()
    results = ResultColumns(state, pipeline.sinks)
    queries = Queries(pipeline, state, results)
    queries.learn("public/default/clicks", rows_of(b'{"user_id": 1, "page": "a"}'))
    assert results.types(target.name) == {"user_id": "BIGINT", "pages": "VARCHAR[]", "part": "DOUBLE", "day": "DATE"}
    [(name, [found])] = queries.handle("public/default/clicks", rows_of(b'{"user_id": 1, "page": "a"}')).results
    assert (name, json.loads(found.payload)) == (
        target.name, {"user_id": 1, "pages": ["a"], "part": 0.25, "day": None}
    )  # fmt: skip


# --- columns ---


def rows_of(*payloads: bytes) -> list[InputRow]:
    return [InputRow(payload, "k", event_time_us=7) for payload in payloads]


def test_the_first_rows_decide_about_the_columns():
    rows = [b'{"a": 1, "b": null, "c": [1], "d": {"x": 1}}', b'{"a": 1.5, "B": 2, "c": [], "d": {"y": "z"}}', b"[]"]
    found = find_columns([*rows, b'{"e": 1, "f": true}', b'{"e": "x"}'], declared={"g": "date"})
    assert found.types == {
        "a": "DOUBLE", "b": '"NULL"', "c": "BIGINT[]", "d": "STRUCT(x BIGINT, y VARCHAR)",
        "e": "JSON", "f": "BOOLEAN", "g": "DATE",
    }  # fmt: skip
    assert TopicColumns.decode(found.encode()) == found


@pytest.mark.parametrize(
    ("type", "fitting", "others"),
    [
        ("BIGINT", [1, None, -(1 << 63)], ["1", True, 1 << 63, [1]]),
        ("DOUBLE", [1, 1.5, 1 << 53], [(1 << 60) + 1, "1.5", False]),
        ("VARCHAR", ["1", "é"], [1, {"a": 1}]),
        ("BOOLEAN", [True], [0, "true"]),
        ("BIGINT[]", [[1, None], []], [[1.5], ["1"], 1]),
        ("STRUCT(a BIGINT)", [{"a": 1}, {}], [{"a": 1.5}, []]),
        ("DECIMAL(4, 2)", [1.25, "1.25", 7], [1.255, 1000, "x"]),
        ("DATE", ["2013-01-01"], ["2013-02-30", 5]),
        ("JSON", [1, "a", {"b": [None]}], []),
    ],
)
def test_no_value_becomes_null_or_is_rounded(type, fitting, others):
    payloads = [json.dumps({"a": value}).encode() for value in (*fitting, *others)]
    table, dead = to_rows(TopicColumns({"a": type}), rows_of(*payloads))
    assert [index for index, _ in dead] == list(range(len(fitting), len(payloads)))
    assert table[INDEX].to_pylist() == list(range(len(fitting)))
    assert [value is None for value in table["a"].to_pylist()] == [value is None for value in fitting]


def widened(columns, *payloads):
    return columns.widened(rows_of(*payloads), Inference((), {}, lambda *_: False))


@pytest.mark.parametrize(
    ("value", "type"),
    [("X", "VARCHAR"), (2, "BIGINT"), (2.5, "DOUBLE"), (True, "BOOLEAN"), ({"a": [1]}, "STRUCT(a BIGINT[])")],
)
def test_the_first_value_decides_about_a_column_that_had_nulls_alone(value, type):
    columns, payload = find_columns([b'{"a": null}']), json.dumps({"a": value}).encode()
    assert widened(columns, b'{"a": null}', b"{}") == columns
    assert widened(columns, payload).types == {"a": type}
    table, dead = to_rows(widened(columns, payload), rows_of(b"{}", payload))
    assert (table["a"].to_pylist(), dead) == ([None, value], [])


@pytest.mark.slow
@pytest.mark.parametrize("every", [None, "1 minute"])
def test_queries_compare_text_in_a_column_that_had_nulls_alone(monkeypatch, every):
    """Of a stream, and of a table, whose columns are known before the first value comes."""
    monkeypatch.setattr("magnetar.pipelines.testing.SAMPLE_ROWS", 1)
    pipeline = Pipeline("p")
    pipeline.table("users", key="id")
    query = (
        "SELECT c.id, coupon, city FROM clicks c JOIN users u ON c.id = u.id WHERE coupon LIKE 'X%' AND city = 'Ulm'"
    )
    pipeline.sql(query, to="found", every=every)
    clicks = [{"id": 1, "coupon": None}, {"id": 2, "coupon": "X5"}, {"id": 3, "coupon": None}]
    users = [{"id": 1, "city": None}, {"id": 2, "city": "Ulm"}]
    assert run(pipeline, {"clicks": clicks, "users": users}) == {"found": [{"id": 2, "coupon": "X5", "city": "Ulm"}]}


def test_the_first_fraction_makes_integers_doubles():
    payloads = b'{"a": 1}', b'{"a": 1.5}'
    columns = widened(TopicColumns({"a": "BIGINT"}), *payloads)
    table, dead = to_rows(columns, rows_of(*payloads))
    assert (columns.types, table["a"].to_pylist(), dead) == ({"a": "DOUBLE"}, [1.0, 1.5], [])


def test_rows_that_cannot_be_read_are_dead_letters():
    payloads = (b"{", b"[]", b'{"a": NaN}', b"\xff", b"[" * 100_000, b'{"a": 1}')
    table, dead = to_rows(TopicColumns({"a": "BIGINT"}), rows_of(*payloads))
    assert [index for index, _ in dead] == [0, 1, 2, 3, 4]
    assert table[INDEX].to_pylist() == [5]


def test_a_row_has_the_time_of_its_column_else_that_of_its_message():
    columns = TopicColumns({"t": "TIMESTAMP"}, "t")
    rows = [*rows_of(b'{"t": 5}', b"{}", b'{"t": "yesterday"}'), InputRow(b"{}", publish_time_us=9)]
    table, dead = to_rows(columns, rows)
    assert table[TIME].cast("int64").to_pylist() == [5_000_000, 7, 9]
    assert dead == [(2, 't has type TIMESTAMP, and this value does not fit: "yesterday"')]


def test_times_are_iso_8601_or_unix_time_by_their_size():
    times = ("2013-01-01T05:15:00Z", "2013-01-01 05:15", "2013-01-01T06:15:00+01:00", 1357017300, 1357017300000)
    for time in (*times, 1357017300000000):
        rows = rows_of(json.dumps({"t": time}).encode())
        assert to_rows(find_columns(rows, time="t"), rows)[0][TIME].cast("int64").to_pylist() == [1357017300000000]
    _, dead = to_rows(TopicColumns({"t": "TIMESTAMP"}, "t"), rows_of(b'{"t": "1767012345000"}'))
    # Python takes it for a day in 1767.
    assert dead == [(0, 't has type TIMESTAMP, and this value does not fit: "1767012345000"')]


@pytest.mark.slow
def test_a_declaration_that_fits_few_rows_ends_the_run(pipeline):
    pipeline.stream("clicks", time="page")
    with pytest.raises(InvalidArgument, match=r'3 of 3 rows do not fit, for example: page has type TIMESTAMP, .*: "a"'):
        results(pipeline, "FROM clicks")
    other = Pipeline("p")
    other.stream("clicks", time="at")
    with pytest.raises(InvalidArgument, match=r"no column at, which is declared as their time: .* topic=`public/def"):
        results(other, "FROM clicks")


# --- restarts ---


@pytest.mark.slow
def test_columns_and_tables_are_in_the_state_and_new_columns_are_added():
    def handle(topic, *rows):
        return queries.handle(topic, [InputRow(row, "k", publish_time_us=1) for row in rows])

    pipeline, state = Pipeline("p"), PipelineState()
    pipeline.table("users")
    pipeline.sql("SELECT * FROM clicks, users", to="found")
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    assert set(queries.without_columns) == {"public/default/clicks", "public/default/users"}
    assert queries.learn("public/default/users", []) is False
    assert queries.learn("public/default/users", rows_of(b"null", b"null", b'{"name": "Ann"}'))
    with pytest.raises(
        InvalidArgument,
        match=r"need JSON objects with columns: the row cannot be read: the payload does not fit schema 7",
    ):
        queries.learn("public/default/clicks", rows_of(b"\0\0\0\0\7{"))
    assert queries.learn("public/default/clicks", rows_of(b'{"a": 1}'))
    handle("public/default/users", b'{"name": "Ann"}', b"", b'{"name": "Bob"}')
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    assert queries.without_columns == []
    [(_, [found])] = handle("public/default/clicks", b'{"a": 1, "b": "new"}').results
    assert json.loads(found.payload) == {"a": 1, "b": "new", "name": "Bob"}
    for deletion in (b"", b"null"):  # Kafka Connect writes `null`.
        handle("public/default/users", b'{"name": "Bob"}', deletion)
        assert handle("public/default/clicks", b'{"a": 1}').results == [("public/default/found", [])]


@pytest.mark.slow
def test_a_time_that_is_declared_later_counts_from_the_next_start_on():
    def start(**stream):
        pipeline = Pipeline("p")
        pipeline.stream("clicks", **stream)
        pipeline.sql("SELECT window_start, t FROM clicks", every="1 minute", to="found")
        return Queries(pipeline, state, ResultColumns(state, {}))

    state, topic = PipelineState(), "public/default/clicks"
    start().learn(topic, rows_of(b'{"t": 90}'))
    with pytest.raises(
        InvalidArgument, match=r"no column at, which is declared as their time: .*topic=`public/default/"
    ):
        start(time="at")
    queries = start(time="t", columns={"t": "VARCHAR"})
    [step] = queries.windows
    step.layout(topic, {0: ()})
    queries.handle(topic, [InputRow(b'{"t": 90}', publish_time_us=1 << 50)])
    step.received(topic, 0, at_end=True, finished=False, now_s=0.0)
    [(_, [found])] = queries.close_windows(1e9)
    assert json.loads(found.payload) == {"window_start": "1970-01-01T00:01:00Z", "t": "1970-01-01T00:01:30Z"}


@pytest.mark.slow
def test_a_table_that_gets_another_key_has_each_row_once():
    def handle(topic, key, row):
        return queries.handle(f"public/default/{topic}", [InputRow(json.dumps(row).encode(), key, publish_time_us=1)])

    state = PipelineState()
    for options in ({}, {"key": "id"}):
        pipeline = Pipeline("p")
        pipeline.table("users", **options)
        pipeline.sql("SELECT name FROM clicks JOIN users USING (id)", to="names")
        queries = Queries(pipeline, state, ResultColumns(state, {}))
        for topic in queries.without_columns:
            queries.learn(topic, rows_of(b'{"id": 1, "name": "Ann"}' if "users" in topic else b'{"id": 1}'))
        if not options:
            for number in range(3):
                handle("users", f"user {number}", {"id": number, "name": "Ann"})
    handle("users", "user 1", {"id": 1, "name": "Bob"})
    [(_, found)] = handle("clicks", None, {"id": 1}).results
    assert [json.loads(one.payload) for one in found] == [{"name": "Bob"}]
    assert sorted(state.rows("table/public/default/users")) == ["0", "1", "2"]


@pytest.mark.slow
def test_no_decimal_is_rounded():
    def found(amount, column):
        pipeline = Pipeline("p")
        pipeline.stream("sales", columns={"amount": "DECIMAL(18, 2)"})
        pipeline.sql(f"SELECT {column} AS amount FROM sales", to="amounts")
        return run(pipeline, {"sales": [{"amount": amount}]})["amounts"]

    assert found("1234567890123.45", "amount") == [{"amount": 1234567890123.45}]
    assert found("90071992547409.93", "amount") == [{"amount": Decimal("90071992547409.93")}]
    assert found("90071992547409.93", "amount::VARCHAR") == [{"amount": "90071992547409.93"}]


@pytest.mark.slow
def test_rows_may_have_the_names_that_other_programs_add():
    """Elasticsearch and the streams of Spark and dlt do."""
    row = {"id": 1, **{f"_{name}": f"{name}" for name in ("index", "time", "key", "after", "pane", "window", "shard")}}
    pipeline = Pipeline("p")
    pipeline.table("items", key="id", columns={"at": "TIMESTAMP"}, time="at")
    pipeline.sql("SELECT * FROM sales", to="copies")
    pipeline.sql("SELECT i.* FROM sales JOIN items i USING (id)", to="items-sold")
    pipeline.sql("SELECT s.* EXCLUDE (window_start, window_end) FROM sales s JOIN items_history USING (id)",
                 every="1 minute", to="sold")  # fmt: skip
    found = run(pipeline, {"items": [{**row, "at": 0}], "sales": [row]})
    assert found["copies"] == found["sold"] == [row]
    assert found["items-sold"] == [{**row, "at": "1970-01-01T00:00:00Z"}]


@pytest.mark.slow
def test_a_table_has_the_keys_of_its_messages_or_names_their_column():
    pipeline = Pipeline("p")
    pipeline.table("items")
    pipeline.sql("SELECT id, name FROM sales JOIN items USING (id)", to="named")
    items = {"first": {"id": 1, "name": "a"}, "second": {"id": 2, "name": "b"}}
    sales = [{"id": 2}, {"id": 1}]
    named = [{"id": 2, "name": "b"}, {"id": 1, "name": "a"}]
    assert run(pipeline, {"items": items, "sales": sales}) == {"named": named}
    with pytest.raises(InvalidArgument, match=r"2 of 2 rows .* has no key: pass key= to table\(\)"):
        run(pipeline, {"items": items.values(), "sales": sales})


def test_windows_that_cannot_begin_name_the_remedy(pipeline):
    pipeline.sql("SELECT count(*) AS n FROM clicks", every="1 minute", to="found")
    with pytest.raises(InvalidArgument, match="increase --memory"):
        Queries(pipeline, PipelineState(), ResultColumns(PipelineState(), {}), "600KB")


@pytest.mark.parametrize(
    ("memory", "words"),
    [("1KB", "increase --memory"), ("0GB", "increase --memory"), ("-1", "500MB or 2GB"), ("", "500MB or 2GB")],
)
def test_a_size_that_no_query_can_use_is_refused_with_its_remedy(pipeline, memory, words):
    with pytest.raises(InvalidArgument, match=words):
        Queries(pipeline, PipelineState(), ResultColumns(PipelineState(), {}), memory)


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "at_once"), [("2MB", 300), ("1MB", 1)])
def test_a_table_without_room_ends_the_run_with_the_remedy(pipeline, memory, at_once):
    pipeline.sql("FROM clicks JOIN users USING (user_id)", to="found")
    queries, topic = (
        Queries(pipeline, PipelineState(), ResultColumns(PipelineState(), {}), memory),
        "public/default/users",
    )
    draws = random.Random(1)
    users = [json.dumps({"user_id": n, "name": draws.randbytes(5000).hex()}).encode() for n in range(600)]
    queries.learn(topic, rows_of(*users[:1]))

    def fill():
        for start in range(0, 600, at_once):
            queries.handle(topic, rows_of(*users[start : start + at_once]))

    with pytest.raises(StepFailed, match=r"^tables need more memory: increase --memory \(.*; table=`users`\)$"):
        fill()


def test_a_step_that_is_added_later_begins_with_its_first_whole_window():
    """Earlier rows of the window were handled before, and do not come again."""
    pipeline, state, topic = Pipeline("p"), PipelineState(), "public/default/clicks"
    pipeline.stream("clicks", time="t")
    pipeline.sql("SELECT window_start, count(*) AS n FROM clicks GROUP BY ALL", every="1 minute", to="found")

    def count(*seconds):
        queries = Queries(pipeline, state, ResultColumns(state, {}))
        queries.learn(topic, rows_of(b'{"t": 90}'))
        [step] = queries.windows
        step.layout(topic, {0: ()})
        queries.handle(topic, [InputRow(b'{"t": %d}' % second, publish_time_us=1 << 50) for second in seconds])
        step.received(topic, 0, at_end=True, finished=False, now_s=0.0)
        closed = queries.close_windows(1e9)
        return [json.loads(result.payload)["n"] for _, results in closed for result in results]

    assert count(90, 100, 125, 130, 190) == [2, 2, 1]
    state.put(f"position/{topic}", "0", StateRow(b'{"next": 7}'))
    assert count(90, 100, 125, 130, 190) == [2, 1]


class Joined:
    """Starts of a pipeline that counts orders, and their payments if it reads them. Each topic has one shard or two."""

    def __init__(self):
        self.state = PipelineState()

    def start(self, query, shards, **options):
        pipeline = Pipeline("p")
        for topic in shards:
            pipeline.stream(topic, time="t", late="0 seconds")
        pipeline.sql(query, every="1 minute", to="found", **options)
        self.queries, self.shards = Queries(pipeline, self.state, ResultColumns(self.state, {})), shards
        for topic, ids in shards.items():
            self.queries.learn(f"public/default/{topic}", rows_of(b'{"t": 90}'))
            self.queries.windows[0].layout(f"public/default/{topic}", dict.fromkeys(ids, ()))

    def handle(self, topic, shard, *seconds, offset=0):
        """Returns the reasons of dead letters."""
        rows = [
            InputRow(b'{"t": %d}' % second, publish_time_us=1 << 50, shard=shard, offset=offset + index)
            for index, second in enumerate(seconds)
        ]
        return [reason for _, reason in self.queries.handle(f"public/default/{topic}", rows).dead]

    def close(self, behind=(), now_s=0.0):
        """Results of the windows that can close while these shards have a backlog."""
        [step] = self.queries.windows
        for topic, ids in self.shards.items():
            for shard in ids:
                is_at_end = shard not in behind
                step.received(f"public/default/{topic}", shard, at_end=is_at_end, finished=False, now_s=0.0)
        found = []
        while closed := self.queries.close_windows(now_s):
            found += [tuple(json.loads(result.payload).values()) for _, results in closed for result in results]
        step.save()
        return found


COUNTED = "SELECT epoch(window_start) AS start, count(*) AS n FROM orders GROUP BY ALL"
PAID = "SELECT epoch(window_start) AS start, count(*) AS n FROM orders o JOIN payments p ON o.t = p.t GROUP BY ALL"


@pytest.mark.slow
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_step_that_is_added_later_begins_with_a_window_that_is_whole_in_all_shards(is_restarted):
    """The one that is ahead has had its earlier rows before."""
    of = Joined()
    of.state.put("position/public/default/orders", "0", StateRow(b'{"next": 7}'))
    of.start(COUNTED, {"orders": [0, 1]})
    assert of.handle("orders", 0, 70, 130) == []
    assert of.close(behind=[1]) == []
    if is_restarted:
        of.start(COUNTED, {"orders": [0, 1]})
        assert of.handle("orders", 0, 70, 130) == []
    assert of.handle("orders", 1, 310, 370) == []
    assert of.handle("orders", 0, 190, 250, 310, 370, 380, offset=2) == []
    assert of.close(now_s=1e9) == [(360, 3)]


@pytest.mark.slow
def test_a_step_that_has_begun_drops_no_window_when_a_shard_has_its_first_row():
    """Which had no backlog when the step was added."""
    of = Joined()
    of.state.put("position/public/default/orders", "0", StateRow(b'{"next": 7}'))
    of.start(COUNTED, {"orders": [0, 1]})
    of.handle("orders", 0, 70, 130)
    assert of.close() == []
    of.start(COUNTED, {"orders": [0, 1]})
    of.handle("orders", 1, 150)
    of.handle("orders", 0, 70, 130, 190)
    assert of.close(now_s=1e9) == [(120, 2), (180, 1)]


@pytest.mark.slow
def test_rows_of_a_topic_that_a_query_reads_later_are_no_dead_letters_if_their_windows_have_closed():
    of = Joined()
    of.start(COUNTED, {"orders": [0]})
    of.handle("orders", 0, 10, 70, 130)
    assert of.close() == [(0, 1), (60, 1)]
    for offset in (0, 2):  # The second start goes on with older rows.
        of.start(PAID, {"orders": [0], "payments": [1]}, within={"payments": "0 seconds"})
        assert of.handle("payments", 1, 10 + offset, 70 + offset, offset=offset) == []
        assert of.close(behind=[1]) == []
    assert of.handle("orders", 0, 130, offset=2) == []
    assert of.handle("payments", 1, 130, 250, offset=4) == []
    assert of.close(now_s=1e9) == [(120, 1)]
    assert of.handle("payments", 1, 140, offset=6) == ["the windows of its time have closed"]


def test_a_step_that_had_no_windows_for_a_while_begins_with_new_ones():
    """Its topic has deleted the rows that the former ones needed."""
    state = PipelineState()
    for windows in ({"every": "1 minute"}, {}):
        state.put("windows/found", "closed", StateRow(b"60000000"))
        pipeline = Pipeline("p")
        pipeline.sql("SELECT page FROM clicks", to="found", **windows)
        drop_steps(pipeline, state, ())
        assert ("windows/found" in state.spaces) == bool(windows)


def test_rows_that_fit_no_window_are_not_read_again():
    """Else their topic would keep all messages from the first one on."""
    pipeline, state, topic = Pipeline("p"), PipelineState(), "public/default/clicks"
    pipeline.stream("clicks", time="t")
    pipeline.sql("SELECT count(*) AS n FROM clicks", every="1 minute", to="found")
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    queries.learn(topic, rows_of(b'{"t": 90}'))
    [step] = queries.windows
    step.layout(topic, {0: (), 1: ()})

    rows = (0, 3, b'{"t": 90}'), (0, 4, b"no JSON"), (1, 7, b"no JSON"), (1, 8, b"no JSON")
    queries.handle(topic, [InputRow(row, publish_time_us=1, shard=shard, offset=at) for shard, at, row in rows])
    assert {shard: row.offset for shard, row in step.needed(topic).items()} == {0: 3, 1: 9}
    step.marks.close(1 << 40)
    assert {shard: row.offset for shard, row in step.needed(topic).items()} == {0: 5, 1: 9}


@pytest.mark.slow
def test_times_that_no_calendar_has_are_dead_letters_and_end_no_run():
    pipeline = Pipeline("p")
    pipeline.stream("clicks", time="seen")
    pipeline.sql("SELECT seen FROM clicks", to="out", errors="dead-letter")
    results = run(pipeline, {"clicks": [{"seen": 0}, {"seen": 1}, {"seen": -90_000_000_000}]})
    assert results["out"] == [{"seen": "1970-01-01T00:00:00Z"}, {"seen": "1970-01-01T00:00:01Z"}]
    assert len(results["clicks.p.dead"]) == 1


def test_windows_begin_in_the_year_1_at_the_earliest():
    """Programs in Go write this time if they have none."""
    pipeline = Pipeline("p")
    pipeline.stream("clicks", time="seen")
    pipeline.sql("SELECT window_start, count(*) AS n FROM clicks GROUP BY ALL", every="1 day", over="2 days", to="out")
    results = run(pipeline, {"clicks": [{"seen": "0001-01-01T00:00:00Z"}, {"seen": "1970-01-02T00:00:00Z"}]})
    assert results["out"] == [{"window_start": f"1970-01-0{day}T00:00:00Z", "n": 1} for day in (1, 2)]
    assert len(results["clicks.p.dead"]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("windows", [{}, {"every": "1 minute"}])
def test_nan_is_text_in_a_result_message(windows):
    """Like the correlation of values that are all the same."""
    pipeline = Pipeline("p")
    pipeline.sql("SELECT 'nan'::DOUBLE AS x, max(user_id) AS n FROM clicks" if windows else
                 "SELECT 'nan'::DOUBLE AS x FROM clicks", to="found", **windows)  # fmt: skip
    assert {row["x"] for row in run(pipeline, {"clicks": CLICKS})["found"]} == {"NaN"}


@pytest.mark.slow
@pytest.mark.parametrize("bad", [{"text": "x"}, {"text": "2", "name": "a\0b"}])
def test_a_row_that_fails_in_a_query_is_a_dead_letter_if_the_step_says_so(bad, tmp_path):
    rows, target = [{"text": "1", "name": "a"}, bad, {"text": "3", "name": "c"}], DuckDB(tmp_path / "x.duckdb", "x")

    def outcome(**options):
        pipeline = Pipeline("p")
        pipeline.sql("SELECT text::DOUBLE AS n, name FROM clicks", to=target, **options)
        return run(pipeline, {"clicks": rows})

    with pytest.raises(StepFailed, match="row=`1`"):
        outcome()
    good = [{"n": 1.0, "name": "a"}, {"n": 3.0, "name": "c"}]
    assert outcome(errors="dead-letter") == {target.name: good, "clicks.p.dead": [bad]}


def test_the_error_for_a_sum_of_text_says_how_it_becomes_a_number(pipeline):
    with pytest.raises(InvalidArgument, match="TRY_CAST"):
        results(pipeline, "SELECT avg(page) AS a FROM clicks", every="1 minute")
