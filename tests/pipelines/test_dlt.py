"""dlt's sources fill topics, and its destinations get their rows: each once, also if a load is repeated."""

import itertools
import json
import signal
import subprocess
import sys
from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from magnetar.client.sync import EARLIEST, LATEST, connect
from testing.forked_standalone import standalone
from testing.killed_standalone import KilledStandalone


@pytest.fixture(scope="module")
def server():
    with standalone() as address:
        yield address


@pytest.fixture
def dlt(monkeypatch, tmp_path):
    """It reports its use to its makers unless this is set before its first pipeline."""
    monkeypatch.setenv("RUNTIME__DLTHUB_TELEMETRY", "false")
    monkeypatch.setenv("DLT_DATA_DIR", str(tmp_path / "dlt"))
    monkeypatch.setenv("HOME", str(tmp_path))
    return pytest.importorskip("dlt")


def stored(server, topic):
    with connect(server) as client, client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [(message.key, json.loads(message.payload)) for message in reader]


def test_a_source_that_yields_arrow_tables_fills_a_topic(server, dlt):
    import pyarrow as pa

    from magnetar.pipelines.dlt import topics

    tags = pa.array([[("a", [1])], None], pa.map_(pa.string(), pa.list_(pa.int64())))
    table = pa.table({"id": [7, 8], "score": [0.5, float("nan")], "tags": tags})
    dlt.pipeline("arrow", destination=topics("arrow-", servers=server)).run(table, table_name="t", primary_key="id")
    assert sorted(stored(server, "arrow-t")) == [
        ("7", {"id": 7, "score": 0.5, "tags": {"a": [1]}}),
        ("8", {"id": 8, "score": "NaN", "tags": None}),
    ]


def test_a_load_that_would_replace_rows_is_refused_instead_of_appending_them(server, dlt):
    from magnetar.pipelines.dlt import topics

    pipeline = dlt.pipeline("replacing", destination=topics("replacing-", servers=server))
    pipeline.run([{"id": 7}], table_name="t")
    with pytest.raises(Exception, match="cannot take back its rows"):
        pipeline.run([{"id": 8}], table_name="t", write_disposition="replace")
    assert stored(server, "replacing-t") == [(None, {"id": 7})]


def test_nested_values_stay_nested_in_a_load_of_parquet_files(server, dlt):
    from magnetar.pipelines.dlt import topics

    pipeline = dlt.pipeline("files", destination=topics("files-", servers=server))
    pipeline.run([{"id": 7, "tags": {"a": [1]}}], table_name="t", loader_file_format="parquet")
    assert stored(server, "files-t") == [(None, {"id": 7, "tags": {"a": [1]}})]


def test_the_heartbeats_of_debezium_are_not_rows(server, dlt):
    from magnetar.pipelines.dlt import rows

    with connect(server) as client, client.producer("captured") as producer:
        producer.send(b"", key="beat", properties={"__debezium.notice": "magnetar t heartbeat b a"})
        producer.send(b"", key="deleted")
    assert [one["_key"] for one in rows("captured", servers=server)] == ["deleted"]


def test_a_file_that_is_loaded_again_is_stored_once(server, dlt, monkeypatch):
    """As after a crash. dlt finds out by itself which files are not loaded."""
    from magnetar.pipelines import dlt as module

    published, files = module._publish, []

    def fails_at_first(file, *arguments):
        published(file, *arguments)
        files.append(file.name)
        if len(files) == 1:
            raise ConnectionError("the answer was lost")

    monkeypatch.setattr(module, "_publish", fails_at_first)
    monkeypatch.setattr(module, "SEND_ROWS", 2)
    people = [{"id": number, "tags": ["a", {"b": None}]} for number in range(5)]
    values = {"at": datetime(2025, 5, 1, tzinfo=UTC), "day": date(2025, 5, 1), "price": Decimal("2.50"), "raw": b"x"}
    values["total"] = Decimal("90071992547409.93")
    pipeline = dlt.pipeline("crm", destination=module.topics("crm-", servers=server))
    pipeline.run([dlt.resource(people, name="people", primary_key="id"), dlt.resource([values], name="values")])
    assert len(files) == 3
    assert stored(server, "crm-people") == [(str(row["id"]), row) for row in people]
    plain = {
        "at": "2025-05-01T00:00:00Z",
        "day": "2025-05-01",
        "price": 2.5,
        "raw": "eA==",
        "total": "90071992547409.93",
    }
    assert stored(server, "crm-values") == [(None, plain)]


