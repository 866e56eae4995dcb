"""The query of a step runs once for each window, and sees its rows alone."""

import random
from datetime import datetime, timedelta

import duckdb
import pyarrow as pa
import pytest

from magnetar.pipelines._model.columns import INDEX, TIME
from magnetar.pipelines._model.event_time import DAY_US, SECOND_US, StreamTime, WindowSize
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._sql import table_versions, window_buffer
from magnetar.pipelines._sql import windows as module
from magnetar.pipelines._sql.watermark import StepWatermarks
from magnetar.pipelines._sql.window_buffer import KEY
from magnetar.pipelines._sql.windows import AHEAD, LATE, Windows

MINUTE = 60 * SECOND_US
ALL = 1e9
"""By then an idle step has closed all windows."""

TIMES = pa.timestamp("us")


@pytest.fixture
def connection():
    with duckdb.connect(":memory:", config={"threads": 1}) as connection:
        connection.execute("CREATE TABLE pages AS SELECT 'p' || range AS page, 'page ' || range AS title FROM range(5)")
        yield connection


def clicks(rows):
    """(second, page, value) as `to_rows` gives them."""
    seconds, pages, values = zip(*rows, strict=True) if rows else ((), (), ())
    return pa.table(
        {
            "page": pa.array(pages, pa.string()),
            "value": pa.array(values, pa.int64()),
            "at": pa.array([second * SECOND_US for second in seconds], TIMES),
            INDEX: pa.array(range(len(rows)), pa.int64()),
            TIME: pa.array([second * SECOND_US for second in seconds], TIMES),
        }
    )


def open_windows(connection, query, over=1, every=1, **streams):
    size = WindowSize(every * MINUTE, over * MINUTE)
    marks = StepWatermarks(size, streams or {"clicks": StreamTime()})
    windows = Windows("views", query, marks, connection.cursor())
    for stream in marks.inputs:
        marks.layout(stream, {0: ()})
        windows.use(stream, clicks([]))
    return windows


def add(windows, rows, stream="clicks", published=10**9, offset=0):
    count = len(rows)
    places = [0] * count, range(offset, offset + count), [published * SECOND_US] * count
    return windows.add(stream, clicks(rows), *places)


def close(windows, now=ALL):
    """All that can close: rows of the results."""
    found = []
    for stream in windows.marks.inputs:
        windows.marks.at_end(stream, 0, 0.0)
    while closed := windows.close(now):
        assert len(closed.starts_us) == len(closed.results)
        assert closed.starts_us == sorted(closed.starts_us)
        assert list(closed.types) == closed.results.column_names
        found += [tuple(row.values()) for row in closed.results.to_pylist()]
    return found


