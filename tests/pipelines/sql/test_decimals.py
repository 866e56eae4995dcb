"""Generated expressions of decimals have the digits that Python's decimals give, and agree with PostgreSQL."""

import os
import random
from decimal import ROUND_HALF_UP, Decimal, localcontext

import duckdb
import pytest

from magnetar.client import InvalidArgument
from magnetar.client.sync import connect
from magnetar.pipelines import Pipeline, read_sql, write_table
from magnetar.pipelines._sql.decimals import exact_query
from magnetar.pipelines._sql.queries import SETTINGS
from magnetar.pipelines.testing import run
from testing.forked_standalone import standalone
from testing.postgres_server import postgres_server

SEEDS = range(int(os.environ.get("EXAMPLES_FACTOR", "1")))
PLACES = {"price": 2, "rate": 6, "open": 9, "fine": 18, "qty": 0}
TYPES = {"price": "DECIMAL(9,2)", "rate": "DECIMAL(9,6)", "open": "DECIMAL(38,9)", "fine": "DECIMAL(38,18)"}
TYPES |= {"qty": "BIGINT", "id": "BIGINT", "shop": "BIGINT", "seen": "TIMESTAMP"}
ONCE = Decimal("1e-12")


def rows_of(dice):
    def value(name):
        digits = dice.choice([0, 5, dice.randrange(-(10 ** (PLACES[name] + 3)) + 1, 10 ** (PLACES[name] + 3))])
        number = (
            dice.randrange(-9, 99)
            if name == "qty"
            else Decimal(digits * 10 ** (PLACES[name] * (digits == 5))).scaleb(-PLACES[name])
        )
        return None if dice.random() < 0.1 else number

    return [
        {"id": id, "shop": id % 3, "seen": "2025-05-01T12:00:00", **{name: value(name) for name in PLACES}}
        for id in range(30)
    ]


def rounded(value, places):
    return None if value is None else Decimal(value).quantize(Decimal(1).scaleb(-places), ROUND_HALF_UP)


def divided(a, b, places):
    return None if a is None or not b else rounded(Decimal(a) / b, places)


def term(dice, depth):
    """Returns the SQL, the decimal places and the reference of an expression that is a decimal."""
    if not depth:
        name = dice.choice(list(PLACES)[:-1])
        return dice.choice([name, f"{name}::numeric"]), PLACES[name], lambda row: row[name]
    a, own, first = term(dice, depth - 1)
    constant = dice.choice(["3", "100", "-7", "1.19"])
    b, other, second = dice.choice(
        [
            term(dice, 0),
            ("qty", 0, lambda row: row["qty"]),
            (constant, 2 * ("." in constant), lambda _: Decimal(constant)),
        ]
    )

    def both(operation):
        return lambda row: None if first(row) is None or second(row) is None else operation(first(row), second(row))

    match dice.choice("///+*cr"):
        case "/":
            places = max(12, own, other)
            return f"({a} / nullif({b}, 0))", places, both(lambda x, y: divided(x, y, places))
        case "*" if own + other <= 24:
            return f"({a} * {b})", own + other, both(lambda x, y: x * y)
        case "c":
            return f"coalesce({a}, {b})", max(own, other), lambda row: second(row) if first(row) is None else first(row)
        case "r":
            return f"round({a}, 2)", 2, lambda row: rounded(first(row), 2)
    return f"({a} - {b})", max(own, other), both(lambda x, y: x - y)


def generated(seed):
    """Returns rows, and for single rows and for groups the select list and the results by their id."""
    dice = random.Random(seed)
    rows, terms = rows_of(dice), [term(dice, dice.randint(1, 3)) for _ in range(8)]
    with localcontext(prec=100):
        each = {row["id"]: [compute(row) for _, _, compute in terms] for row in rows}
        groups = {shop: [] for shop in range(3)}
        for shop, results in groups.items():
            for at, (_, places, _) in enumerate(terms):
                values = [one[at] for id, one in each.items() if id % 3 == shop and one[at] is not None]
                results.append(divided(sum(values), len(values), max(12, places)))
    listed = [", ".join(f"{call}({sql}) AS v{at}" for at, (sql, _, _) in enumerate(terms)) for call in ("", "avg")]
    return rows, (f"SELECT id, {listed[0]} FROM t", each), (f"SELECT shop, {listed[1]} FROM t GROUP BY shop", groups)


