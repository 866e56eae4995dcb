"""The fractions of CSV files are decimals for every reader, and later files are never rounded to fit."""

import csv
import json
import pickle
import random
from decimal import Decimal

import pyarrow as pa
import pytest

from magnetar.client import connect as connect_async
from magnetar.client.sync import LATEST, connect
from magnetar.pipelines import read_sql
from magnetar.pipelines._tools.engine_topic import describe_topic
from magnetar.pipelines._tools.flink_table import flink_table
from magnetar.pipelines._tools.spark_rows import SparkRows
from testing.forked_standalone import standalone
from testing.postgres_server import postgres_server

STEPS = """
from magnetar.pipelines import Pipeline

pipeline = Pipeline("books")
pipeline.sql("SELECT shop, sum(price) AS total, avg(price) AS mean FROM sales GROUP BY shop", to="totals")
pipeline.sql("SELECT shop, price + 0.2 AS price FROM sales", to="raised")
pipeline.sql("SELECT shop, sum(price) AS total FROM raised GROUP BY shop", to="raised-totals")
"""


@pytest.fixture(scope="module")
def address():
    with standalone() as found:
        yield found


@pytest.fixture
def produce(magnetar, address, tmp_path):
    def send(topic, text):
        (tmp_path / "rows.csv").write_text(text)
        return magnetar.call("produce", topic, tmp_path / "rows.csv", "-s", address)

    return send


def test_each_file_widens_the_columns_of_a_pipeline_that_has_started(magnetar, address, produce, tmp_path):
    def last(topic):
        with client.reader(topic, stop=LATEST) as reader:
            return [json.loads(one.payload, parse_float=Decimal) for one in reader][-1]

    (tmp_path / "books.py").write_text(STEPS)
    prices = []
    with connect(address) as client:
        for some in (["1", "2"], ["0.10", "0.20"], ["0.125", "0.100000000000000001"]):
            prices += map(Decimal, some)
            assert produce("sales", "shop,price\n" + "".join(f"Rome,{one}\n" for one in some)).code == 0
            assert magnetar.run("run", tmp_path / "books.py", "--no-wait", "-s", address).code == 0
            assert last("totals")["total"] == sum(prices)
            assert abs(last("totals")["mean"] - sum(prices) / len(prices)) < Decimal("1e-12")
            assert last("raised-totals")["total"] == sum(prices) + len(prices) * Decimal("0.2")
            assert read_sql("SELECT sum(price) FROM sales", client=client)[0][0].as_py() == sum(prices)


def test_a_message_with_more_places_than_the_file_is_not_rounded(address, produce):
    assert produce("fees", "fee\n" + "0.10\n" * 1500).code == 0
    with connect(address) as client:
        with client.producer("fees") as producer:
            producer.send(b'{"fee": 0.0000001, "tip": 0.7}')
        found = read_sql("SELECT sum(fee) AS fee, sum(tip) * 3 AS tip FROM fees", client=client)
    assert found.to_pylist() == [{"fee": Decimal("150.0000001"), "tip": Decimal("2.1")}]


def test_a_file_leaves_the_floats_of_other_messages_as_they_are(address, produce):
    query = "SELECT size * size * size AS cube, noise * 2 AS noise FROM probes WHERE id < 3 ORDER BY id"
    with connect(address) as client:
        with client.producer("probes") as producer:
            producer.send(b'{"id": 1, "size": 1234.5678901234567, "noise": 0.30000000000000004}')
            producer.send(b'{"id": 2, "size": 0.5, "noise": 1e-25}')
        before = read_sql(query, client=client)
        assert produce("probes", "id,size,price\n3,1.25,0.10\n4,2.5,0.20\n").code == 0
        assert read_sql(query, client=client) == before
        assert read_sql("SELECT sum(price) FROM probes", client=client)[0][0].as_py() == Decimal("0.30")


