"""A query over columns that DuckDB holds as text gives the result for the original values, or is refused."""

import json
import os
import random
from collections import Counter
from typing import NamedTuple

import duckdb
import pytest

from magnetar.client import InvalidArgument, Schema
from magnetar.pipelines import Pipeline, testing
from magnetar.pipelines._model.functions import InputRow, StepFailed
from magnetar.pipelines._model.schema_columns import columns_in
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from testing.running_queries import comparable, final_rows

FACTOR = int(os.environ.get("EXAMPLES_FACTOR", "1"))
TOPIC = "public/default/t"


class Kind(NamedTuple):
    """Values as they are published, the type that they really have, and SQL constants to compare them with."""

    type: str
    values: list
    constants: list[str]
    schema: dict | None = None
    declared: str | None = None


def text_of(source_type):
    return {"type": ["string", "null"], "sourceType": source_type}


NUMBERS = [9, 100, 25, 9.0, 100.4, -3, 9.54], ["9", "100", "9.5", "'9'", "25e0"]
KINDS = {
    "stray-text": Kind("DOUBLE", ["7.5", *NUMBERS[0]], NUMBERS[1]),
    "widening": Kind("DOUBLE", *NUMBERS),
    "declared-json": Kind("DOUBLE", *NUMBERS, declared="JSON"),
    "union": Kind("DOUBLE", *NUMBERS, schema={"anyOf": [{"type": "number"}, {"type": "string"}]}),
    "stray-number": Kind("VARCHAR", [5, "a", "a b", "10115", 'q"', "é"], ["'a'", "'10115'"]),
    "wide": Kind("DECIMAL(38,2)", ["9.00", "100.00", "9.40", "-3.00"], NUMBERS[1], text_of("numeric(50,2)")),
    "interval": Kind(
        "INTERVAL", ["9 days", "100 days", "1 day", "24:00:00"], ["'1 day'", "INTERVAL 9 DAY"], text_of("interval")
    ),
    "enum": Kind("ENUM('low', 'mid', 'high')", ["low", "mid", "high"], ["b"], text_of("enum level")),
}
WRAPPERS = [
    "{}", "{}", "coalesce({}, b)", "[{}][1]", "({{'x': {}, 'y': 'text'}}).x", "CASE WHEN id > 1 THEN {} END",
    "list_transform([{}], lambda v: v)[1]", "list_transform([1], lambda v: {})[1]", "(SELECT {})",
    "(MAP {{1: {}}})[1]", "nullif({}, b)",
]  # fmt: skip
SOURCES = [
    "t", "t", "(SELECT b AS a, a AS b, id FROM t)", "(WITH w AS (FROM t) FROM w)",
    "(SELECT id, a, v AS b FROM t, unnest([b]) u(v))", "(SELECT id, unnest([a]) AS a, b FROM t)",
    "(FROM t WHERE id < 4 UNION ALL FROM t WHERE id >= 4)",
]  # fmt: skip
CONDITIONS = [
    "{a} > {b}", "{a} = {b}", "{a} <= {c}", "{a} = {c}", "{a} IN ({b}, {c})", "{a} BETWEEN {b} AND {c}",
    "{a} IS DISTINCT FROM {b}", "{a} IS NULL", "greatest({a}, {b}) = {b}", "list_contains([{a}], {b})",
    "list_sort([{a}, {b}])[1] = {b}", "list_max([{a}, {b}]) = {b}", "[{a}] < [{b}]", "({a}, 1) < ({b}, 1)",
]  # fmt: skip
OF_TEXT = [
    "length({a}) = 1",
    "{a} LIKE 'a%'",
    "upper({a}) = 'A'",
    "concat({a}, 'x') = 'ax'",
    "{a} = (id + 10113)::TEXT",
]
COMBINING = [
    "SELECT id FROM {t} ORDER BY {a} DESC, id LIMIT 2",
    "SELECT min(id) AS id, count(*) FROM {t} GROUP BY {a}",
    "SELECT 0 AS id, count(DISTINCT {a}), count({b}) FROM {t}",
    "SELECT arg_max(id, {{'a': {a}, 'id': id}}) AS id FROM {t}",
    "SELECT id, rank() OVER (PARTITION BY id % 2 ORDER BY {a}) FROM {t}",
    "SELECT id, count(*) OVER (PARTITION BY {a}) FROM {t}",
    "SELECT id FROM {t} WHERE {a} = (SELECT max({b}) FROM t)",
    "SELECT id FROM {t} WHERE {a} IN (SELECT {b} FROM t WHERE id < 3)",
    "SELECT id, count(*) FROM (SELECT id, {a} AS x FROM {t}), (SELECT {b} AS y FROM t) WHERE x = y GROUP BY id",
]


