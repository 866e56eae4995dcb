"""Queries see a table as it was at a time."""

import json
import random

import duckdb
import pytest

from magnetar.client import InvalidArgument
from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._runtime.removed_steps import drop_steps
from magnetar.pipelines._sql import table_versions
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.checkpoint import StateRow
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState
from magnetar.pipelines.testing import run

AS_OF = """
    SELECT t.symbol, amount * price AS total, quoted_at, traded_at
    FROM trades t ASOF JOIN prices_history p ON t.symbol = p.symbol AND traded_at >= quoted_at
    ORDER BY traded_at
    """
TOPICS = {"prices": "public/default/prices", "trades": "public/default/trades"}


def valued():
    pipeline = Pipeline("valued")
    pipeline.table("prices", key="symbol", time="quoted_at")
    pipeline.stream("trades", time="traded_at")
    pipeline.sql(AS_OF, every="1 minute", to="values")
    return pipeline


def market(seed, count=200):
    """Rows of both topics, in the order of their times."""
    chance = random.Random(seed)
    prices = [
        {"symbol": chance.choice("ABC"), "quoted_at": n * 7, "price": chance.randrange(100)} for n in range(count)
    ]
    trades = [{"symbol": chance.choice("ABC"), "traded_at": n * 7 + 3, "amount": n} for n in range(count)]
    return {"prices": prices, "trades": trades}


def expected(rows):
    """By one query over all rows."""
    with duckdb.connect() as connection:
        for name, some in {"prices_history": rows["prices"], "trades": rows["trades"]}.items():
            connection.execute(f"CREATE TABLE {name} AS SELECT unnest(?, recursive := true)", [some])
        return sorted(((symbol, total) for symbol, total, *_ in connection.execute(AS_OF).fetchall()), key=str)


def totals(results):
    return sorted(((row["symbol"], row["total"]) for row in results), key=str)


@pytest.mark.slow
def test_the_result_is_that_of_one_query_over_all_rows():
    rows = market(1)
    assert totals(run(valued(), rows)["values"]) == expected(rows)


class Start:
    """One start of the pipeline."""

    def __init__(self, state, rows):
        pipeline = valued()
        self.rows = rows
        self.queries = Queries(pipeline, state, ResultColumns(state, pipeline.sinks))
        for topic in self.queries.without_columns:
            sample = [json.dumps(row).encode() for row in rows[topic.rpartition("/")[2]]]
            assert self.queries.learn(topic, [InputRow(payload, publish_time_us=0) for payload in sample])
        [self.step] = self.queries.windows
        for shard, topic in enumerate(TOPICS.values()):
            self.step.layout(topic, {shard: ()})

    def handle(self, shard, name, numbers, first_new):
        some = [json.dumps(self.rows[name][number]).encode() for number in numbers]
        rows = [
            InputRow(payload, publish_time_us=10**16, shard=shard, offset=number, is_new=number >= first_new)
            for payload, number in zip(some, numbers, strict=True)
        ]
        assert self.queries.handle(TOPICS[name], rows).dead == []

    def close(self, now_s=0.0):
        for shard, topic in enumerate(TOPICS.values()):
            self.step.received(topic, shard, at_end=True, finished=False, now_s=0.0)
        found = []
        while closed := self.queries.close_windows(now_s):
            found += [json.loads(result.payload) for _, results in closed for result in results]
        self.step.save()
        return found


@pytest.mark.slow
def test_the_next_start_knows_the_versions_that_windows_can_ask_for(monkeypatch):
    """Their topic may have deleted them."""
    monkeypatch.setattr(table_versions, "GARBAGE_VERSIONS_MIN", 20)
    rows, state, found = market(2), PipelineState(), []
    for start in range(0, 200, 50):
        running = Start(state, rows)
        read_from = running.step.needed(TOPICS["trades"])[1].offset
        for stop in range(start + 10, start + 60, 10):
            running.handle(0, "prices", range(stop - 10, stop), start)
            running.handle(1, "trades", range(read_from, stop), start)
            read_from = stop
            found += running.close()
        assert len(state.rows(f"versions/values/{TOPICS['prices']}")) <= 60
    found += running.close(1e9)
    assert totals(found) == expected(rows)


@pytest.mark.slow
def test_after_a_reset_windows_see_what_came_after_they_had_closed():
    """Also if the topic of the table has deleted it meanwhile."""
    prices = [
        {"symbol": symbol, "quoted_at": at, "price": 7} for symbol, at in (("A", 5), ("A", 600), ("B", 5), ("B", 650))
    ]
    trades = [{"symbol": symbol, "traded_at": at, "amount": 1} for symbol, at in (("B", 10), ("A", 700))]
    rows, state = {"prices": prices, "trades": trades}, PipelineState()
    running = Start(state, rows)
    running.handle(0, "prices", range(2), 0)
    running.handle(1, "trades", range(2), 0)
    assert running.close() == []
    running.handle(0, "prices", range(2, 4), 0)
    state.replay([], 0, 0, is_reset=True)
    again = Start(state, rows)
    again.handle(1, "trades", range(2), 0)
    assert totals(again.close(1e9)) == [("A", 7), ("B", 7)]


