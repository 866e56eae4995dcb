"""`magnetar standalone`: its refusals and its end. Real processes, ended by their ids."""

import asyncio
import http.client
import json
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie.metrics import BookieMetrics
from magnetar.cli.servers.role_process import announcing
from magnetar.client import MessageTooLarge
from magnetar.client.sync import connect
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.repair.metrics import RepairMetrics
from magnetar.roles import standalone
from magnetar.roles.errors import StandaloneError
from magnetar.roles.standalone import Standalone, bookie_count, run_standalone
from magnetar.shard.metrics import BrokerMetrics

Start = Callable[..., tuple[Any, dict[str, Any]]]


@pytest.fixture
def start(magnetar: Any) -> Iterator[Start]:
    """Starts a standalone on free ports; returns it and its ready line. Those that still run are killed at the end."""
    servers = []

    def start_one(folder: Path, *options: object) -> tuple[Any, dict[str, Any]]:
        server = magnetar.start(*ARGUMENTS, "--data-dir", folder, *options)
        servers.append(server)
        line = server.process.stdout.readline()
        assert line, server.end(None).err
        return server, json.loads(line)

    yield start_one
    for server in servers:
        server.kill()
        for pipe in (server.process.stdin, server.process.stdout, server.process.stderr):
            pipe.close()


ARGUMENTS = ("standalone", "--port", 0, "--http-port", 0, "--output", "json")


def refused(magnetar: Any, folder: Path | str, *words: str, options: tuple[object, ...] = ()) -> bool:
    return bool(magnetar.run(*ARGUMENTS, "--data-dir", folder, *options).is_refused(1, *words))


def send(magnetar: Any, where: dict[str, Any], rows: bytes) -> None:
    ran = magnetar.call("produce", "t", "--server", where["server"], input=rows)
    assert ran.code == 0, ran.err


def read(magnetar: Any, where: dict[str, Any], *options: str) -> str:
    ran = magnetar.call(
        "consume", "t", "--subscription", "s", "--from", "earliest", "--server", where["server"], *options
    )
    assert ran.code == 0, ran.err
    return str(ran.out)


def test_a_backup_that_was_copied_over_newer_data_is_refused_with_advice_that_works(
    magnetar: Any, start: Start, tmp_path: Path
) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    for rows in (b"a\n", b"b\n"):
        server, where = start(data)
        send(magnetar, where, rows)
        assert server.end().code == 0
        if not backup.exists():
            shutil.copytree(data, backup)
    shutil.copytree(backup, data, dirs_exist_ok=True)
    assert refused(magnetar, data, "copy the backup into an empty directory")
    _, where = start(shutil.copytree(backup, tmp_path / "empty"))
    assert read(magnetar, where, "--no-wait") == "a\n"


@pytest.mark.parametrize("sign", [signal.SIGINT, signal.SIGTERM])
def test_it_stops_cleanly_and_the_data_stays(magnetar: Any, start: Start, tmp_path: Path, sign: int) -> None:
    server, where = start(tmp_path, "--bookies", 3)
    assert set(where) == {"server", "http", "data_dir", "bookies"}
    assert (where["bookies"], where["data_dir"]) == (3, str(tmp_path))
    send(magnetar, where, b"a\nb\n")
    assert read(magnetar, where, "--count", "1") == "a\n"
    ended = server.end(sign)
    assert (ended.code, ended.out, ended.err) == (0, "", "")
    # It starts the bookies of the data directory.
    server, where = start(tmp_path)
    assert where["bookies"] == 3
    assert read(magnetar, where, "--no-wait") == "b\n"


def test_a_browser_that_shows_it_does_not_delay_its_end(start: Start, tmp_path: Path) -> None:
    server, _ = start(tmp_path, "--console")
    address = server.process.stderr.readline().decode().split()[-1]
    browser = http.client.HTTPConnection(address.removeprefix("http://"), timeout=40)
    page, deadline_s = b"", time.monotonic() + 40
    while b"broker0" not in page:  # A page waits only a second for the cluster's response.
        assert time.monotonic() < deadline_s, page
        browser.request("GET", "/brokers")
        page = browser.getresponse().read()  # The connection stays open.
    ended = server.end(signal.SIGINT)
    browser.close()
    assert (ended.code, ended.out, ended.err) == (0, "", "")


