"""In every form of query, an opaque field is told apart from the ordinary text beside it."""

import duckdb
import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines._model.columns import TopicColumns
from magnetar.pipelines._model.topic_schema import Shape
from magnetar.pipelines._sql.opaque_fields import QueryInput, checked_guards

TYPES = {"id": "BIGINT", "name": "VARCHAR", "level": "VARCHAR", "doc": "JSON"}
INPUT = QueryInput("t", "t", TopicColumns(TYPES, shape=Shape({"level": Shape(source_type="enum level")})), TYPES)


@pytest.fixture(scope="module")
def check():
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.execute("CREATE TABLE t (id BIGINT, name VARCHAR, level VARCHAR, doc JSON)")

        def check(query):
            connection.sql(query)
            checked_guards(connection, query, [INPUT])

        yield check


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "SELECT DISTINCT ON (id) * FROM t ORDER BY id, @ LIMIT 3",
        "SELECT list(doc ORDER BY @), first(level) FROM t",
        "SELECT first_value(level ORDER BY @) OVER () FROM t",
        "SELECT count(level) FILTER (@ > 'a') FROM t",
        "SELECT quantile_disc(@, 0.5) FROM t",
        "SELECT level, name, grouping(name) FROM t GROUP BY ROLLUP (level, name) ORDER BY @",
        "FROM t a ASOF JOIN t b ON a.id = b.id AND a.@ >= b.@",
        "FROM t a LEFT JOIN t b ON a.id = b.id AND (a.id = 1 OR b.@ > 'a')",
        "FROM t a FULL JOIN t b ON a.id = 1 OR b.@ > 'a'",
        "FROM t a FULL JOIN t b USING (level, name) ORDER BY @",
        "FROM t a POSITIONAL JOIN t b ORDER BY b.@",
        "FROM (SELECT 1), range(2), t z, (FROM t SEMI JOIN t u USING (id)) b ORDER BY b.@",
        "SELECT b.* FROM t a, range(2), t b ORDER BY b.@",
        "FROM t WHERE name > ANY (SELECT @ FROM t u WHERE u.id = t.id)",
        "FROM t WHERE EXISTS (FROM t u WHERE u.level = t.level AND u.name > t.@)",
        "FROM t, LATERAL (VALUES (level, @)) v(a, b) ORDER BY b",
        "FROM t, unnest([@]) WITH ORDINALITY v(a, b) ORDER BY a",
        "FROM (SELECT unnest({'a': level, 'b': @}) FROM t) ORDER BY b",
        "SELECT r FROM (SELECT t AS r FROM t) ORDER BY r.@",
        "SELECT list_transform([level], lambda a, i: list_filter([@], lambda b: b > name AND a = level)) FROM t",
        "SELECT list_transform([@], lambda a: list_filter([level], lambda b: a > name AND b = level)) FROM t",
        "WITH RECURSIVE r(a, b, c) AS (SELECT '', '', @ FROM t UNION SELECT b, c, a FROM r) SELECT max(a) FROM r",
        "FROM t UNION ALL BY NAME (FROM t EXCEPT FROM t USING SAMPLE 1) ORDER BY @",
        "FROM t PIVOT (max(@) FOR id IN (1, 2))",
        f"FROM (SELECT id, level AS l, @ AS x FROM t) PIVOT (first(x) FOR id IN {tuple(range(30))}) ORDER BY 3",
        "FROM t UNPIVOT (v FOR k IN (@)) ORDER BY k, v",
        "SELECT max(COLUMNS(*)::VARCHAR), max(@) FROM t",
        "SELECT doc::INT, max(@) FROM t GROUP BY doc::INT ORDER BY doc::INT",
        "SELECT unnest(doc::STRUCT(a INT)), unnest([doc])::INT FROM t ORDER BY @",
    ],
)
def test_only_the_opaque_field_is_refused(check, query):
    check(query.replace("@", "name"))
    with pytest.raises(InvalidArgument, match="level has the type enum level"):
        check(query.replace("@", "level"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "DESCRIBE t",
        "SELECT json_group_array(doc), json_group_object(name, doc), json(any_value(doc)) FROM t",
        "SELECT coalesce(doc, '{}'), doc = 'null', doc.a[0], md5(doc), json_keys(doc), {'a': doc}::JSON FROM t",
        "SELECT key, value FROM t, json_each(doc) ORDER BY key",
        "SELECT upper(level), level || '!', level IN ('low', name), list_position(['low'], level) FROM t ORDER BY 4",
        "SELECT x FROM (SELECT unnest(map_keys(MAP {name: doc})) AS x FROM t) WHERE x LIKE 'a%' ORDER BY x",
        "SELECT x FROM (SELECT unnest(map_entries(MAP {name: doc})) AS x FROM t) ORDER BY x.key",
        "SELECT map_contains(MAP {name: doc}, 'a'), upper(struct_insert({'a': doc}, b := name).b) FROM t",
        "SELECT doc::VARIANT, (MAP {'low': 'a'})[level] AS rank FROM t ORDER BY rank",
    ],
)
def test_a_query_that_does_not_depend_on_the_text_is_accepted(check, query):
    check(query)