@pytest.mark.slow
def test_rows_of_a_table_that_come_again_change_nothing():
    """After a restart, until they are acknowledged."""
    rows, state = market(3), PipelineState()
    running = Start(state, rows)
    running.handle(0, "prices", range(50), 0)
    stored = {space: dict(state.rows(space)) for space in state.spaces}
    Start(state, rows).handle(0, "prices", range(30), 50)
    assert {space: dict(state.rows(space)) for space in state.spaces} == stored


@pytest.mark.slow
def test_a_row_of_a_table_that_is_published_again_is_still_there_for_earlier_windows():
    """Connectors repeat rows after a crash, and the table is read to its end before the first trade."""
    price, newer = {"symbol": "A", "quoted_at": 5, "price": 7}, {"symbol": "B", "quoted_at": 600, "price": 1}
    trades = [{"symbol": "A", "traded_at": 10, "amount": 1}]
    for prices in ([price, newer, price], [price, newer, price, price], [price, price, newer]):
        assert totals(run(valued(), {"prices": prices, "trades": trades})["values"]) == [("A", 7)]


@pytest.mark.slow
def test_a_table_may_be_published_in_any_order():
    """Such as that of its keys, and a query finds the price that each trade had."""
    rows = market(5)
    prices = sorted(rows["prices"], key=lambda row: (row["symbol"], -row["quoted_at"]))
    assert totals(run(valued(), {**rows, "prices": prices})["values"]) == expected(rows)


@pytest.mark.slow
def test_a_step_that_is_added_later_knows_the_newest_row_of_each_key():
    """The table was read before, and its topic does not send these rows again."""
    rows, state = market(4), PipelineState()
    former = Pipeline("valued")
    former.table("prices", key="symbol", time="quoted_at")
    former.sql("SELECT price FROM trades JOIN prices USING (symbol)", to="others")
    queries = Queries(former, state, ResultColumns(state, {}))
    prices = [InputRow(json.dumps(row).encode(), publish_time_us=10**16) for row in rows["prices"][:100]]
    queries.learn(TOPICS["prices"], prices)
    queries.handle(TOPICS["prices"], prices)
    for number, topic in enumerate(TOPICS.values()):
        state.put(f"position/{topic}", str(number), StateRow(b'{"next": 100}'))

    for first in (100, 150):  # The next start finds them in the state.
        running = Start(state, rows)
        running.handle(1, "trades", range(100, first + 50), first)
        found = running.close(0.0)
    found += running.close(1e9)
    newest = {row["symbol"]: row["price"] for row in rows["prices"][:100]}
    trades = [row for row in rows["trades"][100:] if row["traded_at"] >= 720]
    assert totals(found) == sorted(((row["symbol"], newest[row["symbol"]] * row["amount"]) for row in trades), key=str)


def test_a_query_that_uses_a_history_later_knows_the_newest_row_of_each_key():
    """Its windows go on, and the pipeline has read the table before."""
    rows, state = market(4), PipelineState()
    row = StateRow(json.dumps(rows["prices"][0]).encode())
    state.put(f"table/{TOPICS['prices']}", rows["prices"][0]["symbol"], row)
    state.put("windows/values", "closed", StateRow(b"60000000"))
    Start(state, rows)
    assert [row.value for row in state.rows(f"versions/values/{TOPICS['prices']}").values()] == [row.value]


def test_the_state_forgets_a_history_when_its_query_does_without():
    """Else the query would miss what came in between, if it asks for it again."""
    state = PipelineState()
    state.put(f"versions/values/{TOPICS['prices']}", "5 A", StateRow(b"{}"))
    drop_steps(valued(), state, ())
    assert len(state.rows(f"versions/values/{TOPICS['prices']}")) == 1
    pipeline = Pipeline("valued")
    pipeline.sql("SELECT count(*) AS n FROM trades", every="1 minute", to="values")
    drop_steps(pipeline, state, ())
    assert not state.rows(f"versions/values/{TOPICS['prices']}")


def test_a_history_needs_windows_and_times():
    pipeline = Pipeline("without")
    pipeline.table("prices")
    pipeline.table("rates", time="quoted_at")
    with pytest.raises(InvalidArgument, match="prices_history needs the time of its rows"):
        pipeline.sql("SELECT * FROM trades, prices_history", every="1 minute", to="values")
    with pytest.raises(InvalidArgument, match="rates_history needs windows"):
        pipeline.sql("SELECT * FROM trades, rates_history", to="values")