def started(pipeline, rows, schema=None):
    state, schema = PipelineState(), schema and Schema.json(json.dumps({"properties": {"a": schema, "b": schema}}))
    queries = Queries(pipeline, state, ResultColumns(state, {}))
    queries.learn(TOPIC, inputs(rows), *([columns_in(schema, {})] if schema else []))
    return queries


def inputs(rows):
    return [InputRow(json.dumps(row).encode(), publish_time_us=0) for row in rows]


def outcome(query, rows, schema=None, declared=None, sample=None):
    """Returns the results and the positions of the dead letters."""
    pipeline = Pipeline("p")
    pipeline.stream("t", columns=dict.fromkeys("ab", declared) if declared else {})
    pipeline.sql(query, to="out", key="id", errors="dead-letter")
    found = started(pipeline, rows[:sample], schema).handle(TOPIC, inputs(rows))
    return final_rows([(one.key, one.payload) for _, some in found.results for one in some]), dict(found.dead)


def expected(database, query, rows, type):
    structure = json.dumps([{"id": "BIGINT", "a": "VARCHAR", "b": "VARCHAR"}])
    database.execute(
        f"CREATE OR REPLACE TABLE t AS SELECT r.id, r.a::{type} AS a, r.b::{type} AS b "
        f"FROM (SELECT unnest(from_json(?, '{structure}')) r)",
        [json.dumps(rows)],
    )
    return Counter(map(comparable, database.sql(query).fetchall()))


def random_queries(dice, kind):
    """Returns a query, and the same query with the conversions that the refusals recommend."""
    if dice.random() < 0.35:
        template, wrappers = dice.choice(COMBINING), [one for one in WRAPPERS if "SELECT" not in one]
    else:
        conditions = CONDITIONS + OF_TEXT * 2 * (kind.type == "VARCHAR")
        template, wrappers = f"SELECT id, {dice.choice(conditions)} AS v FROM {{t}}", WRAPPERS
    a, b = (f"({dice.choice(wrappers).format(name)})" for name in "ab")
    query = template.format(a=a, b=b, c=dice.choice(kind.constants), t=dice.choice(SOURCES))
    cast = "->> '$'" if kind.type == "VARCHAR" else f"::{kind.type}"
    return query, query.replace("FROM t", f"FROM (SELECT id, a {cast} AS a, b {cast} AS b FROM t)")


@pytest.mark.slow
@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("seed", range(FACTOR))
def test_a_random_query_equals_duckdb_on_the_original_values_or_is_refused_until_it_converts_them(name, seed):
    dice, kind, database = random.Random(f"{name} {seed}"), KINDS[name], duckdb.connect(config={"threads": 1})
    for _ in range(4):
        columns = [dice.sample(values := [*kind.values * 2, None], len(values)) for _ in "ab"]
        rows = [{"id": id, "a": a, "b": b} for id, (a, b) in enumerate(zip(*columns, strict=True))]
        query, converted = random_queries(dice, kind)
        try:
            found, dead = outcome(query, rows, kind.schema, kind.declared, dice.choice([None, None, 3]))
        except InvalidArgument, StepFailed:
            found, dead = outcome(converted, rows, kind.schema, kind.declared)
            assert not dead, converted
        assert found == expected(database, query, [row for row in rows if row["id"] not in dead], kind.type), query