def test_what_was_acknowledged_survives_a_sigkill(magnetar: Any, start: Start, tmp_path: Path) -> None:
    server, where = start(tmp_path, "--bookies", 3)
    rows = "".join(f"row {number}\n" for number in range(3000))
    send(magnetar, where, rows.encode())
    assert read(magnetar, where, "--count", "1000") == "".join(f"row {number}\n" for number in range(1000))
    server.kill()
    server, where = start(tmp_path)
    assert read(magnetar, where, "--no-wait") == "".join(f"row {number}\n" for number in range(1000, 3000))


def families_of_all_roles_but_metadata() -> list[str]:
    registry = CollectorRegistry()
    BookieMetrics(registry, "bookie0")
    BrokerMetrics(registry)
    LedgerMetrics.of(registry)
    RepairMetrics.of(registry)
    return [family.name + "_total" * (family.type == "counter") for family in registry.collect()]


def test_it_serves_http_and_keeps_a_second_one_out(magnetar: Any, start: Start, tmp_path: Path) -> None:
    server, where = start(tmp_path)
    for path, words in (("livez", b'"ok": true'), ("readyz", b'"ok": true'), ("metrics", b"magnetar_")):
        with urllib.request.urlopen(f"{where['http']}/{path}", timeout=10) as response:
            assert words in response.read()
    families = families_of_all_roles_but_metadata()
    with urllib.request.urlopen(f"{where['http']}/metrics", timeout=10) as response:
        shown = response.read().decode()
    assert [name for name in families if f"# TYPE {name} " not in shown] == []
    assert refused(magnetar, tmp_path, str(tmp_path), "another process", "another data directory")
    # The first one did not notice.
    send(magnetar, where, b"still here\n")
    assert server.end().code == 0


def test_it_registers_the_advertised_address(magnetar: Any, start: Start, tmp_path: Path) -> None:
    _, where = start(tmp_path, "--advertise", "host7.example:7650")
    ran = magnetar.call("brokers", "list", "--output", "json", "--server", where["server"])
    assert [one["address"] for one in json.loads(ran.out)] == ["host7.example:7650"]


