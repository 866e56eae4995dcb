"""A copy of a table from Debezium stops before a change that it cannot follow."""

import json
from itertools import count

import duckdb
import pytest

from magnetar.client import MagnetarError, connect, sync
from magnetar.pipelines import DuckDB, Pipeline
from magnetar.pipelines._model.functions import StepFailed
from magnetar.pipelines._runtime.metrics import RunCollector
from magnetar.pipelines._runtime.runner import PipelineRun
from magnetar.pipelines.reading import read_sql, read_table
from testing.forked_standalone import standalone

HEADERS = {"__debezium.context.connectorName": "postgresql"}
ROW, RENAMED = b'{"id":1,"n":5}', b'{"id":1,"m":6}'
_numbers = count()


@pytest.fixture(scope="module")
def address():
    with standalone() as found:
        yield found


@pytest.fixture
async def copy(address, tmp_path, monkeypatch):
    monkeypatch.setattr("magnetar.pipelines._runtime.instance.IDLE_S", 0.05)
    name = f"items{next(_numbers)}"

    async def run(*messages, query="SELECT id, n FROM t", kind="stream", key="id", **columns):
        async with client.producer(name) as producer:
            for message_key, payload, *headers in messages:
                await producer.send(payload, key=message_key, properties=headers[0] if headers else HEADERS)
        pipeline = Pipeline(name)
        target = DuckDB(tmp_path / "copy.duckdb", "c", key=key)
        if callable(query):
            pipeline.each(name, to=target, name="copy")(query)
        else:
            getattr(pipeline, kind)(name, name="t", columns=columns)
            pipeline.sql(query, to=target)
        await PipelineRun(client, pipeline, wait=False).run()
        with duckdb.connect(tmp_path / "copy.duckdb") as database:
            return database.sql("FROM c").fetchall()

    async with connect(address) as client:
        run.client, run.topic = client, name
        yield run


@pytest.mark.parametrize(
    ("kind", "message", "words"),
    [
        ("stream", (None, b"null"), "was truncated"),
        ("table", (None, b"null"), "was truncated"),
        ("stream", (None, ROW), r"from \(id\) to \(\)"),
        ("stream", ('{"n":5}', ROW), r"from \(id\) to \(n\)"),
        ("table", ('{"id":"1"}', ROW), "key of the source table has changed"),
    ],
)
async def test_each_run_stops_where_former_rows_would_stay(copy, kind, message, words):
    for messages in ([('{"id":1}', ROW), message], []):
        with pytest.raises(StepFailed, match=words):
            await copy(*messages, kind=kind)


@pytest.mark.parametrize("key", [None, "n"])
async def test_a_step_that_applies_no_deletions_passes_a_truncation(copy, key):
    assert await copy(('{"id":1}', ROW), (None, b"null"), key=key) == [(1, 5)]


async def test_a_renamed_column_does_not_become_null(copy):
    await copy(('{"id":1}', ROW), ('{"id":2}', b"null"))
    with pytest.raises(StepFailed, match=r"coalesce\(m, n\)"):
        await copy(('{"id":1}', RENAMED))
    assert await copy(query="SELECT id, coalesce(m, n) AS n FROM t", m="BIGINT") == [(1, 6)]


async def test_a_value_of_a_new_type_does_not_become_a_dead_letter(copy):
    await copy(('{"id":1}', ROW))
    with pytest.raises(StepFailed, match=r"does not fit.*\bn\b"):
        await copy(('{"id":1}', b'{"id":1,"n":"6"}'))
    assert await copy(query="SELECT id, n::BIGINT AS n FROM t", n="JSON") == [(1, 6)]


def source(commit, time, snapshot="false"):
    sequence = json.dumps([commit and str(commit), "1"])
    return {"__debezium.source": json.dumps({"sequence": sequence, "txId": time, "ts_us": time, "snapshot": snapshot})}


def row(id, *position):
    return f'{{"id":{id}}}', b'{"id":%d,"n":5}' % id, HEADERS | source(*position)


def notice(text, *position):
    return f'"magnetar t {text}"', b"", {"__debezium.notice": f"magnetar t {text}"} | source(*position)


