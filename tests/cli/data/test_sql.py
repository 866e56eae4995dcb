"""`magnetar sql` as a user runs it."""

import random
import signal
from decimal import Decimal

import pyarrow.parquet as pq
import pytest

from magnetar.cli.data.sql import _exiting_on_signals
from magnetar.client.sync import connect
from testing.forked_standalone import standalone

ROWS = b"""{"id": 9007199254740993, "text": "a,\\"b\\"\\n\\u001b", "tags": ["x"], "price": 2.55}
{"id": 2, "text": ""}
"""


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        with connect(address) as client, client.producer("rows") as producer:
            producer.send_many(ROWS.splitlines())
        yield address


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("csv", 'id,text,tags,price\n9007199254740993,"a,""b""\n\x1b","[""x""]",2.55\n2,"",,\n'),
        (
            "json",
            '{"id":9007199254740993,"text":"a,\\"b\\"\\n\\u001b","tags":["x"],"price":2.55}\n'
            '{"id":2,"text":"","tags":null,"price":null}\n',
        ),
        (
            "table",
            "              id  text         tags   price\n"
            '9007199254740993  a,"b"\\n\\x1b  ["x"]   2.55\n'
            "               2               NULL    NULL\n",
        ),
    ],
)
def test_text_formats_keep_the_values(magnetar, server, output, expected):
    ran = magnetar.run("sql", "-", "--output", output, "-s", server, input=b"FROM rows;\n")
    assert (ran.code, ran.err, ran.out) == (0, "", expected)


def test_csv_tells_a_json_string_from_a_json_number(magnetar, server):
    ran = magnetar.call("sql", "SELECT to_json('1') AS a, to_json(1) AS b", "--output", "csv", "-s", server)
    assert ran.out == 'a,b\n"""1""",1\n'


def test_output_for_spreadsheets_has_no_formulas_and_keeps_numbers(magnetar, server):
    query = """SELECT '=1+1' AS "@a", -2.50 AS b, ' -x' AS c, 'a;+b' AS d, 'é-1' AS e, NULL AS f"""
    plain, safe = (magnetar.run("sql", query, "--output", one, "-s", server).out for one in ("csv", "spreadsheet"))
    assert plain == "@a,b,c,d,e,f\n=1+1,-2.5, -x,a;+b,é-1,\n"
    assert safe == """\ufeff"'@a","b","c","d","e","f"\n"'=1+1",-2.5,"' -x","a;'+b","é-1",\n"""


def test_output_for_spreadsheets_keeps_negative_numbers_that_are_text(magnetar, server):
    query = "SELECT unnest(['-40.00', '-1.234,5', '-3%', '-1+1', '-1;=2']) AS a"
    lines = magnetar.run("sql", query, "--output", "spreadsheet", "-s", server).out.splitlines()
    assert [line.strip('"') for line in lines[1:]] == ["-40.00", "-1.234,5", "-3%", "'-1+1", "'-1;'=2"]


def test_a_division_of_decimals_is_exact(magnetar, server):
    options = "--column", "price=DECIMAL(9,2)", "--output", "csv", "-s", server
    ran = magnetar.call("sql", "SELECT max(price) / 7 AS part FROM rows", *options)
    assert (ran.out, ran.err) == ("part\n0.364285714286\n", "")


def test_parquet_keeps_sums_of_integers_and_intervals_exact(magnetar, server, tmp_path):
    query = "SELECT sum(id) AS total, [total] AS listed, sum(price) AS price, to_microseconds(1) AS span FROM rows"
    with (tmp_path / "out").open("wb") as file:
        ran = magnetar.run(
            "sql", query, "--column", "price=DECIMAL(9,2)", "--output", "parquet", "-s", server, stdout=file
        )
    assert (ran.code, ran.err) == (0, "")
    expected = {"total": 2**53 + 3, "listed": [2**53 + 3], "price": Decimal("2.55"), "span": "00:00:00.000001"}
    assert pq.read_table(tmp_path / "out").to_pylist() == [expected]


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["FROM Rows"], 1, "the topic does not exist"),
        (["FROM 'rows.csv.gz'"], 1, "write read_csv('rows.csv.gz')"),
        (["FROM rows", "--column", "text=BIGINT"], 1, "use TRY_CAST(text AS BIGINT) in the query"),
        (["SELECT avg(text) FROM rows"], 2, "TRY_CAST(price AS DOUBLE)"),
        (["SELEC 1"], 2, "syntax error"),
        (["FROM rows", "--column", "id"], 2, "NAME=TYPE"),
        (["FROM rows", "--column", "price=BIGINT"], 1, "price has type BIGINT, and this value does not fit: 2.55"),
        (["FROM rows", "--table", "rows"], 1, "the message has no key"),
        (["FROM rows", "--table", "rows", "--from", "latest"], 2, "leave out --from"),
        (["FROM rows", "--follow", "--output", "parquet"], 2, "no --follow"),
        (["SELECT nothing FROM rows", "--follow"], 2, "no row has the column nothing"),
    ],
)
def test_a_mistake_is_one_line(magnetar, server, arguments, code, words):
    assert magnetar.call("sql", *arguments, "-s", server).is_refused(code, words)


def test_following_prints_new_rows_until_it_is_stopped(magnetar, server, tmp_path):
    magnetar.call("produce", "live", "-m", '{"n": 1}', "-s", server)
    started = magnetar.start("sql", "SELECT n * 2 AS m FROM live", "-f", "--output", "csv", "-s", server)
    try:
        assert [started.process.stdout.readline() for _ in range(2)] == [b"m\n", b"2\n"]
        magnetar.call("produce", "live", "-m", '{"n": 2}', "-s", server)
        assert started.process.stdout.readline() == b"4\n"
        ran = started.end(signal.SIGINT)
        assert (ran.code, ran.err) == (130, "")
    finally:
        started.kill()


@pytest.mark.parametrize(("number", "expected"), [(signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SystemExit)])
def test_a_signal_that_a_library_reports_as_its_own_error_still_stops_the_command(number, expected):
    def library():
        try:
            signal.raise_signal(number)
        except BaseException as error:
            raise RuntimeError(f"reading the schema failed: {error!r}") from None

    former = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(expected), _exiting_on_signals():
            library()
    finally:
        signal.signal(signal.SIGINT, former)


def test_a_topic_of_ten_times_the_memory_limit_is_aggregated_and_copied(magnetar, server):
    count, noise = 100_000, random.Random(1)
    with connect(server) as client, client.producer("large") as producer:
        for first in range(0, count, 10_000):
            numbers = range(first, first + 10_000)
            producer.send_many(b'{"n": %d, "text": "%s"}' % (n, noise.randbytes(500).hex().encode()) for n in numbers)
    query = "SELECT n % 2 AS odd, sum(length(text)) AS size FROM large GROUP BY ALL ORDER BY 1"
    options = ("--memory", "10MB", "--output", "csv", "-s", server)
    assert magnetar.call("sql", query, *options).out == f"odd,size\n0,{count * 500}\n1,{count * 500}\n"
    ran = magnetar.call("sql", "FROM large", *options)
    assert (ran.code, ran.err, ran.out.count("\n")) == (0, "", count + 1)