def test_a_pipeline_names_the_type_that_holds_a_later_float(magnetar, address, produce, tmp_path):
    def run(declaration=""):
        (tmp_path / "rates.py").write_text(
            f"from magnetar.pipelines import Pipeline\npipeline = Pipeline('rates')\n{declaration}\n"
            "pipeline.sql('SELECT sum(rate) AS rate FROM rates', to='rate-total')"
        )
        return magnetar.run("run", tmp_path / "rates.py", "--no-wait", "-s", address)

    assert (produce("rates", "rate\n0.5\n").code, run().code) == (0, 0)
    assert produce("rates", f"rate\n{1 / 3000}\n").code == 0
    assert 'columns={"rate": "DOUBLE"}' in run().err
    assert run('pipeline.stream("rates", columns={"rate": "DOUBLE"})').code == 0
    with connect(address) as client, client.reader("rate-total", stop=LATEST) as reader:
        assert json.loads([*reader][-1].payload) == {"rate": 0.5 + 1 / 3000}


def test_fractions_are_refused_if_their_type_cannot_be_recorded(magnetar, address, produce, tmp_path):
    (tmp_path / "other.json").write_text('{"type": "object"}')
    assert magnetar.call("schemas", "register", "taken", tmp_path / "other.json", "-s", address).code == 0
    refused = produce("taken", "price\n0.10\n")
    assert (refused.code, "column 'price' has decimals" in refused.err) == (1, True)
    assert produce("taken", "price\n1\n").code == 0


async def test_spark_and_flink_use_the_recorded_types(magnetar, address, tmp_path):
    (tmp_path / "bills.py").write_text(
        "from magnetar.pipelines import Pipeline\npipeline = Pipeline('bills')\n"
        "pipeline.sql(\"SELECT (n / 10)::DECIMAL(9,2) AS due, DATE '2025-05-01' AS day FROM counts\", to='bills')"
    )
    assert magnetar.run("produce", "counts", "-m", '{"n": 10}', "-m", '{"n": 1}', "-s", address).code == 0
    assert magnetar.run("run", tmp_path / "bills.py", "--no-wait", "-s", address).code == 0
    async with connect_async(address) as client:
        plain, bills = await describe_topic(client, "counts"), await describe_topic(client, "bills")
    assert (plain.is_plain, bills.is_plain) == (True, False)
    assert all(one in flink_table(bills, None, "") for one in ("AS DECIMAL(9, 2))", "AS DATE)"))
    convert = pickle.loads(pickle.dumps(SparkRows(bills)))
    [batch] = convert([pa.record_batch({"value": [*(row.payload for row in bills.rows), b'{"due": 0.125}']})])
    assert batch["due"].to_pylist() == [1, Decimal("0.10"), None]
    assert (batch["day"].type, batch["_payload"][2].as_py()) == (pa.date32(), '{"due": 0.125}')


@pytest.fixture
def postgres():
    psycopg = pytest.importorskip("psycopg")
    with postgres_server() as server, psycopg.connect(server.dsn, autocommit=True) as connection:
        yield connection


def test_queries_of_a_file_agree_with_postgresql(postgres, address, produce):
    dice = random.Random(1)
    lines = (
        f"{dice.randrange(3)},{dice.randrange(10**5) / 100:.2f},{dice.randrange(1, 999) / 1000}\n" for _ in range(500)
    )
    text = "shop,price,rate\n" + "".join(lines)
    postgres.execute("CREATE TABLE items (shop int, price numeric, rate numeric)")
    postgres.cursor().executemany("INSERT INTO items VALUES (%s, %s, %s)", [*csv.reader(text.splitlines())][1:])
    assert produce("items", text).code == 0
    query = (
        "SELECT shop, sum(price) a, sum(round(price * 15 / 100, 2)) b, sum(price * (1 - rate) * (1 + rate)) c, "
        "round(avg(price), 9) d, max(price)::VARCHAR e, {} f FROM items GROUP BY shop ORDER BY shop"
    )
    with connect(address) as client:
        found = read_sql(query.format("round(weighted_avg(price, rate), 9)"), client=client).to_pylist()
    wanted = postgres.execute(query.format("round(sum(price * rate) / sum(rate), 9)"))
    assert [tuple(one.values()) for one in found] == wanted.fetchall()