@pytest.mark.parametrize(
    "query",
    [
        "SELECT id, a + 0 = b FROM t",
        "SELECT id FROM t WHERE a * 1 < b",
        "SELECT id, a IS DISTINCT FROM b FROM (SELECT id, unnest([a]) AS a, b FROM t)",
    ],
)
@pytest.mark.parametrize("stray", ["7.5", "7"])
def test_a_whole_number_in_a_column_of_fractions_does_not_round_the_json_that_it_is_compared_with(query, stray):
    rows = [{"id": id, "a": a, "b": b} for id, (a, b) in enumerate([(9.5, stray), (100, 100.4), (9, 9), (3, None)])]
    assert outcome(query, rows) == (expected(duckdb.connect(), query, rows, "DOUBLE"), {})


def test_the_other_rows_of_such_a_query_keep_their_own_types():
    rows = [{"id": id, "a": a, "b": b} for id, (a, b) in enumerate([(9.5, "7.5"), (100, 100.4), (9, 9)])]
    assert outcome("SELECT id, a::VARCHAR FROM t WHERE a = b", rows) == ({(2, "9"): 1}, {})


MIXED = [{"id": id, "a": a, "b": {"n": a, "name": "x"}} for id, a in enumerate([9, 100, 25, "7"])]


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("SELECT max(a) AS id FROM t", "a"),
        ("SELECT id FROM t ORDER BY b.n DESC LIMIT 1", "b.n"),
        ("SELECT id FROM t WHERE a > b.n", "a"),
        ("SELECT id, coalesce(a, b.name) FROM t", "a"),
        ("SELECT t.id FROM t, json_each(a) WHERE value > '5'", "a part of a"),
    ],
)
def test_a_refusal_names_the_field_and_a_conversion(query, field):
    with pytest.raises(InvalidArgument, match=rf"^{field} has the type JSON.*DOUBLE.*step=`out`"):
        outcome(query, MIXED)


def test_opaque_values_can_be_passed_on_extracted_and_cast_beside_ordinary_ones():
    query = (
        "SELECT max(id) AS id, arg_max(a, id), max(b.name), max(a::DOUBLE), max(a::VARCHAR), min(upper(b.n ->> '$')), "
        "max(json_type(a)), count(b.n), max(len([a])), max(to_json(b) || '') > '' FROM t"
    )
    assert outcome(query, MIXED) == ({(3, "7", "x", 100, "9", "100", "VARCHAR", 4, 1, True): 1}, {})


@pytest.mark.slow
@pytest.mark.parametrize("type", ["numeric(50,2)", "interval", "money"])
def test_the_text_of_a_source_type_is_ordered_only_on_request_also_in_a_later_step(type):
    rows, pipeline = [{"id": 1, "a": "9"}, {"id": 2, "a": "100"}], Pipeline("p")
    with pytest.raises(InvalidArgument, match=r'a has the type .* in its source.*columns={"a": "VARCHAR"}'):
        outcome("SELECT max(a) AS id FROM t", rows, text_of(type))
    assert outcome("SELECT max(a) AS id FROM t", rows, text_of(type), "VARCHAR")[0] == {("9",): 1}
    query = "SELECT max(a::VARCHAR) AS id, max(replace(a, '$', '')::INT) FROM t"
    assert outcome(query, rows, text_of(type))[0] == {("9", 100): 1}
    pipeline.sql("SELECT a AS term FROM t", to="terms")
    pipeline.sql("SELECT max(term) FROM terms", to="out")
    with pytest.raises(InvalidArgument, match="term has the type"):
        started(pipeline, rows, text_of(type))


@pytest.mark.parametrize("is_text", [False, True])
def test_only_the_compared_part_of_a_document_must_not_be_rounded(is_text):
    documents = [{"n": 2, "price": 0.5}, {"n": 1}, {"n": 1.4}]
    rows = [{"id": id, "a": json.dumps(one) if is_text else one} for id, one in enumerate(documents)]
    found, dead = outcome("SELECT id FROM t WHERE (a -> 'n') > 1", rows, text_of("jsonb") if is_text else {"title": ""})
    assert (found, list(dead)) == ({(0,): 1}, [2])