HISTORY = [row(1, None, 1, "last"), notice("heartbeat b a", None, 2), notice("heartbeat c b", 20, 3)]


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (notice("stop x a partition was truncated", 30, 4), "a partition was truncated, so"),
        (notice("heartbeat x b", 30, 4), "restored or replaced, or messages"),
        (row(2, None, 4, "first"), "started over"),
        (row(2, 10, 4), "started over"),
    ],
)
async def test_each_run_stops_before_a_history_that_does_not_continue_its_own(copy, tmp_path, message, words):
    for messages in ([*HISTORY, message, row(3, 40, 5)], []):
        with pytest.raises(StepFailed, match=words):
            await copy(*messages)
    with duckdb.connect(tmp_path / "copy.duckdb") as database:
        assert database.sql("FROM c").fetchall() == [(1, 5)]


async def test_a_copy_continues_past_new_headers_repeated_messages_and_requested_snapshots(copy):
    first, second = HISTORY[1:]
    messages = [('{"id":1}', ROW), first, row(2, None, 2, "last"), second, first, second, row(3, 20, 3, "last")]
    assert sorted(await copy(*messages, notice("heartbeat d c", 30, 4))) == [(1, 5), (2, 5), (3, 5)]


async def test_a_connector_that_has_fallen_silent_is_noticed_after_a_restart(copy, monkeypatch):
    def ages():
        found = RunCollector("p", lambda: run.statistics).collect()
        return [one.value for family in found for one in family.samples if "heartbeat_age" in one.name]

    def report(line):
        reports.append((line, ages()))

    await copy(*HISTORY)
    pipeline = Pipeline(copy.topic)
    pipeline.each(copy.topic, name="nothing")(lambda row: None)
    for silent_s, expected in ((600, 0), (0.001, 1)):
        monkeypatch.setattr("magnetar.pipelines._runtime.stale_inputs.SILENT_S", silent_s)
        reports, run = [], PipelineRun(copy.client, pipeline, wait=False, report=report)
        await run.run()
        assert [0 < age < 600 for line, found in reports if "no heartbeat" in line for age in found] == [
            True
        ] * expected


async def test_a_copy_deletes_a_row_that_no_longer_matches(copy):
    query = "SELECT id, n FROM t WHERE n > 0"
    assert await copy(('{"id":1}', ROW), query=query) == [(1, 5)]
    assert await copy(('{"id":1}', json.dumps(json.loads(ROW) | {"n": 0}).encode()), query=query) == []


async def test_a_step_that_is_no_copy_passes_all_notices(copy):
    assert await copy(*HISTORY, notice("stop x gone", 30, 4), row(2, 1, 5), key=None) == [(1, 5), (2, 5)]


async def test_a_copy_refuses_a_topic_in_which_rows_can_overtake_notices(copy):
    await copy.client.admin.topics.create(copy.topic, partitions=2)
    assert await copy(('{"id":1}', ROW)) == [(1, 5)]  # A connector without notices may have several partitions.
    with pytest.raises(StepFailed, match="one partition"):
        await copy(*HISTORY)


def test_an_ad_hoc_query_skips_heartbeats_and_refuses_a_table_that_is_out_of_date(address):
    with sync.connect(address) as client, client.producer("adhoc") as producer:
        for key, payload, headers in [*HISTORY, notice("stop x a partition was truncated", 30, 4)]:
            producer.send(payload, key=key, properties=headers)
        assert read_sql("SELECT _deleted FROM adhoc", streams="adhoc", client=client)["_deleted"].to_pylist() == [False]
        with pytest.raises(MagnetarError, match="was truncated"):
            read_table("adhoc", client=client)


async def test_a_generated_column_that_only_snapshots_have_does_not_become_null(copy):
    with pytest.raises(StepFailed, match="generated column n"):
        await copy(notice("heartbeat b a 6e", 10, 1), row(1, 20, 2), query="SELECT * FROM t")
    assert await copy(query="SELECT * EXCLUDE (n) FROM t") == [(1, None)]


async def test_a_function_stops_only_if_it_uses_an_unsent_column(copy):
    def without(row):
        del row["n"], row["o"]
        return row

    messages = [notice("heartbeat b a 6e 6f", 10, 1), row(1, 20, 2)]
    for function in (lambda row: {**row}, lambda row: {"id": 1, "m": row["n"]}, lambda row: {"id": row.get("o")}):
        with pytest.raises(StepFailed, match=r"cannot send all values .* column [no]:"):
            await copy(*messages, query=function)
        messages = []
    assert await copy(query=without) == [(1,)]