def by_id(results):
    """Result messages have numbers that a float holds as floats."""
    listed = (list(one.values()) if isinstance(one, dict) else one for one in results)
    return {id: [None if one is None else Decimal(str(one)) for one in values] for id, *values in listed}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_row_by_row_windowed_and_running_queries_are_exact(seed):
    rows, (each, of_rows), (grouped, of_groups) = generated(seed)
    pipeline = Pipeline("p")
    pipeline.stream("t", time="seen", columns=TYPES)
    pipeline.table("u", key="id", columns=TYPES)
    pipeline.sql(each, to="rows")
    pipeline.sql(grouped, to="windows", every="1 hour")
    pipeline.sql(grouped, to="running")
    pipeline.sql(grouped.replace("FROM t", "FROM u"), to="table")
    found = run(pipeline, {"t": rows, "u": rows})
    assert by_id(found.pop("rows")) == of_rows
    assert {name: by_id(one) for name, one in found.items()} == dict.fromkeys(
        ["windows", "running", "table"], of_groups
    )


@pytest.fixture(scope="module")
def postgres():
    psycopg = pytest.importorskip("psycopg")
    with postgres_server() as server, psycopg.connect(server.dsn, autocommit=True) as connection:
        yield connection


@pytest.mark.parametrize("seed", SEEDS)
def test_ad_hoc_queries_are_exact_and_agree_with_postgresql(postgres, seed):
    rows, *queries = generated(seed)
    postgres.execute(f"DROP TABLE IF EXISTS t; CREATE TABLE t ({', '.join(map(' '.join, TYPES.items()))})")
    for row in rows:
        postgres.execute(f"INSERT INTO t ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))})", [*row.values()])
    cents = (
        "SELECT id, round(price * 15 / 100, 2), round(price / nullif(qty, 0), 2), round(rate * price / 1.19, 4), "
        "round(avg(price) OVER (PARTITION BY shop ORDER BY id), 2), rate::numeric FROM t"
    )
    with standalone() as address, connect(address) as client:
        write_table("t", {name: [row[name] for row in rows] for name in rows[0]}, client=client)
        assert by_id(read_sql(cents, client=client).to_pylist()) == by_id(postgres.execute(cents))
        for query, wanted in queries:
            assert by_id(read_sql(query, client=client).to_pylist()) == wanted
            for id, values in by_id(postgres.execute(query)).items():  # It keeps more places of a quotient.
                assert values == [one and pytest.approx(one, rel=ONCE * 10**5, abs=ONCE * 10**5) for one in wanted[id]]


@pytest.fixture(scope="module")
def database():
    with duckdb.connect(config={**SETTINGS, "threads": 1}) as connection:
        connection.execute(
            "CREATE TABLE t AS SELECT 10.25::DECIMAL(9,2) AS p, 1.12::DECIMAL(38,2) AS total, 1.124 AS r, "
            "3::BIGINT AS n, 1234567.1::DOUBLE AS d, '3.4' AS text, 12345678901234.56::DECIMAL(18,2) AS wide"
        )
        yield connection