@pytest.mark.parametrize(
    ("result", "refused"),
    [
        ("upper(v) = 'X'", ["x  "]),
        ("lower(substr(v, 2)) IN ('y', 'yz')", ["xy "]),
        ("left(v, 2) = 'xy'", []),
        ("left(v, 2) = v", ["x  ", "xy "]),
        ("upper(v) = v", []),
        ("length(left(v, 2))", ["x  "]),
        ("replace(v, ' ', '') = 'x'", []),
        ("split_part(v, 'x', 2) = 'y'", ["xy "]),
        ("upper(v) LIKE '%Y'", ["xy "]),
        ("upper(v) LIKE 'X%' OR v LIKE 'x' OR trim(upper(v)) = 'X'", []),
        ("v || 'a'", ["x  ", "xy "]),
        ("regexp_replace(v, '$', '!')", ["x  ", "xy "]),
        ("translate(v, 'x', 'y') = 'y'", ["x  ", "xy "]),
        ("v::TEXT", ["x  ", "xy "]),
        ("v::TEXT = 'x'", ["x  "]),
        ("DISTINCT coalesce(v, 'x')", ["x  "]),
        ("DISTINCT CASE WHEN v = 'a' THEN v ELSE rtrim(v) END", ["x  ", "xy "]),
        ("DISTINCT nullif(v, 'a'), coalesce(v, 'none'), (SELECT v FROM t)", []),
        ("v::BLOB", ["x  ", "xy "]),
        ("left(v, length(rtrim(v)) + 1) = 'x'", ["x  ", "xy "]),
        ("trim(replace(v, ' ', '_'))", ["x  ", "xy "]),
        ("rtrim(v, 'y')", ["x  ", "xy "]),
        ("'x' LIKE v", ["x  ", "xy "]),
        ("v > rtrim(v)", ["x  ", "xy "]),
        ("v IN ('x ', 'xy ')", ["x  "]),
        ("v, v::INT, rtrim(v::TEXT), left(v, 1), starts_with(v, 'x'), concat('a', v), v < v, to_json(v)", []),
        ("max(v), count(DISTINCT v), list(v ORDER BY v), arg_min(v, v), mode(v)", []),
        ("lag(v) OVER (PARTITION BY v), max(v) OVER (), coalesce(v, ''), (SELECT u.v FROM t u WHERE u.v = t.v)", []),
    ],
)
def test_padding_is_followed_through_text_functions(result, refused):
    types, shape = {"v": "VARCHAR"}, Shape({"v": Shape(source_type="character(3)")})
    padded = QueryInput("t", "t", TopicColumns(types, shape=shape), types)
    with duckdb.connect(config={"threads": 1}) as connection:
        guards = checked_guards(connection, f"SELECT {result} FROM t", [padded])["t"]
    assert [v for v in ("x  ", "xy ", "xyz") if not all(one.required.accepts(v, ()) for one in guards)] == refused
