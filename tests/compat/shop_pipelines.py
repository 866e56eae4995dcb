"""The pipelines and rows behind `tests/data/compat/pipelines-9061e203.tar.gz`. Only the released API is used.

To record an archive, run `python tests/compat/shop_pipelines.py ARCHIVE` as root, with the source folders of the
release and its `tests` folder in PYTHONPATH.
"""

import json
import os
import subprocess
import sys
import tarfile
import tempfile
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID

from magnetar.client import EARLIEST, Schema
from magnetar.client.sync import connect
from magnetar.client.testing import StandaloneServer
from testing.postgres_server import postgres_server

SHOP = """
from magnetar.pipelines import Delta, DuckDB, Iceberg, Parquet, Pipeline

pipeline = Pipeline("shop")
pipeline.table("users", key="id")
pipeline.stream("orders", time="made")
pipeline.sql("SELECT orders.id, zip FROM orders JOIN users ON users.id = buyer", to="joined")
pipeline.sql("SELECT list(id ORDER BY id) AS ids FROM orders", every="1 minute", to="minutes")
pipeline.sql("FROM orders", to=DuckDB("shop.duckdb", "orders", key="id"), name="duckdb")
pipeline.sql("FROM orders", to=Delta("delta", key="id"), name="delta")
pipeline.sql("FROM orders", to=Iceberg("shop.orders", key="id"), name="iceberg")
pipeline.sql("FROM orders", to=Parquet("lake"), name="parquet")


@pipeline.each("orders", to="days")
def days(order, state):
    state.setdefault(order["buyer"], {}).setdefault(order["day"], []).append(order["id"])
    return state[order["buyer"]]
"""
MIRROR = """
import os
from magnetar.pipelines import Pipeline, Postgres

pipeline = Pipeline("mirror")
pipeline.sql("FROM orders", to=Postgres(os.environ["DSN"], "orders", key="id"), name="postgres")
"""
CATALOG = {
    "PYICEBERG_CATALOG__DEFAULT__URI": "sqlite:///catalogue.db",
    "PYICEBERG_CATALOG__DEFAULT__WAREHOUSE": "iceberg",
}
"""The paths are relative, so that the archive works in any folder."""

FIELDS = {
    "id": ("long", None),
    "made": ({"type": "long", "logicalType": "timestamp-micros"}, None),
    "buyer": ("long", 7),
    "price": ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, Decimal("19.99")),
    "day": ({"type": "int", "logicalType": "date"}, date(2025, 1, 2)),
    "photo": ("bytes", b"\0\xff"),
    "code": ({"type": "string", "logicalType": "uuid"}, UUID(int=7)),
    "tags": ({"type": "array", "items": "string"}, ["gift"]),
    "sizes": ({"type": "map", "values": "long"}, {"a": 1}),
    "address": ({"type": "record", "name": "Address", "fields": [{"name": "city", "type": "string"}]}, {"city": "Ulm"}),
}
"""The Avro type of each field of an order, and its value in all orders."""


def publish_orders(client, minutes):
    """Publishes an order for each id, at the given minute."""
    fields = [{"name": name, "type": type} for name, (type, _) in FIELDS.items()]
    schema = Schema.avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))
    with client.producer("orders", schema=schema) as producer:
        for id, minute in minutes.items():
            own = {"id": id, "made": datetime(2025, 1, 2, 3, minute, 30, tzinfo=UTC)}
            producer.send({name: value for name, (_, value) in FIELDS.items()} | own)


def run(address, folder, file, dsn=""):
    command = [sys.executable, "-m", "magnetar", "run", file, "--no-wait", "--server", address]
    subprocess.run(command, cwd=folder, env=os.environ | CATALOG | {"DSN": dsn}, check=True)


def record(folder):
    (folder / "shop.py").write_text(SHOP)
    (folder / "mirror.py").write_text(MIRROR)
    with StandaloneServer(data_dir=folder / "data") as server, connect(server.address) as client:
        with client.producer("users") as producer:
            producer.send(b'{"id": 7, "zip": 10115}')
        publish_orders(client, {1: 0, 2: 1})
        client.admin.subscriptions.create("orders", "kept", start=EARLIEST)
        run(server.address, folder, "shop.py")
        with client.producer("users") as producer:
            producer.send(b'{"id": 7, "zip": 10115, "city": "Berlin"}')
        run(server.address, folder, "shop.py")
        with postgres_server() as postgres:
            run(server.address, folder, "mirror.py", postgres.dsn)
            lines = postgres.run("pg_dump", "--inserts", postgres.dsn).splitlines(keepends=True)
    (folder / "postgres.sql").write_text("".join(line for line in lines if not line.startswith(("--", "\\"))))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name, tarfile.open(sys.argv[1], "w:gz") as archive:
        record(Path(name))
        archive.add(name, ".", filter=lambda one: None if one.name.endswith(("/LOG", "__pycache__")) else one)
