"""Queries give DuckDB's results for all rows at once, whatever the batches, shards and restarts are."""

import json
from collections import Counter
from decimal import Decimal

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from testing.schema_values import examples
from testing.typed_rows import TIMEOUT_S

TOPIC = "public/default/orders"
COLUMNS = {
    "id": "BIGINT",
    "t": "BIGINT",
    "price": "VARCHAR",
    "tags": ["VARCHAR"],
    "buyer": {"country": "VARCHAR", "age": "DOUBLE"},
    "items": [{"weight": "DOUBLE"}],
}
SELECTED = (
    "SELECT id, price * 3 AS total, buyer.age, items[1].weight AS weight FROM orders "
    "WHERE list_contains(tags, 'gift') OR buyer.country = 'DE' OR buyer.age > 1.2"
)
GROUPED = (
    "SELECT epoch(window_start) AS start, buyer.country, count(*) AS n, max(price) AS most, sum(buyer.age) AS ages, "
    "max(items[1].weight) AS weight, count(*) FILTER (list_contains(tags, 'gift')) AS gifts FROM orders GROUP BY ALL"
)
FIRST = {"tags": [], "buyer": {"country": None, "age": None}, "items": [{"weight": None}]}
"""The first row decides no type."""

NUMBERS = st.sampled_from([None, 1, 2, 1.5, 2.25])
ROWS = st.fixed_dictionaries(
    {"price": st.sampled_from(["9.50", "100.40", "25.00", "90071992547409.93"])},
    optional={
        "tags": st.lists(st.sampled_from(["gift", "sale"]), max_size=2),
        "buyer": st.fixed_dictionaries(
            {}, optional={"country": st.sampled_from([None, "DE", "FR"]), "age": NUMBERS, "new": st.booleans()}
        ),
        "items": st.lists(st.fixed_dictionaries({}, optional={"weight": NUMBERS, "more": st.just({})}), max_size=2),
        "unread": st.sampled_from([1, "text", {}, {"a": [1]}, 2**64, 0.5]),
    },
)


class Run:
    """Starts of one pipeline. After a restart, the shards deliver all their rows again."""

    def __init__(self, first, shards):
        self.pipeline, self.state, self.shards = Pipeline("p"), PipelineState(), shards
        self.pipeline.stream("orders", time="t", late="1 day", columns={"price": "DECIMAL(18,2)"})
        self.pipeline.sql(SELECTED, to="selected")
        self.pipeline.sql(GROUPED, every="1 minute", to="grouped")
        self.handled, self.results = [], {"selected": [], "grouped": []}
        self.start()
        self.queries.learn(TOPIC, [first])

    def start(self):
        self.queries = Queries(self.pipeline, self.state, ResultColumns(self.state, {}))
        self.queries.windows[0].layout(TOPIC, dict.fromkeys(range(self.shards), ()))
        if self.handled:
            self.keep(self.queries.handle(TOPIC, [row._replace(is_new=False) for row in self.handled]).results)

    def handle(self, rows):
        outcome = self.queries.handle(TOPIC, rows)
        assert outcome.dead == []
        self.handled += rows
        self.keep(outcome.results)
        self.queries.windows[0].save()

    def finish(self):
        for shard in range(self.shards):
            self.queries.windows[0].received(TOPIC, shard, at_end=True, finished=False, now_s=0.0)
        while closed := self.queries.close_windows(1e9):
            self.keep(closed)

    def keep(self, results):
        for target, some in results:
            rows = [json.loads(result.payload, parse_float=Decimal) for result in some]
            self.results[target.rpartition("/")[2]] += [tuple(row.values()) for row in rows]


def in_batch(objects, query):
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute(
            "CREATE TABLE orders AS SELECT * REPLACE (price::DECIMAL(18,2) AS price), "
            "make_timestamp(t // 60 * 60000000) AS window_start FROM (SELECT unnest(from_json(?, ?), max_depth := 2))",
            [json.dumps(objects), json.dumps([COLUMNS])],
        )
        return database.sql(query).fetchall()


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S)
@examples(2)
@given(st.lists(st.tuples(ROWS, st.integers(0, 2), st.integers(0, 5)), min_size=6, max_size=10), st.integers(1, 3))
def test_results_equal_those_of_one_query_over_all_rows(steps, shards):
    steps = [({**FIRST, "price": "1.00"}, 0, 1), *steps]
    objects = [{"id": id, "t": 1_700_000_000 + 25 * id, **row} for id, (row, _, _) in enumerate(steps)]
    rows = [
        InputRow(json.dumps(row).encode(), publish_time_us=1 << 51, shard=shard % shards, offset=row["id"])
        for row, (_, shard, _) in zip(objects, steps, strict=True)
    ]
    run, batch = Run(rows[0], shards), []
    for row, (_, _, then) in zip(rows, steps, strict=True):
        batch.append(row)
        if then in (1, 2, 5) or row is rows[-1]:
            run.handle(batch)
            batch = []
        if then == 5:
            run.start()
    run.finish()
    assert run.results["selected"] == in_batch(objects, f"{SELECTED} ORDER BY id")
    assert Counter(run.results["grouped"]) == Counter(in_batch(objects, GROUPED))