@pytest.mark.parametrize(
    ("query", "wanted"),
    [
        ("SELECT p / 0 FROM t", None),
        ("SELECT round(p / (1 + 2), (4 / 2)::INT) FROM t", Decimal("3.42")),
        ("SELECT max(x) FROM (SELECT 3 AS k, p / k AS x FROM t WHERE x > 0)", Decimal("3.416666666667")),
        ("SELECT -p // 3 FROM t", Decimal("-3.416666666667")),
        ("SELECT t.p / n FROM t GROUP BY p / n", Decimal("3.416666666667")),
        (
            "SELECT x / 4 FROM (SELECT p / 2 AS x FROM t) WHERE (SELECT x / 2 FROM (SELECT d AS x FROM t)) > 0",
            Decimal("1.28125"),
        ),
        ("SELECT avg(DISTINCT p) FILTER (n > 0) FROM t", Decimal("10.25")),
        ("SELECT median(x) FROM (SELECT p AS x FROM t UNION ALL SELECT 0)", Decimal("5.125")),
        ("SELECT list_transform([p], lambda x: x / 3)[1] FROM t", Decimal("3.416666666667")),
        ("SELECT CASE WHEN n > 5 THEN total ELSE r END FROM t", Decimal("1.124")),
        ("SELECT max(total) FROM (SELECT total FROM t UNION ALL SELECT r FROM t)", Decimal("1.124")),
        ("SELECT greatest(total, r) FROM t", Decimal("1.124")),
        ("SELECT r % total FROM t", Decimal("0.004")),
        ("SELECT total IN (SELECT r FROM t) FROM t", False),
        ("SELECT (p, n) IN (SELECT p / 1, n FROM t) FROM t", True),
        ("SELECT wide * wide FROM t", Decimal("152415787532388172687092138.3936")),
        ("SELECT d::numeric FROM t", Decimal("1234567.1")),
        ("SELECT TRY_CAST(text || 'x' AS numeric) FROM t", None),
        ("SELECT text = n OR text IN (3, 4) OR n = '3.4' FROM t", False),
        ("SELECT text = 3.40 AND text <> '3.40' FROM t", True),
        ("SELECT n >= '3.4' OR p <= '10.246' OR '10.254' <= p FROM t", False),
        ("SELECT n BETWEEN '3.4' AND '4' OR n IN ('3.4', '5') FROM t", False),
        ("SELECT p BETWEEN '10.246' AND 11 AND p < '10.254' AND text > '10.5' AND d > '0.5' FROM t", True),
        ("SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY x) FROM (SELECT p AS x FROM t UNION SELECT 0)", 5.125),
        ("SELECT max(quantile_cont) FROM (SELECT quantile_cont(p, 0.5) OVER () AS quantile_cont FROM t)", 10.25),
        ("SELECT quantile_cont(x, 0.25) FROM (SELECT p AS x FROM t UNION ALL SELECT 0)", 2.5625),
        ("SELECT list_avg([p, NULL, 0, 0]) FROM t", Decimal("3.416666666667")),
        ("SELECT list_aggregate([p, 0, 0], 'MEAN') FROM t", Decimal("3.416666666667")),
        ("SELECT [p, 0].list_median() FROM t", Decimal("5.125")),
        ("SELECT list_avg([n, 0]) + weighted_avg(d - d, p) FROM t GROUP BY n", 1.5),
        (
            "SELECT wavg(x, w) FROM (SELECT p AS x, r AS w FROM t UNION VALUES (0, 1), (NULL, 5))",
            Decimal("5.424199623352"),
        ),
        ("SELECT weighted_avg(n, p) FROM t", Decimal(3)),
        ("SELECT fdiv(-p, 0.1) + fmod(-p, 0.1) FROM t", Decimal("-102.95")),
        ("SELECT mad(x) FROM (SELECT p AS x FROM t UNION ALL SELECT 0)", Decimal("5.125")),
        ('SELECT "3_sum((p / 4))" FROM t PIVOT (sum(p / 4), count(*) FOR n IN (3))', Decimal("2.5625")),
        (
            'SELECT "3" FROM (SELECT n, p FROM t UNION ALL VALUES (3, 0), (3, 0)) PIVOT (avg(p) FOR n IN (3))',
            Decimal("3.416666666667"),
        ),
        ('SELECT "3_avg(p)" + "3_r" FROM t PIVOT (avg(p), round(avg(r), 2) AS r FOR n IN (3))', Decimal("11.37")),
        ('SELECT "3" FROM (PIVOT t ON n IN (3) USING sum(p / 4) GROUP BY text)', Decimal("2.5625")),
        ("SELECT count(*) FROM t JOIN (SELECT text AS n FROM t) USING (n)", 0),
        ("WITH u AS (SELECT text AS n, 1 AS m FROM t) SELECT m FROM t NATURAL LEFT JOIN u ORDER BY 1", None),
        ("SELECT * FROM (SELECT text AS n FROM t) ANTI JOIN t USING (n) ORDER BY n", "3.4"),
        ("SELECT n FROM t JOIN (VALUES ('3.0'), ('2.6')) u(n) USING (n) JOIN t v USING (n)", 3),
        ("SELECT p FROM t JOIN (VALUES ('10.25'), ('10.254')) u(p) USING (p) ORDER BY n", Decimal("10.25")),
        ("SELECT COLUMNS('^n$') / 2 FROM t", 1.5),
        ("SELECT avg(COLUMNS('^p$')::DOUBLE) FROM t", 10.25),
        ("SELECT n / 2 + n / 1.5 + p / 1::DOUBLE FROM t", 13.75),
        ("SELECT column_type FROM (DESCRIBE SELECT p / 2 FROM t)", "DECIMAL(38,12)"),
    ],
)
def test_no_expression_rounds_a_decimal_or_a_text_to_fit(database, query, wanted):
    found = database.sql(exact_query(database, query, is_mirrored=False))
    [[value]] = found.fetchall()
    assert (value, type(value), found.columns) == (wanted, type(wanted), database.sql(query).columns)


