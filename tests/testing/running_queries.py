"""Every form of running query, generated rows for them, and DuckDB over all rows at once as their reference."""

import json
import random
from collections import Counter
from datetime import date, datetime
from decimal import Decimal
from itertools import count as counter

import duckdb

from magnetar.pipelines import Pipeline
from magnetar.pipelines._model.functions import InputRow
from magnetar.pipelines._sql.queries import Queries
from magnetar.pipelines._state.result_columns import ResultColumns
from magnetar.pipelines._state.store import PipelineState

COLUMNS = {
    "lots": {"id": "BIGINT", "n": "BIGINT", "kind": "VARCHAR", "low": "BIGINT"},
    "bids": {
        "n": "BIGINT", "lot": "BIGINT", "who": "VARCHAR", "price": "DECIMAL(18,2)", "weight": "DOUBLE",
        "seen": "TIMESTAMP", "tags": "VARCHAR[]", "via": "STRUCT(app VARCHAR, build BIGINT)",
    },
    "users": {"name": "VARCHAR", "land": "VARCHAR", "age": "BIGINT", "score": "DOUBLE"},
    "lands": {"code": "VARCHAR", "tax": "BIGINT"},
}  # fmt: skip
TABLES = {"users": "name", "lands": "code"}

WON = (
    "SELECT l.n AS id, kind, who, price FROM lots l JOIN bids b ON lot = l.id AND price >= low "
    "QUALIFY row_number() OVER (PARTITION BY l.n ORDER BY price DESC, b.n) = 1"
)
TOTALS = "(SELECT who, count(*) AS bids, sum(price) AS total FROM bids GROUP BY who)"