def random_rows(seed, count=300, seconds=1000):
    chance = random.Random(seed)
    return [(n * seconds // count, f"p{chance.randrange(5)}", chance.randrange(100)) for n in range(count)]


def minute(number):
    return datetime(1970, 1, 1) + timedelta(minutes=number)


def test_a_window_has_one_result_when_it_closes(connection):
    windows = open_windows(connection, "SELECT window_start, window_end, sum(value)::INT FROM clicks GROUP BY ALL")
    add(windows, [(5, "p1", 1), (59, "p1", 2), (60, "p1", 4)])
    assert close(windows, now=0.0) == []
    add(windows, [(70, "p1", 8), (300, "p1", 16)], offset=3)
    assert close(windows, now=0.0) == [(minute(0), minute(1), 3), (minute(1), minute(2), 12)]
    assert close(windows) == [(minute(5), minute(6), 16)]
    assert close(windows) == []


def test_windows_overlap_if_they_are_longer_than_their_distance(connection):
    rows = random_rows(1)
    windows = open_windows(
        connection, "SELECT window_end, count(*), max(value) FROM clicks GROUP BY ALL", over=6, every=2
    )
    assert add(windows, rows) == []
    step, expected = 120, []
    for end in range(step, 2000, step):
        values = [value for second, _, value in rows if end - 360 <= second < end]
        if values:
            expected.append((datetime(1970, 1, 1) + timedelta(seconds=end), len(values), max(values)))
    assert close(windows) == expected


QUERIES = [
    "SELECT page, count(*) AS views FROM clicks GROUP BY ALL ORDER BY views DESC, page LIMIT 3",
    "SELECT title, sum(value) AS total FROM clicks JOIN pages USING (page) GROUP BY ALL ORDER BY total, 1 DESC;",
    "SELECT p.title, value FROM pages p LEFT JOIN clicks c USING (page) ORDER BY title NULLS FIRST, value",
    "WITH best AS (SELECT page, max(value) AS value FROM clicks GROUP BY page) FROM best ORDER BY page -- best",
    "SELECT count(*) AS n, avg(value) AS mean FROM clicks WHERE page = 'p1'",
    "SELECT page, value FROM clicks QUALIFY row_number() OVER (PARTITION BY page ORDER BY value) = 1 ORDER BY page",
    "SELECT DISTINCT page FROM clicks UNION SELECT 'all' ORDER BY page DESC",
    "SELECT page, value FROM clicks UNION ALL SELECT 'all', sum(value)::BIGINT FROM clicks ORDER BY 1 DESC, 2",
    "SELECT page, value FROM clicks WHERE value > (SELECT avg(value) FROM clicks) ORDER BY value, page",
    "SELECT a.page, count(*) AS pairs FROM clicks a JOIN clicks b ON a.value < b.value GROUP BY ALL ORDER BY a.page",
    "SELECT page, list(value ORDER BY value) AS found FROM clicks GROUP BY ALL ORDER BY page",
    "SELECT page, value FROM clicks ORDER BY value % 10, value, page",
    "SELECT page, last(value) AS newest FROM clicks GROUP BY page ORDER BY page",
    "SELECT page, count(*) AS views FROM clicks GROUP BY ALL ORDER BY count(*) DESC, page",
    "SELECT p.page, count(c.value) AS views FROM clicks c FULL JOIN pages p USING (page) GROUP BY ALL ORDER BY 1",
    "SELECT page, count(*) FROM clicks GROUP BY ALL ORDER BY ALL DESC NULLS LAST",
    "SELECT page, value FROM clicks ORDER BY COLUMNS(* EXCLUDE page), page",
]


@pytest.mark.slow
@pytest.mark.parametrize("query", QUERIES)
def test_many_windows_at_once_give_what_each_gives_alone(connection, monkeypatch, query):
    found = []
    for at_once in (1, 1000):
        monkeypatch.setattr(module, "WINDOWS_AT_ONCE", at_once)
        windows = open_windows(connection, query, over=2)
        add(windows, random_rows(2, count=60, seconds=240))
        found.append(close(windows))
    assert len(found[0]) >= 5
    assert found[0] == found[1]


def test_a_query_sees_the_rows_of_a_window_in_their_order(connection):
    windows = open_windows(connection, "SELECT list(value) AS found FROM clicks")
    rows = [(n // 100, "p1", n % 9973) for n in range(12_000)]
    for start in range(0, 12_000, 4_000):
        add(windows, rows[start : start + 4_000], offset=start)
    values = [value for _, _, value in rows]
    assert close(windows) == [(values[:6_000],), (values[6_000:],)]


def test_rows_that_no_window_has_are_returned_with_the_reason(connection):
    windows = open_windows(connection, "SELECT count(*) AS n FROM clicks")
    day = DAY_US // SECOND_US
    assert add(windows, [(200, "p1", 1), (5, "p1", 1), (300 + day, "p1", 1), (185, "p1", 1)], published=250) == [
        (1, LATE),
        (2, AHEAD),
    ]
    assert close(windows) == [(2,)]


def test_windows_of_another_length_begin_where_the_last_one_ended(connection):
    marks = StepWatermarks(WindowSize(5 * MINUTE, 5 * MINUTE), {"clicks": StreamTime()}, closed_us=3 * MINUTE)
    marks.layout("clicks", {0: ()})
    windows = Windows(
        "views", "SELECT window_end, sum(value)::INT FROM clicks GROUP BY ALL", marks, connection.cursor()
    )
    windows.use("clicks", clicks([]))
    assert add(windows, [(179, "p1", 1), (180, "p1", 2), (299, "p1", 4), (310, "p1", 8)]) == [(0, LATE)]
    assert close(windows, now=0.0) == [(minute(5), 6)]
    assert close(windows) == [(minute(10), 8)]


def test_a_fraction_widens_its_column_while_a_window_is_open(connection):
    windows = open_windows(connection, "SELECT sum(value) AS total FROM clicks")
    add(windows, [(5, "p1", 1)])
    table = clicks([(6, "p1", 0)]).set_column(1, "value", pa.array([0.5]))
    windows.add("clicks", table, [0], [1], [10**9 * SECOND_US])
    assert close(windows) == [(1.5,)]


def test_an_error_names_the_window(connection):
    windows = open_windows(connection, "SELECT CAST(page AS INT) AS number FROM clicks")
    add(windows, [(5, "1", 1), (70, "p1", 1)])
    with pytest.raises(StepFailed, match=r"Could not convert string 'p1'.*step=`views` window_start=`1970-01-01T00:01"):
        close(windows)


def test_too_many_open_rows_end_the_run(connection, monkeypatch):
    connection.execute("SET memory_limit = '20MB'")
    connection.execute("SET max_temp_directory_size = '1MB'")
    windows = open_windows(connection, "SELECT count(*) AS n FROM clicks")
    some = [(5, f"{n} " * 100, n) for n in range(10_000)]
    with pytest.raises(StepFailed, match=r"increase --memory.*step=`views`"):  # noqa: PT012
        for group in range(100):
            add(windows, some, offset=group * 10_000)


@pytest.mark.slow
def test_rows_are_forgotten_when_their_windows_have_closed(connection, monkeypatch):
    monkeypatch.setattr(window_buffer, "GARBAGE_ROWS_MIN", 100)
    windows = open_windows(connection, "SELECT count(*) AS n FROM clicks")
    total = 0
    for group in range(20):
        add(windows, [(group * 60 + n % 60, "p1", n) for n in range(60)], offset=group * 60)
        total += sum(n for (n,) in close(windows, now=0.0))
        [[stored]] = connection.execute('SELECT count(*) FROM "_open views clicks"').fetchall()
        assert stored <= 300
    assert total + sum(n for (n,) in close(windows)) == 1200


def test_windows_that_close_without_room_end_the_run_with_the_remedy(connection):
    windows = open_windows(connection, "SELECT count(*) AS n FROM clicks")
    add(windows, [(second, "p1", 1) for second in range(1000)])
    connection.execute("SET GLOBAL memory_limit = '600KB'")
    with pytest.raises(StepFailed, match=r"^open windows need more memory: increase --memory"):
        close(windows)


@pytest.mark.slow
@pytest.mark.parametrize("first", [[(0, "p1", 1)], []])
def test_rows_around_windows_are_forgotten_while_the_other_stream_is_silent(connection, monkeypatch, first):
    monkeypatch.setattr(window_buffer, "GARBAGE_ROWS_MIN", 100)
    monkeypatch.setattr(window_buffer, "WAITING_ROWS_MAX", 1)
    query = "SELECT count(*) AS n FROM clicks JOIN payments USING (page)"
    windows = open_windows(connection, query, clicks=StreamTime(), payments=StreamTime(within_us=0))
    if first:
        add(windows, first)
    for group in range(20):
        add(windows, [(group * 60 + n % 60, "p1", n) for n in range(60)], "payments", offset=group * 60)
        close(windows, now=group * 60.0 + 20)
        [[stored]] = connection.execute('SELECT count(*) FROM "_open views payments"').fetchall()
        assert stored <= 300


@pytest.mark.slow
def test_a_stream_around_the_windows_gives_each_pair_once(connection):
    """Also where a window ends between the two rows. The result is that of one query over all rows."""
    query = """
        SELECT c.page, c.at, p.at AS paid_at, c.value, p.value AS paid FROM clicks c LEFT JOIN payments p
        ON c.page = p.page AND p.at BETWEEN c.at - INTERVAL 90 SECOND AND c.at + INTERVAL 90 SECOND
        """
    windows = open_windows(connection, query, clicks=StreamTime(), payments=StreamTime(within_us=90 * SECOND_US))
    rows, others = random_rows(3, count=100), random_rows(4, count=100)
    found = []
    for start in range(0, 100, 10):
        assert add(windows, rows[start : start + 10], offset=start) == []
        assert add(windows, others[start : start + 10], "payments", offset=start) == []
        found += close(windows, now=0.0)
    found += close(windows)
    everything = {"clicks": clicks(rows), "payments": clicks(others)}
    for stream, table in everything.items():
        connection.register(stream, table)
    assert sorted(found, key=str) == sorted(connection.execute(query).fetchall(), key=str)
    assert any(paid is None for *_, paid in found)


AS_OF = """
    SELECT c.page, c.value, c.at, p.at AS priced_at, p.value AS price
    FROM clicks c ASOF LEFT JOIN prices_history p ON c.page = p.page AND c.at >= p.at
    """


def versions(rows):
    """Rows of a table: the page is the key."""
    table = clicks(rows)
    return table.append_column(KEY, table["page"])


@pytest.mark.slow
def test_a_query_sees_a_table_as_it_was_at_a_time(connection, monkeypatch):
    """The result is that of one query over all rows, and versions that no window asks for are forgotten."""
    monkeypatch.setattr(table_versions, "GARBAGE_VERSIONS_MIN", 10)
    inputs = {"clicks": StreamTime(), "prices_history": StreamTime(versions=True)}
    marks = StepWatermarks(WindowSize(MINUTE, MINUTE), inputs)
    windows = Windows("views", AS_OF, marks, connection.cursor())
    for stream in inputs:
        marks.layout(stream, {0: ()})
    windows.use("clicks", clicks([]))
    windows.use("prices_history", versions([]))
    rows, prices = random_rows(5, count=100), random_rows(6, count=100)
    found, forgotten = [], []
    for start in range(0, 100, 10):
        places = [0] * 10, range(start, start + 10), [10**9 * SECOND_US] * 10
        assert windows.add("prices_history", versions(prices[start : start + 10]), *places) == []
        assert windows.add("clicks", clicks(rows[start : start + 10]), *places) == []
        found += close(windows, now=0.0)
        forgotten += windows.versions("prices_history").take_changes()[1]
    found += close(windows)
    connection.register("clicks", clicks(rows))
    connection.register("prices_history", clicks(prices))
    assert sorted(found, key=str) == sorted(connection.execute(AS_OF).fetchall(), key=str)
    assert len(forgotten) == len(set(forgotten)) > 50


def test_a_price_may_be_published_long_before_its_time(connection):
    """It waits in the history, and holds no window open."""
    inputs = {"clicks": StreamTime(), "prices_history": StreamTime(versions=True)}
    marks = StepWatermarks(WindowSize(MINUTE, MINUTE), inputs)
    windows = Windows("views", AS_OF, marks, connection.cursor())
    for stream in inputs:
        marks.layout(stream, {0: ()})
    windows.use("clicks", clicks([]))
    windows.use("prices_history", versions([]))
    month = 30 * DAY_US // SECOND_US
    assert windows.add("prices_history", versions([(0, "p1", 5), (month, "p1", 6)]), [0] * 2, range(2), [0] * 2) == []
    for offset, second in enumerate((10, month + 10)):
        assert add(windows, [(second, "p1", 1)], published=second, offset=offset) == []
    assert [row[-1] for row in close(windows)] == [5, 6]