@pytest.mark.parametrize("item", ["avg(COLUMNS('^[pn]$'))", "sum(COLUMNS('^[pd]$')) / count(*)", "COLUMNS('^n$') / p"])
def test_several_columns_at_once_are_not_divided_as_floats(database, item):
    with pytest.raises(InvalidArgument, match="name each column"):
        exact_query(database, f"SELECT {item} FROM t", is_mirrored=False)


def test_a_quoted_number_that_was_never_rounded_is_no_reason_for_a_rebuild(database):
    query = "SELECT n FROM t WHERE p > '9.99' AND n = '3.0'"
    assert exact_query(database, query, is_mirrored=False, widens=False) == query


@pytest.mark.parametrize(
    "query",
    [
        "SELECT count(*) FROM codes WHERE code = n",
        "SELECT count(*) FROM codes a JOIN codes b ON a.n = b.code",
        "SELECT count(*) FROM codes WHERE inside.n = 2",
        "SELECT count(*) FROM codes AS c(n, code) WHERE n = 2",
        "SELECT count(*) FROM (SELECT code AS n FROM codes) WHERE n = 2",
        "SELECT count(*) FROM codes WHERE trim(code) = 2",
    ],
)
def test_a_query_without_decimals_does_not_round_text_either(database, query):
    database.execute("CREATE OR REPLACE TABLE codes AS SELECT '2.4' AS code, 2 AS n, {'n': '2.4'} AS inside")
    assert database.sql(exact_query(database, query, is_mirrored=False)).fetchall() == [(0,)]


def test_a_constant_is_a_decimal_in_a_query_of_a_mirrored_table(database):
    query = exact_query(database, "SELECT round(n * 335 / 1000.0, 2) FROM t", is_mirrored=True)
    assert database.sql(query).fetchall() == [(Decimal("1.01"),)]


@pytest.mark.slow
def test_a_row_divides_by_its_own_type_and_a_join_does_not_round_text():
    pipeline = Pipeline("p")
    pipeline.stream("t", columns={"price": "DECIMAL(9,2)"})
    pipeline.table("u", key="code")
    pipeline.sql("SELECT price / qty AS each FROM t", to="each")
    pipeline.sql("SELECT a.code, count(*) AS n FROM u a JOIN u b ON a.code = b.number GROUP BY ALL", to="joined")
    pipeline.sql("SELECT id, avg(price) OVER (PARTITION BY 1 ORDER BY id) AS mean FROM t", to="means", key="id")
    pipeline.sql("SELECT id FROM t WHERE id >= '1.4'", to="later")
    using = "FROM t JOIN (SELECT code AS id, number FROM u) c USING (id)"
    pipeline.sql(f"SELECT * EXCLUDE (price, qty) {using}", to="using")
    pipeline.sql(f"SELECT id, sum(number) AS number {using} GROUP BY id", to="running")
    pipeline.sql(f"SELECT id, sum(number) AS number {using} GROUP BY id", to="windows", every="1 day")
    codes = [{"code": "2.4", "number": 2}, {"code": "2", "number": 7}]
    found = run(pipeline, {"t": [{"id": 1, "price": 1, "qty": 3}, {"id": 2, "price": 2, "qty": 0.5}], "u": codes})
    assert found["each"] == [{"each": 0.333333333333}, {"each": 4}]
    assert found["later"] == [{"id": 2}]
    assert found["using"] == found["running"] == found["windows"] == [{"id": 2, "number": 7}]
    assert found["joined"] == [{"code": "2", "n": 1}]
    assert by_id(found["means"]) == {1: [1], 2: [Decimal("1.5")]}