def test_equal_documents_form_one_group_however_they_are_written():
    rows = [{"id": id, "a": a} for id, a in enumerate([{"x": 1, "y": 2}, {"y": 2.0, "x": 1}, 1, "1"])]
    assert outcome("SELECT min(id) AS id, count(*) FROM t GROUP BY a", rows)[0] == {(0, 2): 1, (2, 1): 1, (3, 1): 1}


def rows_of(values):
    return [{"id": id, "a": a, "b": values[0]} for id, a in enumerate(values)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("type", "condition", "values", "wrong"),
    [
        ("JSON", "a > b", ["2025-01-09", "2025-01-10"], 100),
        ("JSON", """a > '"Ann"'""", ["Ann", "é"], "Ann Lee"),
        ("JSON", "a LIKE '%red%'", [{"x": 1}, "red"], "\red"),
        ("JSON", "a LIKE '__red%'", [{"x": 1}, ["red"]], "red"),
        ("JSON", "length(a -> 0) = 2", [[1], [22]], ["22"]),
        ("jsonb", "(a -> 'x') > (b -> 'x')", ['{"n": 1, "x": "a"}', '{"x": "b"}'], '{"x": 9}'),
        ("citext", "a <> b", ["ann", "bob"], "Ann"),
        ("interval", "a <> b", ["1 day", "1 mon 02:00:00"], "24:00:00"),
    ],
)
def test_a_query_on_the_text_of_a_defined_field_runs_until_a_value_would_go_wrong(type, condition, values, wrong):
    query, definition = f"SELECT id FROM t WHERE {condition}", (None, type) if type == "JSON" else (text_of(type), None)
    assert outcome(query, rows_of(values), *definition) == ({(1,): 1}, {})
    with pytest.raises(InvalidArgument, match="a has the type"):
        outcome(query, rows_of([*values, wrong]), *definition, sample=2)