QUERIES = {
    "counts": ("SELECT who, count(*) AS bids FROM bids GROUP BY who", None),
    "aggregates": (
        "SELECT lot, who, count(price), sum(price) AS total, avg(price), min(seen), max(via.app), sum(weight), "
        "count_if(price > 5), bool_and(weight > 0), bool_or(weight > 1), arg_max(tags[1] || '', n) AS tag, "
        "arg_min(via, n) AS via, sum(n) FILTER (price > 5) - count(*) AS mixed FROM bids WHERE n % 7 > 0 GROUP BY ALL",
        None,
    ),
    "distinct-aggregates": (
        "SELECT lot % 2 AS odd, count(DISTINCT who), count(DISTINCT (who, lot)), sum(DISTINCT price), "
        "count(DISTINCT weight) FILTER (price > 5), avg(DISTINCT weight) FROM bids GROUP BY 1",
        None,
    ),
    "whole": ("SELECT count(*) AS n, max(price) AS most FROM bids WHERE price > 10", None),
    "having": ("SELECT who.upper() AS w, count(*) AS n FROM bids GROUP BY w HAVING n % 2 = 1 AND max(lot) > 0", None),
    "distinct": ("SELECT DISTINCT lot, tags FROM bids", None),
    "unnested": ("SELECT tag, count(*) FROM bids, unnest(tags) t(tag) GROUP BY tag", None),
    "fields": ("SELECT app, max(build) FROM (SELECT unnest(via) FROM bids) GROUP BY app", None),
    "groups-of-groups": (f"SELECT bids % 3 AS k, count(*), min(total), max(who) FROM {TOTALS} GROUP BY ALL", None),
    "union": (
        "WITH a(k) AS (SELECT who FROM bids UNION ALL SELECT land FROM users UNION ALL SELECT kind FROM lots) "
        "SELECT k, count(*) FROM a GROUP BY k",
        None,
    ),
    "table": ("SELECT * EXCLUDE (score) REPLACE (age + 1 AS age) FROM users WHERE age > 1", None),
    "table-aggregates": (
        "SELECT land, count(*), sum(age), sum(age) FILTER (age > 3), avg(score), min(age), max(score), arg_max(age, "
        "name), count(DISTINCT age), sum(DISTINCT score), bool_or(age > 2) FROM users GROUP BY land",
        None,
    ),
    "whole-table": ("SELECT count(*), min(name), sum(age) FROM users WHERE land = 'DE'", None),
    "newest": ("FROM bids QUALIFY row_number() OVER (PARTITION BY who, lot ORDER BY seen DESC, n) = 1", None),
    "top": (
        "SELECT lot, row_number() OVER (PARTITION BY lot ORDER BY price DESC, n) AS place, price, n FROM bids "
        "QUALIFY place <= 2",
        None,
    ),
    "top-in-subquery": (
        "SELECT who, place, n FROM (SELECT *, row_number() OVER (PARTITION BY who ORDER BY n DESC) place FROM bids) "
        "WHERE place < 3",
        None,
    ),
    "top-of-all": ("SELECT n, price FROM bids QUALIFY rank() OVER (ORDER BY price DESC) <= 3", "n"),
    "top-of-table": (
        "SELECT land, name, row_number() OVER (PARTITION BY land ORDER BY age DESC, name) r FROM users QUALIFY r <= 2",
        None,
    ),
    "top-of-groups": (
        "SELECT lot, who, sum(price) AS total FROM bids GROUP BY lot, who "
        "QUALIFY dense_rank() OVER (PARTITION BY lot ORDER BY total DESC) <= 2",
        None,
    ),
    "leaders": ("SELECT who, sum(n) AS n FROM bids GROUP BY who ORDER BY count(*) DESC, n, 1 LIMIT 2", None),
    "oldest": ("FROM users ORDER BY age DESC, name LIMIT 1", None),
    "ties": ("SELECT name, age FROM users QUALIFY rank() OVER (ORDER BY age DESC) <= 2", None),
    "moving": (
        f"SELECT id, avg(price) OVER (PARTITION BY kind ORDER BY id ROWS 2 PRECEDING) AS mean, "
        f"lag(who) OVER (PARTITION BY kind ORDER BY id) AS before FROM ({WON})",
        "id",
    ),
    "join": ("SELECT l.n, b.n AS bid, via, kind FROM lots l JOIN bids b ON l.id = lot WHERE price > low", None),
    "self-join": ("SELECT a.n, b.n AS m, lot FROM bids a JOIN bids b USING (lot, who) WHERE a.n <= b.n", None),
    "left-join": (
        "SELECT l.n, b.n AS bid, coalesce(who, '-') FROM lots l LEFT JOIN bids b ON l.id = lot AND price > low",
        ["n", "bid"],
    ),
    "unmatched": ("SELECT l.* FROM bids b RIGHT JOIN lots l ON lot = id AND who = kind WHERE b.n IS NULL", "n"),
    "full-join": (f"FROM {TOTALS} FULL JOIN (SELECT name AS who, age FROM users) USING (who)", "who"),
    "join-of-tables": ("FROM users LEFT JOIN lands ON code = land AND tax < age", "name"),
    "three-sides": (
        f"SELECT code, sum(total * tax), count(name) FROM {TOTALS} JOIN users ON who = name "
        "RIGHT JOIN lands ON land = code GROUP BY code",
        None,
    ),
    "winners": (WON, None),
    "mean-of-winners": (f"SELECT kind, avg(price) FROM ({WON}) GROUP BY kind", None),
}
"""Each query with its `key=`."""

APPENDED = ("join", "self-join")
"""The queries whose results never change."""

Message = tuple[str | None, dict | None]
"""A key and a row, which is None for a deletion."""


def generated_messages(dice: random.Random, count: int) -> list[tuple[str, list[Message]]]:
    """Returns groups of messages. Few different values make ties and matches likely, and all sums of floats exact."""
    numbers, pick = counter(), dice.choice
    names, lands = ["a", "b", "c", 'd"\n', "é", ""], ["DE", "FR", "a", None]

    def message(topic: str) -> Message:
        n = next(numbers)
        row = {
            "lots": {"id": pick([0, 1, 2, 3, None]), "n": n, "kind": pick(names[:2]), "low": pick([0, 5, None])},
            "bids": {
                "n": n, "lot": pick([0, 1, 2, 4, None]), "who": pick([*names, None]),
                "price": pick(["0.10", "5.00", "9.50", "100.40", None]), "weight": pick([-0.0, 0.0, 1.5, 2, None]),
                "seen": f"2025-05-01T12:00:0{dice.randrange(4)}.000001Z", "tags": dice.sample(names, pick([0, 1, 2])),
                "via": pick([None, {"app": pick(["x", "NULL", None]), "build": 2**62 + n}]),
            },
            "users": {
                "name": pick(names[:5]), "land": pick(lands), "age": pick([1, 2, 3, 4, None]),
                "score": pick([0.25, -3.0, 8.5, None]),
            },
            "lands": {"code": pick(lands[:3]), "tax": dice.randrange(4)},
        }[topic]  # fmt: skip
        return (row[TABLES[topic]], None if dice.random() < 0.25 else row) if topic in TABLES else (None, row)

    topics = ["bids", "users", "lots", "lands", "bids", "users"]
    groups = [topics[at % 6] if at < 6 else pick(topics) for at in range(count)]
    return [(topic, [message(topic) for _ in range(pick([1, 2, 5, 12]))]) for topic in groups]