def test_a_port_in_use_is_named(magnetar: Any, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        assert refused(magnetar, tmp_path / "a", str(port), options=("--port", port))
        assert refused(magnetar, tmp_path / "b", str(port), options=("--http-port", port))
    # The refused start has left nothing that prevents another one.
    assert refused(magnetar, tmp_path / "a", "999.999.999.999", options=("--host", "999.999.999.999", "--insecure"))


def test_a_directory_that_cannot_be_used_is_named(magnetar: Any, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("not a directory")
    for folder in (file, file / "below", Path("/proc/magnetar")):
        assert refused(magnetar, folder, f"cannot use {folder}", "choose another --data-dir")


@pytest.fixture(scope="module")
def stopped(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a standalone that was stopped; tests damage a copy of it."""
    folder = tmp_path_factory.mktemp("stopped")
    server = magnetar.start(*ARGUMENTS, "--data-dir", folder)
    try:
        send(magnetar, json.loads(server.process.stdout.readline()), b"a\n")
    finally:
        assert server.end().code == 0
    return folder


def test_a_bookie_whose_directory_was_lost_is_refused(magnetar: Any, stopped: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(stopped, tmp_path / "copy")
    shutil.rmtree(folder / "bookie0")
    assert refused(magnetar, folder, "bookie0", "disk was lost or swapped")


def test_a_lost_bookie_starts_empty_with_repair_bookie_and_the_others_have_the_data(
    magnetar: Any, start: Start, tmp_path: Path
) -> None:
    server, where = start(tmp_path, "--bookies", 3)
    send(magnetar, where, b"a\nb\n")
    assert server.end().code == 0
    shutil.rmtree(tmp_path / "bookie2")
    # It is the last one, so its missing directory is only noticed by the metadata.
    assert refused(magnetar, tmp_path, "disk was lost or swapped", "--repair-bookie bookie2")
    assert refused(magnetar, tmp_path, "no bookie bookie7", options=("--repair-bookie", "bookie7"))
    server, where = start(tmp_path, "--repair-bookie", "bookie2")
    assert where["bookies"] == 3
    send(magnetar, where, b"c\n")
    assert read(magnetar, where, "--count", "2") == "a\nb\n"
    server.kill()
    server, where = start(tmp_path)
    assert read(magnetar, where, "--no-wait") == "c\n"


def test_a_bookie_of_another_cluster_is_refused(magnetar: Any, start: Start, stopped: Path, tmp_path: Path) -> None:
    server, _ = start(tmp_path / "other")
    assert server.end().code == 0
    shutil.rmtree(tmp_path / "other" / "bookie0")
    shutil.copytree(stopped / "bookie0", tmp_path / "other" / "bookie0")
    assert refused(magnetar, tmp_path / "other", "another cluster")


def test_a_damaged_store_is_refused_and_not_started_empty(magnetar: Any, stopped: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(stopped, tmp_path / "copy")
    [current] = (folder / "bookie0" / "store").rglob("CURRENT")
    current.write_bytes(b"garbage\n")
    assert refused(magnetar, folder, "the store is damaged", "bookie0")


def test_damaged_metadata_is_refused_and_not_started_empty(magnetar: Any, stopped: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(stopped, tmp_path / "copy")
    (folder / "metadata.sqlite").write_bytes(b"garbage" * 1000)
    assert refused(magnetar, folder, "metadata.sqlite", "not a database")


def test_fewer_bookies_than_hold_data_are_refused(tmp_path: Path) -> None:
    assert bookie_count(tmp_path, None) == 1
    assert bookie_count(tmp_path, 3) == 3
    for name in ("bookie0", "bookie1", "bookie1.old", "other"):
        (tmp_path / name).mkdir()
    assert bookie_count(tmp_path, None) == 2
    assert bookie_count(tmp_path, 2) == 2
    with pytest.raises(StandaloneError, match="holds the data of 2 bookies: start with --bookies 2 or more"):
        bookie_count(tmp_path, 1)


def test_a_signal_during_the_start_ends_it(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    async def stopped(main: Callable[[asyncio.Event], Awaitable[None]]) -> None:
        stop = asyncio.Event()
        stop.set()
        await main(stop)

    monkeypatch.setattr(standalone, "configure_server_logging", lambda: None)
    monkeypatch.setattr(standalone.lifecycle, "run", lambda main: asyncio.run(stopped(main)))
    run_standalone(Standalone(tmp_path, port=0), lambda where: pytest.fail("it went on"))


def test_it_does_not_blame_its_directory_if_the_reader_of_its_address_has_gone(magnetar: Any, tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    server = magnetar.start(*ARGUMENTS, "--data-dir", tmp_path, stdout=writing)
    os.close(writing)
    ended = server.end(None)
    assert (ended.code, ended.err) == (0, "")


def test_a_server_also_serves_with_a_full_disk_under_its_output(monkeypatch: pytest.MonkeyPatch) -> None:
    with Path("/dev/full").open("w") as full:  # Closing it would fail if something was left to write.
        monkeypatch.setattr("sys.stdout", full)
        with announcing():
            print("serves at 127.0.0.1:7650")


def test_without_the_server_packages_the_command_says_what_to_install() -> None:
    program = (
        "import sys; sys.modules['structlog'] = None; from magnetar.cli.verbs import run_command_line; "
        "sys.exit(run_command_line(['standalone']))"
    )
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ran.returncode == 1
    assert ran.stderr.startswith(f"magnetar: the server is not installed, run: {sys.executable} -m pip install ")
    assert ran.stderr.endswith("[server]; missing=`structlog`\n") or "[server]'; missing=" in ran.stderr


def test_a_standalone_whose_metadata_database_failed_ends_to_be_restarted(
    magnetar: Any, start: Start, tmp_path: Path
) -> None:
    server, where = start(tmp_path)
    # Writes to its disk fail from now on.
    resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (0, 0))
    assert magnetar.call("topics", "create", "t", "--server", where["server"], "--timeout", 2).code
    ended = server.end(None)
    assert ended.code == 1
    assert ended.err.splitlines()[-1].startswith("magnetar: the metadata database failed: restart the process: ")
    _, where = start(tmp_path)
    assert magnetar.call("topics", "create", "t", "--server", where["server"]).code == 0


def test_kafka_clients_connect_to_a_port_of_their_own(start: Start, tmp_path: Path) -> None:
    from confluent_kafka.admin import AdminClient

    _server, where = start(tmp_path, "--kafka-port", 0)
    found = AdminClient({"bootstrap.servers": where["kafka"]}).list_topics(timeout=10)
    assert [f"{node.host}:{node.port}" for node in found.brokers.values()] == [where["kafka"]]


def test_a_topic_that_only_kafka_clients_read_is_no_problem(start: Start, tmp_path: Path, magnetar: Any) -> None:
    from confluent_kafka import Consumer, TopicPartition

    _server, where = start(tmp_path, "--kafka-port", 0)
    assert magnetar.call("topics", "create", "t", "--partitions", "1", "--server", where["server"]).code == 0
    consumer = Consumer({"bootstrap.servers": where["kafka"], "group.id": "billing"})
    consumer.commit(offsets=[TopicPartition("t", 0, 0)], asynchronous=False)
    consumer.close()
    assert magnetar.call("why", "t", "--server", where["server"]).out == (
        "billing: a group of Kafka clients; `magnetar subscriptions describe t billing` shows its lag\n"
    )


def test_set_reaches_the_settings_of_the_broker(magnetar, start, tmp_path):
    _, where = start(tmp_path, "--set", "max_message_bytes=1KiB", "--set", "id=other")
    ran = magnetar.call("brokers", "list", "--output", "json", "--server", where["server"])
    assert '"other"' in ran.out
    with connect(where["server"]) as client, client.producer("t") as producer, pytest.raises(MessageTooLarge):
        producer.send(os.urandom(2 << 20))


@pytest.mark.parametrize(
    ("assignment", "words"),
    [
        ("segment_byte=1", "did you mean segment_bytes"),
        ("cluster=other", "remove --set cluster"),
        ("ensemble_size=3", "--bookies 3"),
        ("audit_file=/proc/none/audit", "cannot write the audit log"),
    ],
)
def test_set_is_rejected_with_a_remedy_if_it_cannot_work(magnetar, tmp_path, assignment, words):
    assert refused(magnetar, tmp_path, words, options=("--set", assignment))


WITHOUT_LINUX_CALLS = """
import os, sys
del os.posix_fallocate, os.fdatasync
from magnetar.roles import child
child.sys = type("OtherSystem", (), {"platform": "darwin"})
"""
KILLED_PARENT = """
import os
from magnetar.client.sync import connect
from magnetar.client.testing import standalone
with standalone() as address, connect(address) as client, client.producer("t") as producer:
    producer.send(b"x")
    print(address, flush=True)
    os._exit(0)
"""


def test_it_serves_and_exits_with_its_parent_without_the_calls_that_macos_lacks(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_LINUX_CALLS)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "TMPDIR": str(tmp_path)}
    ran = subprocess.run([sys.executable, "-c", KILLED_PARENT], env=environment, stdout=subprocess.PIPE, check=True)
    host, _, port = ran.stdout.decode().strip().rpartition(":")
    while True:  # The test's timeout limits this loop.
        with socket.socket() as probe:
            if probe.connect_ex((host, int(port))):
                break
        time.sleep(0.1)