LOGS = ["db timeout", {"error": "timeout"}, 'a "fine"\nday', "TIMEOUT\tof é", 7, None, ["time", "out"], ""]
SEARCHES = [
    "{} LIKE '%timeout%'", "{} NOT LIKE '%time%o_t%'", "{} ILIKE '%Timeout%'", "lower({}) LIKE '%timeout%'",
    "contains({}, 'é')", "regexp_matches({}, 'timeout|fine')",
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("condition", SEARCHES)
def test_a_search_in_a_field_of_several_types_finds_what_it_finds_in_the_text(condition):
    found, of_text = (
        outcome(f"SELECT id FROM t WHERE {condition.format(one)}", rows_of(LOGS)) for one in ("a", "(a ->> '$')")
    )
    assert found == of_text
    assert 0 < len(found[0]) < len(LOGS)


@pytest.mark.slow
@pytest.mark.parametrize("condition", ["a LIKE '%nday%'", "a LIKE '%\"fine\"%'", "a LIKE 'db%'", "'%db%' LIKE a"])
def test_a_pattern_that_quotes_or_escapes_affect_is_refused(condition):
    with pytest.raises(InvalidArgument, match=r"write \(a ->> '\$'\) for its text"):
        outcome(f"SELECT id FROM t WHERE {condition}", rows_of(LOGS))


@pytest.mark.parametrize("seen", ["", "2026-01-01T00:00:00.123456789Z"])
def test_a_valid_row_that_does_not_fit_stops_the_run_unless_the_step_allows_dead_letters(seen):
    rows, schema = rows_of(["2026-01-01T00:00:00Z", seen]), {"type": "string", "format": "date-time"}

    def dead(**options):
        pipeline = Pipeline("p")
        pipeline.sql("SELECT id, a FROM t", to="out", **options)
        valid = [InputRow(json.dumps(row).encode(), publish_time_us=0, value=row) for row in rows]
        return list(dict(started(pipeline, rows[:1], schema).handle(TOPIC, valid).dead))

    assert dead(errors="dead-letter") == [1]
    with pytest.raises(StepFailed, match='skip such rows with errors="dead-letter"'):
        dead()


ODD = [{"id": 1, "zip": 10115, "price": 10}, {"id": 2, "zip": "SW1A", "price": 500.5}, {"id": 3, "zip": 7, "price": 1}]


@pytest.mark.parametrize("is_table", [False, True])
def test_a_field_that_no_query_uses_removes_no_row(is_table):
    def pipeline(query):
        found = Pipeline("p")
        (found.table if is_table else found.stream)("t", columns={"zip": "BIGINT"}, **{"key": "id"} if is_table else {})
        found.sql(query, to="out", name=query.split()[1][:3])
        return found

    state = PipelineState()
    queries = Queries(pipeline("SELECT sum(price) AS n FROM t"), state, ResultColumns(state, {}))
    queries.learn(TOPIC, inputs(ODD[:1]))
    found = queries.handle(TOPIC, inputs(ODD))
    assert (json.loads(found.results[-1][1][-1].payload), found.dead) == ({"n": 511.5}, [])
    if is_table:  # A later step reads the stored rows.
        later = Queries(pipeline("SELECT max(price) AS n FROM t"), state, ResultColumns(state, {}))
        assert [json.loads(one.payload) for _, some in later.advance(None) for one in some] == [{"n": 500.5}]


def test_only_the_queries_that_use_a_field_skip_a_row_for_it():
    pipeline = Pipeline("p")
    pipeline.stream("t", columns={"zip": "BIGINT"})
    pipeline.sql("SELECT id, zip FROM t", to="labels", errors="dead-letter")
    pipeline.sql("SELECT max(zip) AS n FROM t", to="last", every="1 day", errors="dead-letter")
    pipeline.sql("SELECT id FROM t", to="ids")
    pipeline.sql("SELECT sum(price) AS n FROM t", to="daily", every="1 day")
    assert testing.run(pipeline, {"t": ODD}) == {
        "labels": [{"id": 1, "zip": 10115}, {"id": 3, "zip": 7}],
        "last": [{"n": 10115}],
        "ids": [{"id": 1}, {"id": 2}, {"id": 3}],
        "daily": [{"n": 511.5}],
        "t.p.dead": [ODD[1]],
    }


@pytest.mark.parametrize("query", ["SELECT id, zip FROM t", "FROM t", "SELECT t AS whole FROM t"])
def test_a_query_that_uses_a_field_stops_at_a_value_that_does_not_fit(query):
    pipeline = Pipeline("p")
    pipeline.stream("t", columns={"zip": "BIGINT"})
    pipeline.sql(query, to="out")
    with pytest.raises(StepFailed, match='"zip": "JSON"'):
        testing.run(pipeline, {"t": ODD})


@pytest.mark.parametrize("condition", ["a > '2025'", "upper((a::STRUCT(x JSON)).x) = 'A'"])
def test_a_use_that_no_check_of_the_values_covers_is_refused_at_once(condition):
    with pytest.raises(InvalidArgument, match="a has the type JSON"):
        outcome(f"SELECT id FROM t WHERE {condition}", rows_of([None]), declared="JSON")


@pytest.mark.parametrize("condition", ["a > 100", "100.0 < a", "a BETWEEN 100 AND 500"])
def test_a_fraction_fits_unless_its_rounding_could_change_a_comparison(condition):
    found, dead = outcome(f"SELECT id FROM t WHERE {condition}", rows_of([19.99, 250.75, 99.99]), declared="JSON")
    assert (found, list(dead)) == ({(1,): 1}, [2])


def test_a_constant_that_is_rounded_itself_excuses_no_fraction():
    found, dead = outcome("SELECT id FROM t WHERE a > 99.6::INT", rows_of([1, 250, 100.4]), declared="JSON")
    assert (found, list(dead)) == ({(1,): 1}, [2])


@pytest.mark.parametrize("is_text", [False, True])
def test_a_document_equals_a_literal_in_its_own_spelling(is_text):
    rows = rows_of([json.dumps(one) if is_text else one for one in ({"x": [1]}, {"x": [1, 2]})])
    query = """SELECT id FROM t WHERE a = '{"x": [1, 2]}' AND (a -> 'x') = '[1,2]'"""
    assert outcome(query, rows, text_of("jsonb") if is_text else {"title": ""}) == ({(1,): 1}, {})