def pipeline_of(queries, prefix: str = "", **options) -> Pipeline:
    pipeline = Pipeline(f"{prefix}p")
    for name, columns in COLUMNS.items():
        if name in TABLES:
            pipeline.table(prefix + name, name=name, key=TABLES[name], columns=columns)
        else:
            pipeline.stream(prefix + name, name=name, columns=columns)
    for name, (query, key) in queries.items():
        pipeline.sql(query, to=f"{prefix}{name}-out", key=key, **options)
    return pipeline


def payload_of(row) -> bytes:
    return b"" if row is None else json.dumps(row).encode()


def comparable(value):
    """Converts a value of DuckDB or of a result. Only averages have so many digits that they are rounded."""
    if isinstance(value, dict | list | tuple):
        return tuple(map(comparable, value.values() if isinstance(value, dict) else value))
    if isinstance(value, float | Decimal):
        return round(float(value), 9)
    if isinstance(value, date):
        return value.isoformat() + ("Z" if isinstance(value, datetime) else "")
    return value


def final_rows(results, *, appended: bool = False) -> Counter:
    """Returns the rows that remain after these pairs of a key and a payload."""
    payloads = [payload for _, payload in results] if appended else dict(results).values()
    return Counter(comparable(json.loads(payload)) for payload in payloads if payload)


class Reference:
    """Runs queries in DuckDB over all rows."""

    def __init__(self) -> None:
        self._database = duckdb.connect(config={"threads": 1})
        self._rows = {topic: {} for topic in COLUMNS}
        for topic in COLUMNS:
            self.add(topic, [])

    def add(self, topic: str, messages: list[Message]) -> None:
        rows = self._rows[topic]
        for key, row in messages:
            rows[len(rows) if key is None else key] = row
        structure = json.dumps([COLUMNS[topic]])
        self._database.execute(
            f"CREATE OR REPLACE TABLE {topic} AS SELECT r.* FROM (SELECT unnest(from_json(?, '{structure}')) r)",
            [json.dumps([row for row in rows.values() if row])],
        )

    def rows(self, query: str) -> Counter:
        return Counter(map(comparable, self._database.sql(query).fetchall()))


class Run:
    """Starts of one pipeline that share their state, without a server. `first` has the sample of each topic."""

    def __init__(self, pipeline: Pipeline, **first) -> None:
        self._first = first
        self.pipeline, self.state, self.results, self.reports = pipeline, PipelineState(), {}, []
        self.topics = [topic.rpartition("/")[2] for topic in pipeline.topics]
        self.start()

    def start(self, pipeline: Pipeline | None = None) -> None:
        self.pipeline = pipeline or self.pipeline
        columns = ResultColumns(self.state, self.pipeline.sinks, self.reports.append)
        self.queries = Queries(self.pipeline, self.state, columns)
        for topic in self.queries.without_columns:
            first = [one if isinstance(one, tuple) else (None, one) for one in self._first.get(topic.split("/")[2], ())]
            self.queries.learn(topic, [InputRow(payload_of(row), key) for key, row in first])
        self.advance(None)

    def advance(self, now_us: int | None) -> None:
        self._keep(self.queries.advance(now_us))

    def handle(self, topic: str, messages: list[Message], published_us: int = 0) -> list[tuple[int, str]]:
        """Returns the dead letters."""
        topic = f"public/default/{topic}"
        rows = [
            InputRow(payload_of(row), key, publish_time_us=published_us, offset=at)
            for at, (key, row) in enumerate(messages)
        ]
        outcome = self.queries.handle(topic, rows)
        self._keep(outcome.results)
        return outcome.dead

    def _keep(self, results) -> None:
        for target, some in results:
            name = target.rpartition("/")[2].removesuffix("-out")
            self.results.setdefault(name, []).extend((one.key, one.payload) for one in some)

    def take(self, name: str = "out") -> list[Message]:
        return [(key, json.loads(payload or "null")) for key, payload in self.results.pop(name, [])]

    def rows(self, name: str, *, appended: bool = False) -> Counter:
        return final_rows(self.results.get(name, []), appended=appended)