KILLED = """
import os, signal
from magnetar.pipelines import dlt as module

batches = module.JsonlFileBatchIterator

def killed(*arguments):
    for number, batch in enumerate(batches(*arguments)):
        if number == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        yield batch

module.JsonlFileBatchIterator, module.SEND_ROWS = killed, 100
"""


LOAD = """
import dlt
from magnetar.pipelines.dlt import topics

people = [{"id": number} for number in range(1000)]
dlt.pipeline("crm", destination=topics("crm-")).run(people, table_name="people", primary_key="id")
"""


@pytest.mark.filterwarnings("ignore:The 'warn' method is deprecated")  # dlt's logger uses it
def test_each_row_is_loaded_once_though_dlt_and_the_server_are_killed(dlt, monkeypatch, tmp_path):
    """Within a file on the way in, and between two rows on the way out."""
    from magnetar.pipelines import dlt as module

    server = KilledStandalone(tmp_path / "data")
    server.start()
    monkeypatch.setenv("MAGNETAR_SERVER", server.address)

    def crashes_server(call, at):
        count = itertools.count()

        def calls(*arguments):
            if next(count) == at:
                server.kill()
                server.start()
            return call(*arguments)

        return calls

    try:
        killed = subprocess.run([sys.executable, "-c", KILLED + LOAD], capture_output=True, text=True, check=False)
        assert killed.returncode == -signal.SIGKILL, killed.stderr
        assert len(stored(server.address, "crm-people")) == 300
        monkeypatch.setattr(module, "SEND_ROWS", 100)
        monkeypatch.setattr(module, "_key", crashes_server(module._key, 550))
        exec(LOAD)
        assert stored(server.address, "crm-people") == [(str(number), {"id": number}) for number in range(1000)]

        monkeypatch.setattr(module, "_row", crashes_server(module._row, 550))
        warehouse = dlt.pipeline("warehouse", destination=dlt.destinations.duckdb(str(tmp_path / "x.duckdb")))
        warehouse.run(module.rows("crm-people", name="people"))
        with warehouse.sql_client() as database:
            assert database.execute_sql("SELECT id FROM people ORDER BY id") == [(number,) for number in range(1000)]
    finally:
        server.kill()


def test_each_run_loads_what_is_new(server, dlt, tmp_path):
    from magnetar.pipelines.dlt import rows

    warehouse = dlt.destinations.duckdb(str(tmp_path / "x.duckdb"))
    pipeline = dlt.pipeline("warehouse", destination=warehouse, dataset_name="shop")

    def load(*payloads):
        with connect(server) as client, client.producer("orders") as producer:
            for payload in payloads:
                producer.send(payload, key="k")
        pipeline.run(rows("orders", servers=server))
        assert pipeline.last_trace.last_normalize_info.row_counts["orders"] == len(payloads)
        with pipeline.sql_client() as database:
            return database.execute_sql("SELECT _offset, _key, id, _payload FROM orders ORDER BY _offset")

    first = [(0, "k", 7, None), (1, "k", None, "no JSON")]
    assert load(b'{"id": 7}', b"no JSON") == first
    # dlt has no type for these values, and one such message would end each run.
    odd = ['{"id": 1e400}', '{"id": 9223372036854775808}', '{"id": "\\ud800"}', '{"id": ' + "[" * 10_000]
    texts = [(offset, "k", None, text) for offset, text in enumerate(odd, 4)]
    assert load(b'{"id": 8}', b"", *map(str.encode, odd)) == [*first, (2, "k", 8, None), (3, "k", None, None), *texts]


def test_a_row_that_no_topic_takes_ends_the_load_with_its_reason(server, dlt, monkeypatch):
    from magnetar.pipelines import dlt as module

    published, files = module._publish, []
    monkeypatch.setattr(module, "_publish", lambda *arguments: files.append(1) or published(*arguments))
    pipeline = dlt.pipeline("large", destination=module.topics(servers=server))
    with pytest.raises(Exception, match=r"too large together.* \(table=`texts`\)"):
        pipeline.run([{"text": "x" * (5 << 20)}], table_name="texts")
    assert len(files) == 1
