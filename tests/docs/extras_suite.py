"""Each extra is installed alone from the wheel, outside the checkout, and runs its page: `make suite NAME=extras`.

The server beside a page comes from the checkout, as it would run on another host.
"""

import os
import shutil
import sys

import pytest
from dist import FIRST_PROGRAM, UV, run
from docs.manual import ROOT, blocks_of
from docs.test_examples import BIN, run_page, server  # noqa: F401
from layout.test_extras import COPY, PROJECT

from testing.ports import free_ports
from testing.postgres_server import PROGRAMS, postgres_server
from testing.tables import FILES, use_catalogue

PAGES = {
    "client": ("clients/python.md", "pyarrow"),
    "archive": ("clients/archive.md", "duckdb"),
    "celery": ("clients/celery.md",),
    "cron": ("clients/periodic.md",),
    "delta": ("pipelines/sinks.md",),
    "dlt": ("pipelines/dlt.md", "dlt[duckdb]"),
    "functions": ("pipelines/compose.md",),
    "gateway": ("operations/gateways.md",),
    "opentelemetry": ("clients/tracing.md", "opentelemetry-sdk"),
    "outbox": ("clients/outbox.md",),
    "pipelines": ("pipelines/querying.md",),
    "schemas": ("clients/schemas.md", "pydantic"),
    "server": ("topics/console.md",),
    "taskiq": ("clients/taskiq.md",),
}
"""For each extra, its page and the other packages that the page tells the reader to install."""

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    run(UV, "build", "--quiet", "--wheel", "--python", sys.executable, "--out-dir", folder, cwd=ROOT)
    return next(folder.glob("*.whl"))


@pytest.fixture(params=["lowest-direct", "highest"])
def install(request, wheel, tmp_path_factory):
    """Returns a function that installs extras, and returns the folder of the programs."""
    folder = tmp_path_factory.mktemp("venv")

    def installed(extras, *others):
        names = [name for name in extras.split(",") if name != "client"]
        pip = (UV, "pip", "install", "--quiet", "--python", folder)
        run(UV, "venv", "--quiet", "--python", sys.executable, folder)
        run(*pip, "--resolution", request.param, "-r", ROOT / "pyproject.toml", *(f"--extra={one}" for one in names))
        (folder / "versions.txt").write_text(run(UV, "pip", "freeze", "--quiet", "--python", folder))
        run(*pip, "--constraint", folder / "versions.txt", f"{wheel}[{','.join(names)}]" if names else wheel, *others)
        return folder / "bin"

    yield installed
    shutil.rmtree(folder)


@pytest.fixture
def page():
    """Gives the tests that run no whole page a server with a Kafka port."""
    return ROOT / "docs/clients/kafka.md"


@pytest.fixture
def cluster(request):
    return request.getfixturevalue("server")


@pytest.fixture
def shell(cluster, tmp_path):
    def output_of(programs, commands, **variables):
        variables |= {"PATH": f"{programs}:{PROGRAMS}:{os.environ['PATH']}", "MAGNETAR_SERVER": cluster["server"]}
        return run("bash", "-ec", commands, env=os.environ | variables, cwd=tmp_path)

    return output_of


def test_every_extra_for_users_is_covered():
    others = {"console", "django", "iceberg", "kafka", "postgres"}
    assert {*PAGES, *others, "dev", "docs", "test"} == {"client", *PROJECT["project"]["optional-dependencies"]}


@pytest.mark.parametrize("extra", PAGES)
class TestPages:
    @pytest.fixture
    def page(self, extra):
        return ROOT / "docs" / PAGES[extra][0]

    def test_the_page_runs(self, extra, page, install, cluster, tmp_path, tmp_path_factory):
        run_page(page, cluster, tmp_path, tmp_path_factory.mktemp("bin"), install(extra, *PAGES[extra][1:]))


def test_the_server_stores_a_message(install, tmp_path):
    run(install("server") / "python", "-I", "-c", FIRST_PROGRAM, cwd=tmp_path)


def test_the_console_lists_a_topic(install, shell):
    """The rest of the console's page starts a server."""
    [port] = free_ports(1)
    commands = f"""
        echo 1 | magnetar produce parcels
        magnetar console --port {port} >console.log & trap "kill $!" EXIT
        curl --silent --retry 9 --retry-connrefused http://127.0.0.1:{port}/topics
    """
    assert "parcels" in shell(install("console"), commands)


def test_iceberg_gets_a_row(install, shell, tmp_path, monkeypatch):
    use_catalogue(tmp_path, monkeypatch)
    table = FILES["iceberg"](tmp_path)
    (tmp_path / "orders.py").write_text(COPY.format(kind="iceberg", sink=table.source))
    commands = """echo '{"id": 1}' | magnetar produce orders; magnetar run orders.py --no-wait"""
    shell(install("iceberg", "pyiceberg[sql-sqlite]"), commands)
    assert table.ids() == [1]


def test_postgres_is_mirrored(install, shell, tmp_path):
    """The page copies the mirrored table to Delta, and so needs that extra too."""
    *blocks, stop = blocks_of(ROOT / "docs/pipelines/postgres.md")
    blocks += [*blocks_of(ROOT / "docs/pipelines/postgres-copy.md"), stop]
    text = {kind: "".join(one.text for one in blocks if one.language == kind) for kind in ("python", "sh", "text")}
    (tmp_path / "copy_items.py").write_text(text["python"])
    with postgres_server(options="-c wal_level=logical") as postgres:
        postgres.execute("CREATE DATABASE shop")
        printed = shell(install("postgres,delta"), text["sh"], PGHOST=postgres.host, PGUSER="postgres")
    assert printed.startswith(text["text"])


def test_a_cluster_is_checked_before_a_migration(install, shell, cluster):
    """The rest of the migration page needs Kafka. Here a Kafka port stands in for the old cluster."""
    [port] = free_ports(1)
    commands = f"""
        magnetar topics create parcels --partitions 1 >&2
        seq 37 | magnetar produce parcels >&2
        {BIN}/magnetar standalone --port 0 --http-port 0 --no-console --kafka-port {port} --output json >new.json &
        trap "kill $!; wait" EXIT
        timeout 60 sh -c 'until [ -s new.json ]; do sleep 0.1; done'
        magnetar kafka compare {cluster["kafka"]} --new-servers 127.0.0.1:{port} --before
    """
    assert "37 messages" in shell(install("kafka"), commands)
