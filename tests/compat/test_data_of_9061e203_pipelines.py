"""Pipelines continue from the state and the tables that commit 9061e203 wrote. See `shop_pipelines.py`."""

import json
import tarfile
from datetime import UTC, datetime

import pytest
from compat.shop_pipelines import publish_orders, run
from compat.stored_data import ServerAt

from magnetar.client import EARLIEST, LATEST
from magnetar.client.sync import connect
from testing.archives import unpack
from testing.postgres_server import postgres_server
from testing.released_version import COMPAT_DATA
from testing.tables import FILES, postgres_table, use_catalogue

DAY_AFTER = datetime(2026, 12, 29, tzinfo=UTC)


@pytest.fixture
def address(tmp_path, monkeypatch):
    """A server with the old data, a new order in the open window, and a change of order 2 that closes the window."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(COMPAT_DATA / "pipelines-9061e203.tar.gz") as archive:
        unpack(archive, tmp_path)
    with ServerAt(DAY_AFTER, tmp_path / "data") as server:
        with connect(server.address) as client:
            publish_orders(client, {3: 1, 2: 2})
        yield server.address


def read(address, topic):
    with connect(address) as client, client.reader(topic, start=EARLIEST, stop=LATEST) as reader:
        return [json.loads(message.payload) for message in reader]


def check_table(table, before):
    """Checks that an old row is unchanged, and that the new rows hold the same values in the same form."""
    first, second = sorted(before, key=lambda row: row["id"])
    rows = sorted(table.read(), key=lambda row: (row["id"], row["made"]))
    changed = second | {"made": rows[-2]["made"]}
    assert rows == [first, *([] if table.sink.key else [second]), changed, second | {"id": 3}], table.source
    assert "03:02:30" in str(changed["made"])


def test_state_open_windows_and_tables_continue(address, tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)
    tables = [make(tmp_path, "id") for make in FILES.values()]
    before = [table.read() for table in tables]
    run(address, tmp_path, "shop.py")
    assert read(address, "joined") == [{"id": id, "zip": 10115} for id in (1, 2, 3, 2)]
    assert read(address, "minutes") == [{"ids": [1]}, {"ids": [2, 3]}]
    assert read(address, "days")[2:] == [{"2025-01-02": [1, 2, 3]}, {"2025-01-02": [1, 2, 3, 2]}]
    for table, rows in zip(tables, before, strict=True):
        check_table(table, rows)


def test_stored_table_rows_join_with_a_newly_declared_type_and_a_field_that_was_no_column(address, tmp_path):
    program = (tmp_path / "shop.py").read_text().replace("zip FROM", "zip, city FROM")
    program = program.replace('"users", key="id"', '"users", key="id", columns={"zip": "VARCHAR"}')
    (tmp_path / "shop.py").write_text(program)
    run(address, tmp_path, "shop.py")
    assert read(address, "joined")[2] == {"id": 3, "zip": "10115", "city": "Berlin"}


@pytest.mark.system
def test_a_postgres_table_continues(address, tmp_path):
    with postgres_server() as postgres:
        table = postgres_table(postgres, "id")
        postgres.execute((tmp_path / "postgres.sql").read_text())
        before = table.read()
        run(address, tmp_path, "mirror.py", postgres.dsn)
        check_table(table, before)
