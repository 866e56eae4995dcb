"""A pipeline with every kind of window, views, a function in SQL and steps that read steps, and its batch queries."""

import json
import random
from collections import Counter
from datetime import UTC, datetime, timedelta

import duckdb

from magnetar.pipelines import Pipeline
from testing.running_queries import comparable

CLEAN = "SELECT lower(who) AS who, price, t FROM visits WHERE n % 5 > 0"
SESSIONS = """
    SELECT who, min(t) AS began, max(t) + INTERVAL 2 DAY, count(*) AS rows, {} FROM (
        SELECT *, sum(is_first) OVER (PARTITION BY who ORDER BY t) AS session FROM (
            SELECT *, coalesce(t - lag(t) OVER (PARTITION BY who ORDER BY t) > INTERVAL 2 DAY, true)::INT AS is_first
            FROM visits))
    GROUP BY who, session
""".format


def local(unit: str, zone: str, source: str = "visits") -> str:
    start = f"date_trunc('{unit}', t::TIMESTAMPTZ AT TIME ZONE '{zone}')"
    return (
        f"SELECT ({start})::DATE AS day, (({start}) AT TIME ZONE '{zone}')::TIMESTAMP, "
        f"(({start} + INTERVAL 1 {unit}) AT TIME ZONE '{zone}')::TIMESTAMP, sum(price) "
        f"FROM {source} GROUP BY ALL"
    )


BATCH = {
    "days": local("day", "Europe/Berlin"),
    "weeks": local("week", "America/Sao_Paulo"),
    "months": local("month", "Australia/Lord_Howe", f"({CLEAN})"),
    "quarters": "SELECT (date_trunc('month', t) - i * INTERVAL 1 MONTH)::DATE, count(*) FROM visits, range(3) r(i) "
    "GROUP BY ALL",
    "sessions": SESSIONS("sum(price)"),
    "paths": SESSIONS("list(n ORDER BY t)"),
    "lengths": f"SELECT rows, count(*) FROM ({SESSIONS('1')}) GROUP BY ALL",
    "years": f"SELECT year(day), max(total) FROM ({local('day', 'Europe/Berlin')}) d(day, a, b, total) GROUP BY ALL",
    "spent": f"SELECT who, sum(price * 2) FROM ({CLEAN}) GROUP BY who",
    "ranges": f"SELECT max(s), count(*) FROM (SELECT sum(price * 2) AS s FROM ({CLEAN}) GROUP BY who)",
    "parities": "SELECT n % 2, count(*) FROM visits GROUP BY ALL",
}
CHANGING = ("lengths", "spent", "ranges", "parities")


def composed() -> Pipeline:
    pipeline = Pipeline("composed")
    pipeline.stream("visits", time="t", late="1 day", columns={"price": "DECIMAL(18,2)"})
    pipeline.view("clean", CLEAN)
    pipeline.function(lambda price: price * 2, name="doubled", returns="DECIMAL(18,2)")
    totals = "SELECT window_date, window_start, window_end, sum(price) AS total FROM {} GROUP BY ALL".format
    pipeline.sql(totals("visits"), every="1 day", timezone="Europe/Berlin", to="days")
    pipeline.sql(totals("visits"), every="1 week", timezone="America/Sao_Paulo", to="weeks")
    pipeline.sql(totals("clean"), every="1 month", timezone="Australia/Lord_Howe", to="months")
    pipeline.sql("SELECT window_date, count(*) FROM visits GROUP BY 1", every="1 month", over="3 months", to="quarters")
    sessions = "SELECT who, window_start, window_end, count(*) AS rows, {} FROM visits GROUP BY ALL".format
    pipeline.sql(sessions("sum(price)"), session="2 days", per="who", to="sessions")
    pipeline.sql(sessions("list(n)"), session="2 days", per=["who"], to="paths")
    pipeline.sql("SELECT rows, count(*) FROM sessions GROUP BY ALL", to="lengths")
    yearly = "SELECT year(window_date), max(total) FROM days GROUP BY ALL"
    pipeline.sql(yearly, every="1 year", timezone="Europe/Berlin", to="years")
    pipeline.sql("SELECT who, sum(doubled(price)) AS total FROM clean GROUP BY who", to="spent")
    pipeline.sql("SELECT max(total), count(*) FROM spent", to="ranges")
    pipeline.each("visits", to="odd", name="odd")(lambda row: {"odd": row["n"] % 2})
    pipeline.sql("SELECT odd, count(*) FROM odd GROUP BY odd", to="parities")
    return pipeline


def visits(dice: random.Random, count: int) -> list[dict]:
    """Returns rows from October 2017 to April 2018, when clocks changed in all the zones, slightly out of order."""
    first, step = datetime(2017, 9, 28, tzinfo=UTC), 190 * 48 // count
    halves = [at * step + dice.randrange(min(step, 40)) for at in range(count)]
    halves[::2], halves[1::2] = (halves[1::2], halves[::2]) if step <= 24 else (halves[::2], halves[1::2])
    times = [first + timedelta(minutes=30 * half) for half in halves]
    who, prices = ["Ann", "ann", "bob", None], ["0.10", "19.99", "5.00"]
    return [
        {"n": n, "t": t.isoformat(), "who": dice.choice(who), "price": dice.choice(prices)} for n, t in enumerate(times)
    ]


def in_batch(rows: list[dict]) -> dict[str, Counter]:
    structure = json.dumps([{"n": "BIGINT", "t": "TIMESTAMP", "who": "VARCHAR", "price": "DECIMAL(18,2)"}])
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute("SET TimeZone = 'UTC'")
        database.execute(
            f"CREATE TABLE visits AS SELECT r.* FROM (SELECT unnest(from_json(?, '{structure}')) r)", [json.dumps(rows)]
        )
        return {name: Counter(map(comparable, database.sql(query).fetchall())) for name, query in BATCH.items()}
