"""Each extra has all that its first use needs, and stays small: it is used where nothing else can be imported."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path

import pyarrow as pa
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from magnetar.client.sync import connect
from testing.forked_standalone import standalone
from testing.postgres_server import PROGRAMS, postgres_server
from testing.tables import FILES, Table, postgres_table, use_catalogue

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
RUN_S = 90.0

SIZE_MB_MAX = {"": 90, "gateway": 100, "pipelines": 350, "postgres": 370, "iceberg": 430, "delta": 500, "dlt": 150}
SIZE_MB_MAX |= {"cron": 90, "opentelemetry": 95, "taskiq": 130, "kafka": 130, "django": 130, "celery": 130}
"""Of the installed files. Without an extra: the client and the command."""

COPY = """
from magnetar.pipelines import *

pipeline = Pipeline("to-{kind}")
pipeline.each("orders", to={sink}, name="copy")(lambda row: row)
"""

GATEWAY = """
import http.client, sys
from magnetar.cli.servers.gateway import GatewayServer, Settings

gateway = GatewayServer(Settings(sys.argv[1], port=0))
connection = http.client.HTTPConnection(gateway.start().http.removeprefix("http://"))
connection.request("POST", "/v1/topics/public/default/hooks/messages", b"hello")
assert connection.getresponse().status == 200
gateway.stop()
"""

DLT = """
import dlt
from magnetar.pipelines.dlt import rows, topics

dlt.pipeline("crm", destination=topics("crm-")).run([{"id": 7}], table_name="people", primary_key="id")
assert [row["id"] for row in rows("crm-people")] == [7]
"""

FIRST_USES = {
    "kafka": "import magnetar.cli.kafka.recipes, magnetar.cli.kafka.subcommand",
    "cron": """
from magnetar.client.sync import connect

with connect() as client, client.periodic("ticks", name="t", cron="* * * * *"), client.reader("ticks") as reader:
    assert reader.receive(60).key == "t"
""",
    "opentelemetry": """
from magnetar.integrations import tracing
from magnetar.client.sync import connect

tracing.instrument()
with connect() as client, client.producer("traced") as producer:
    producer.send(b"without an SDK")
""",
    "django": """
from magnetar.integrations.django import client
import django.conf, django.core.management

