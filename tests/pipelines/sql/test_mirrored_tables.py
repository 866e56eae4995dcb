"""A name with dots means a table with its primary key, and results follow its updates and deletions."""

import json
import random
from collections import Counter

import duckdb
import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import DuckDB, Pipeline
from testing.running_queries import Run, comparable

COLUMNS = {
    "orders": {"id": "BIGINT", "shop": "BIGINT", "total": "BIGINT", "placed": "TIMESTAMPTZ"},
    "shops": {"id": "BIGINT", "land": "VARCHAR"},
}
TIMES = ["2025-03-29T22:30:00Z", "2025-03-29T23:30:00Z", "2025-03-30T22:00:00Z", "2025-03-31T22:30:00Z", None]
REVENUE = "SELECT window_start, window_end, sum(total) FROM db.public.orders GROUP BY ALL"


def in_windows(start, length, shifts="0"):
    """Returns the reference for REVENUE. The time zone of its connection is Berlin's."""
    return (
        f"SELECT timezone('UTC', s), timezone('UTC', s + INTERVAL {length}), sum(total) "
        f"FROM (SELECT {start} - to_hours(unnest([{shifts}])) AS s, total FROM orders WHERE placed NOT NULL) GROUP BY s"
    )


FORMS = {
    "renamed": ("SELECT id AS order_id, total FROM db.public.orders WHERE total > 1", {}, "order_id", None),
    "stamped": ("SELECT *, now() AS loaded_at FROM db.public.shops", {}, "id", "FROM shops"),
    "joined": ("SELECT o.id, land FROM db.public.orders o LEFT JOIN db.public.shops s ON s.id = shop", {}, "id", None),
    "grouped": ("SELECT shop, sum(orders.total) FROM db.public.orders GROUP BY shop", {}, "shop", None),
    "sliding": (
        REVENUE,
        {"every": "1 hour", "over": "2 hours"},
        ("window_start", "window_end"),
        in_windows("date_trunc('hour', placed)", "2 HOUR", "0, 1"),
    ),
    **{
        unit: (
            REVENUE,
            {"every": every, "timezone": "Europe/Berlin"},
            ("window_start", "window_end"),
            in_windows(f"date_trunc('{unit}', placed)", f"1 {unit}"),
        )
        for unit, every in (("day", "1 day"), ("week", "7 days"), ("month", "1 month"))
    },
}


def run_of(query, to="out", **options):
    pipeline = Pipeline("p")
    pipeline.table("db.public.orders", time="placed", columns=COLUMNS["orders"])
    pipeline.sql(query, to=to, **options)
    return pipeline


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMS)
def test_results_follow_a_table_and_inherit_its_key(name, tmp_path):
    query, options, key, expected = FORMS[name]
    pipeline = run_of(query, **options)
    pipeline.sql(query, to=(sink := DuckDB(tmp_path / "db", "t")), **options)
    first = {"db.public.orders": [('{"id":0}', {"id": 0})], "db.public.shops": [('{"id":0}', {"id": 0, "land": "DE"})]}
    run, dice, reference = Run(pipeline, **first), random.Random(name), duckdb.connect(config={"threads": 1})
    assert (pipeline.sinks[sink.name].key, sink.key) == (key, None)
    reference.execute("SET TimeZone = 'Europe/Berlin'")
    for table, columns in COLUMNS.items():
        reference.execute(f"CREATE TABLE {table} ({', '.join(map(' '.join, columns.items()))}, PRIMARY KEY (id))")
    for _ in range(6):
        for table in (one for one in COLUMNS if f"db.public.{one}" in run.topics):
            messages = []
            for id in dice.choices(range(6), k=4):
                values = (
                    [dice.randrange(4), dice.randrange(5), dice.choice(TIMES)]
                    if table == "orders"
                    else [str(dice.random())]
                )
                row = dict(zip(COLUMNS[table], [id, *values], strict=True)) if dice.random() < 0.8 else None
                messages.append((json.dumps({"id": id}), row))
                reference.execute(f"DELETE FROM {table} WHERE id = {id}")
                if row:
                    reference.execute(f"INSERT INTO {table} VALUES ({', '.join('?' * len(row))})", [*row.values()])
            assert run.handle(f"db.public.{table}", messages) == []
        rows = reference.sql(expected or query.replace("db.public.", "")).fetchall()
        found = Counter(row[:-1] if name == "stamped" else row for row in run.rows("out").elements())
        assert found == Counter(map(comparable, rows)) != {}


@pytest.mark.parametrize(
    ("query", "options", "reason"),
    [
        ("SELECT sum(total) FROM db.public.orders", {"every": "1 day"}, "select window_start, and group by it"),
        ("FROM db.public.orders ORDER BY total LIMIT 3", {"every": "1 day"}, "PARTITION BY window_start"),
        ("SELECT window_start, count(*) FROM db.public.shops GROUP BY 1", {"every": "1 day"}, r'shops", time='),
        ("FROM db.public.orders a, db.public.orders b", {"every": "1 day"}, "only once"),
        ("SELECT id, now() - placed AS age FROM db.public.orders", {}, "cannot use now"),
        ("SELECT id, now() AS t FROM db.public.orders WHERE placed < t", {}, "cannot use now"),
        ('FROM "db.public.shops" JOIN db.public.shops USING (id)', {}, "only once"),
    ],
)
def test_a_form_that_cannot_follow_a_table_is_refused_with_one_that_can(query, options, reason):
    with pytest.raises(InvalidArgument, match=reason):
        run_of(query, **options)


def test_a_quoted_name_and_a_declared_stream_stay_the_history_of_a_table():
    assert run_of('FROM "db.public.shops"').tables == []
    pipeline = Pipeline("p")
    pipeline.stream("db.public.shops", name="changes")
    with pytest.raises(InvalidArgument, match="write the name of the stream"):
        pipeline.sql("FROM db.public.shops", to="out")


def test_a_later_step_inherits_the_key_of_an_earlier_step():
    pipeline = Pipeline("p")
    pipeline.sql("SELECT k, count(*) AS n FROM s GROUP BY k", to="counts")
    pipeline.sql("SELECT k AS word FROM counts WHERE n > 1", to="out")
    run = Run(pipeline, s=[{"k": "a"}])
    run.handle("counts", [("a", {"k": "a", "n": 2}), ("b", {"k": "b", "n": 1})])
    assert run.take() == [("a", {"word": "a"})]


def test_a_copy_of_a_stream_passes_deletions_on_under_a_renamed_key():
    pipeline = Pipeline("p")
    pipeline.sql("SELECT id AS order_id FROM s", to="out", key="order_id")
    run = Run(pipeline, s=[{"id": 1}])
    run.handle("s", [('{"id":1}', {"id": 1}), ('{"id":1}', None)])
    assert run.take() == [("1", {"order_id": 1}), ("1", None)]