django.conf.settings.configure(
    INSTALLED_APPS=["magnetar.integrations.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
import magnetar.integrations.django.tasks
django.core.management.call_command("migrate")
django.core.management.call_command("magnetar_relay", "--no-wait", "--http-port", "0")
""",
    "celery": """
import sys
import magnetar.integrations.celery
from celery import Celery

assert Celery(broker="magnetar://localhost").connection_for_write().transport.driver_type == "magnetar"
assert "grpc" not in sys.modules
""",
    "taskiq": """
import asyncio
from magnetar.integrations.taskiq import MagnetarBroker

async def main(broker):
    await broker.startup()
    await broker.register_task(lambda: None, "nothing").kiq()
    await broker.shutdown()

asyncio.run(main(MagnetarBroker()))
""",
}


def requirements(name: str, extra: str) -> Iterator[Requirement]:
    """What a distribution asks for on this machine: by itself, or for an extra."""
    if name == "magnetar":
        project = PROJECT["project"]
        yield from map(Requirement, project["optional-dependencies"][extra] if extra else project["dependencies"])
        return
    for one in map(Requirement, distribution(name).requires or []):
        if one.marker is None or one.marker.evaluate({"extra": extra}):
            yield one


def installed_by(*asked: str) -> set[str]:
    """The distributions that `pip install` brings for these, but the project itself."""
    found, left = set[tuple[str, str]](), [Requirement(one) for one in asked]
    while left:
        one = left.pop()
        for extra in ("", *one.extras):
            if (known := (canonicalize_name(one.name), extra)) not in found:
                found.add(known)
                left += requirements(*known)
    return {name for name, _ in found} - {"magnetar"}


def install(names: set[str], folder: Path) -> int:
    """Links their files into a folder. Returns their size in bytes."""
    size_bytes = 0
    for path in (path for name in names for path in distribution(name).files or []):
        file = Path(str(path.locate()))
        if ".." in path.parts or not file.exists():  # A command, or compiled by another Python.
            continue
        link = folder / path
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(file)
        size_bytes += 0 if path.suffix == ".pyc" else file.stat().st_size
    return size_bytes


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with standalone() as address:
        with connect(address) as client, client.producer("orders") as producer:
            producer.send(b'{"id": 1}')
        yield address


class Environment:
    """One in which nothing but this extra is installed."""

    def __init__(self, folder: Path, server: str, extra: str) -> None:
        self._packages, self._folder = folder / "packages", folder
        extras = {"iceberg": ("magnetar[iceberg]", "pyiceberg[sql-sqlite]")}.get(extra, (f"magnetar[{extra}]",))
        self.size_mb = install(installed_by(*extras if extra else ("magnetar",)), self._packages) / 1e6
        own = [str(ROOT / name) for name in PROJECT["tool"]["hatch"]["build"]["dev-mode-dirs"]]
        self._variables = {
            "MAGNETAR_SERVER": server, "PYTHONPATH": os.pathsep.join([*own, str(self._packages)]), "HOME": str(folder),
            "RUNTIME__DLTHUB_TELEMETRY": "false",
        }  # fmt: skip

    def run(self, *arguments: object) -> str:
        """What Python prints, without the packages of this test."""
        command = [sys.executable, "-S", *map(str, arguments)]
        ran = subprocess.run(
            command, env=os.environ | self._variables, cwd=self._folder, capture_output=True, text=True, timeout=RUN_S
        )
        assert ran.returncode == 0, ran.stderr[-3000:]
        return ran.stdout


@pytest.fixture
def environment(request: pytest.FixtureRequest, tmp_path: Path, server: str) -> Environment:
    made = Environment(tmp_path, server, request.param)
    assert made.size_mb < SIZE_MB_MAX[request.param]
    return made


@pytest.mark.parametrize("environment", [""], indirect=True)
def test_the_client_and_the_command_need_no_extra(environment: Environment) -> None:
    assert environment.run("-m", "magnetar", "read", "orders") == '{"id": 1}\n'


@pytest.mark.parametrize(
    ("environment", "kind"),
    [("pipelines", "duckdb"), ("delta", "delta"), ("iceberg", "iceberg")],
    indirect=["environment"],
)
def test_a_pipeline_writes_its_first_table(
    environment: Environment, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_catalogue(tmp_path, monkeypatch)
    if kind == "iceberg":
        make_partitioned()
    copied(environment, FILES[kind](tmp_path), tmp_path)


@pytest.mark.system
@pytest.mark.parametrize("environment", ["postgres"], indirect=True)
def test_a_pipeline_writes_its_first_table_in_postgresql(environment: Environment, tmp_path: Path) -> None:
    if PROGRAMS is None:
        pytest.skip("needs Debian's `postgresql`")
    with postgres_server() as postgres:
        copied(environment, postgres_table(postgres), tmp_path)


def make_partitioned() -> None:
    """As most tables of Iceberg are."""
    from pyiceberg.catalog import load_catalog
    from pyiceberg.transforms import BucketTransform

    catalog = load_catalog()
    catalog.create_namespace("shop")
    with catalog.create_table("shop.orders", pa.schema([("id", pa.int64())])).update_spec() as partitions:
        partitions.add_field("id", BucketTransform(4), "part")


def copied(environment: Environment, table: Table, folder: Path) -> None:
    (folder / "orders.py").write_text(COPY.format(kind=type(table.sink).__name__, sink=table.source))
    environment.run("-m", "magnetar", "run", "orders.py", "--no-wait")
    assert table.ids() == [1]


@pytest.mark.parametrize("environment", ["gateway"], indirect=True)
def test_a_gateway_publishes(environment: Environment, server: str) -> None:
    environment.run("-c", GATEWAY, server)


@pytest.mark.parametrize("environment", ["dlt"], indirect=True)
def test_dlt_loads_into_topics_and_out_of_them(environment: Environment) -> None:
    environment.run("-c", DLT)


@pytest.mark.parametrize(("environment", "program"), FIRST_USES.items(), ids=FIRST_USES, indirect=["environment"])
def test_an_extra_of_the_client_has_all_that_it_needs(environment: Environment, program: str) -> None:
    environment.run("-c", program)


@pytest.mark.parametrize("environment", [""], indirect=True)
def test_a_missing_extra_of_the_client_is_named(environment: Environment) -> None:
    for extra, program in FIRST_USES.items():
        with pytest.raises(AssertionError, match=rf"install magnetar\[{extra}\]"):
            environment.run("-c", program)
