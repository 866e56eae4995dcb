"""The roles as processes: their ready lines, refusals and ends."""

import asyncio
import json
import os
import re
import resource
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from magnetar.client.sync import connect
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.store import MetadataUnavailable, Put
from magnetar.node.settings import BrokerSettings
from magnetar.roles import workers
from magnetar.roles.process import RoleError, http_for_others
from magnetar.roles.workers import Worker, worker_assignments
from testing.suspend import suspend

PATIENCE_S = 40.0


def options(*assignments: object) -> list[str]:
    """Settings of a role on free ports; later ones go before earlier ones."""
    return ["--output", "json", *(f"--set={one}" for one in ("listen=127.0.0.1:0", *assignments))]


class Roles:
    """Starts roles and reads their ready lines; those that still run are killed at the end."""

    def __init__(self, magnetar: Any) -> None:
        self._magnetar = magnetar
        self._started: list[Any] = []

    def start(self, role: str, *assignments: object, more: tuple[object, ...] = ()) -> tuple[Any, dict[str, Any]]:
        started = self._magnetar.start(role, *options(*assignments), *more)
        self._started.append(started)
        return started, self.line(started)

    def start_silently(self, role: str, *assignments: object) -> Any:
        started = self._magnetar.start(role, *options(*assignments))
        self._started.append(started)
        return started

    def line(self, started: Any) -> dict[str, Any]:
        line = started.process.stdout.readline()
        assert line, started.end(None).err
        return dict(json.loads(line))

    def refused(self, role: str, *assignments: object, words: tuple[str, ...], more: tuple[object, ...] = ()) -> bool:
        return bool(self._magnetar.run(role, *options(*assignments), *more).is_refused(1, *words))

    def end(self) -> None:
        for started in self._started:
            started.kill()
            for pipe in (started.process.stdin, started.process.stdout, started.process.stderr):
                pipe.close()


@pytest.fixture
def roles(magnetar: Any) -> Iterator[Roles]:
    roles = Roles(magnetar)
    yield roles
    roles.end()


@pytest.fixture(scope="module")
def metadata(magnetar: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """The ready line of a metadata server, and `url`: the setting with which other roles find it."""
    roles = Roles(magnetar)
    try:
        _, line = roles.start("metadata", f"data_dir={tmp_path_factory.mktemp('metadata')}")
        yield {**line, "url": f"metadata=etcd://{line['address']}"}
    finally:
        roles.end()


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.05)


# --- settings ---


def test_every_setting_is_shown_with_where_it_came_from(magnetar: Any, tmp_path: Path) -> None:
    file = tmp_path / "bookie.toml"
    file.write_text('id = "b7"\n')
    shown = magnetar.call("bookie", "--config", file, "--print-config", *options("data_dir=/data"))
    assert (shown.code, shown.err) == (0, "")
    parsed = json.loads(shown.out)
    assert parsed["role"] == "bookie"
    assert parsed["settings"]["id"] == {"value": "b7", "source": str(file)}
    assert parsed["settings"]["data_dir"] == {"value": "/data", "source": "--set"}
    assert parsed["settings"]["lease_s"] == {"value": 5.0, "source": "default"}
    table = magnetar.call("broker", "--set", "id=b", "--print-config").out.splitlines()
    assert table[0].split() == ["setting", "value", "from"]
    assert ["id", "b", "--set"] in [line.split() for line in table]


def test_the_environment_of_a_role_is_read_and_its_unknown_keys_refused(
    magnetar: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(magnetar.environment, "MAGNETAR_BROKER__ID", "from-environment")
    shown = json.loads(magnetar.call("broker", "--print-config", "--output", "json").out)["settings"]
    assert shown["id"] == {"value": "from-environment", "source": "MAGNETAR_BROKER__ID"}
    monkeypatch.setitem(magnetar.environment, "MAGNETAR_BROKER__SEGMENT_BYTE", "1")
    refused = magnetar.call("broker", "--print-config")
    assert refused.is_refused(2, "MAGNETAR_BROKER__SEGMENT_BYTE", "did you mean segment_bytes?")


def test_settings_are_shown_without_the_secrets_in_the_files_that_they_name(magnetar: Any, tmp_path: Path) -> None:
    for name in ("tls.key", "tls.crt", "ca.crt", "metrics.token", "jwks.json"):
        (tmp_path / name).write_text("marked-secret")
    files = options(
        "id=b",
        f"tls_dir={tmp_path}",
        f"metrics_token_file={tmp_path}/metrics.token",
        "jwt_issuer=https://id.example",
        "jwt_audience=production",
        f"jwt_keys={tmp_path}/jwks.json",
    )
    for output in ("table", "json"):
        shown = magnetar.call("broker", "--print-config", "--output", output, *files)
        assert (shown.code, shown.err) == (0, "")
        assert f"{tmp_path}/metrics.token" in shown.out
        assert "marked-secret" not in shown.out


# --- the metadata store ---


def test_a_metadata_store_that_is_not_there_is_named_after_a_bounded_wait(roles: Roles, refusing_address: str) -> None:
    words = (
        refusing_address,
        "nothing listens there",
        "does not respond",
        "magnetar metadata",
        "--set metadata=etcd://HOST:PORT",
    )
    url = f"metadata=etcd://{refusing_address}"
    assert roles.refused("broker", "id=b", url, "metadata_wait_s=1", words=words)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        words = (address, refusing_address, "does not respond")
        urls = f"metadata=etcd://{address},{refusing_address}"
        assert roles.refused("bookie", "id=b", "data_dir=/never/made", urls, "metadata_wait_s=1", words=words)
    assert not Path("/never").exists()


def test_a_role_that_waits_for_its_metadata_store_can_be_stopped(roles: Roles, refusing_address: str) -> None:
    waiting = roles.start_silently("broker", "id=b", f"metadata=etcd://{refusing_address}", "http_listen=127.0.0.1:0")
    # It handles signals as soon as it looks for the store.
    until(lambda: os.path.exists(f"/proc/{waiting.process.pid}/task") and catches(waiting.process.pid, signal.SIGTERM))
    ended = waiting.end(signal.SIGTERM)
    assert (ended.code, ended.out) == (0, "")


def catches(pid: int, number: signal.Signals) -> bool:
    status = Path(f"/proc/{pid}/status").read_text()
    caught = next(line for line in status.splitlines() if line.startswith("SigCgt:"))
    return bool(int(caught.split()[1], 16) & 1 << (number - 1))


def test_a_server_that_is_no_metadata_store_is_named(roles: Roles, metadata: dict[str, Any], tmp_path: Path) -> None:
    # The HTTP of a role, and the gRPC of a bookie.
    _, bookie = roles.start("bookie", "id=foreign", f"data_dir={tmp_path}", metadata["url"])
    for address in (metadata["http"], bookie["address"]):
        words = (address, "no endpoint can serve as metadata store", "not an etcd", "--set metadata=etcd://HOST:PORT")
        assert roles.refused("broker", "id=b", f"metadata=etcd://{address}", words=words)


def test_a_store_of_another_cluster_is_refused_without_new_cluster(
    roles: Roles, metadata: dict[str, Any], tmp_path: Path
) -> None:
    first, _ = roles.start("bookie", "id=joins", f"data_dir={tmp_path / 'joins'}", metadata["url"])
    assert first.end(signal.SIGTERM).code == 0
    words = ("belongs to another cluster", "--set cluster=magnetar", "--set new_cluster=true")
    assert roles.refused("broker", "id=b", "cluster=magentar", metadata["url"], words=words)
    _, line = roles.start(
        "bookie", "id=joins", "cluster=second", "new_cluster=true", f"data_dir={tmp_path / 'second'}", metadata["url"]
    )
    assert line["cluster"] == "second"
    # Now the cluster exists, and needs no `new_cluster` to be joined. A data directory stays with its own cluster.
    words = ("data directory", "another cluster", "of the same cluster")
    arguments = ("id=other", "cluster=second", f"data_dir={tmp_path / 'joins'}", metadata["url"])
    assert roles.refused("bookie", *arguments, words=words)


# --- ids, directories, ports ---


def test_a_second_broker_of_one_id_waits_one_lease_and_is_refused(roles: Roles, metadata: dict[str, Any]) -> None:
    first, line = roles.start("broker", "id=twin", metadata["url"])
    second = roles.start_silently("broker", "id=twin", metadata["url"])
    waits = json.loads(second.process.stderr.readline())
    assert "the id is still registered, possibly by a killed process" in waits["event"]
    assert (waits["key"], waits["wait_s"]) == ("/magnetar/magnetar/brokers/twin", 7.5)
    words = ("id is in use by a running process", "stop it or choose another id", "twin")
    assert second.end(None).is_refused(1, *words)
    assert json.loads(fetch(line["http"], "readyz")[1]) == {"ok": True, "problems": []}
    assert first.end(signal.SIGTERM).code == 0
    # The id of a killed broker is free after its lease.
    killed, _ = roles.start("broker", "id=twin", "lease_s=1", metadata["url"])
    killed.kill()
    roles.start("broker", "id=twin", metadata["url"])


def test_a_bookie_is_one_process_with_its_own_directory(roles: Roles, metadata: dict[str, Any], tmp_path: Path) -> None:
    own = f"data_dir={tmp_path / 'own'}"
    first, _ = roles.start("bookie", "id=one", own, metadata["url"])
    assert roles.refused("bookie", "id=one", own, metadata["url"], words=("another process uses", "own"))
    words = ("is empty", "`one` is registered with another directory", "choose another id", "--repair-bookie one")
    assert roles.refused("bookie", "id=one", f"data_dir={tmp_path / 'new'}", metadata["url"], words=words)
    assert first.end(signal.SIGTERM).code == 0
    words = ("belongs to bookie `one`", "use its own directory")
    assert roles.refused("bookie", "id=two", own, metadata["url"], words=words)


def test_a_bookie_whose_disk_was_lost_starts_empty_with_repair_bookie(
    roles: Roles, metadata: dict[str, Any], tmp_path: Path
) -> None:
    settings = ("id=lost", f"data_dir={tmp_path / 'lost'}", metadata["url"])
    first, _ = roles.start("bookie", *settings)
    assert first.end(signal.SIGTERM).code == 0
    assert roles.refused("bookie", *settings, words=("has changed nothing",), more=("--repair-bookie", "lost"))
    shutil.rmtree(tmp_path / "lost")
    assert roles.refused("bookie", *settings, words=("disk was lost", "--repair-bookie lost"))
    words = ("names another bookie", "give it the id")
    assert roles.refused("bookie", *settings, words=words, more=("--repair-bookie", "b"))
    unknown = ("id=never", f"data_dir={tmp_path / 'lost'}", metadata["url"])
    assert roles.refused("bookie", *unknown, words=("no bookie never",), more=("--repair-bookie", "never"))
    roles.start("bookie", *settings, more=("--repair-bookie", "lost"))


def test_a_directory_that_cannot_be_used_is_named(roles: Roles, metadata: dict[str, Any], tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("not a directory")
    for folder in (file, Path("/proc/magnetar")):
        words = (str(folder), "data directory", "choose another")
        assert roles.refused("bookie", "id=unwritable", f"data_dir={folder}", metadata["url"], words=words)
        assert roles.refused("metadata", f"data_dir={folder}", words=words)


def test_a_port_in_use_is_named(roles: Roles, metadata: dict[str, Any], tmp_path: Path) -> None:
    data_dir = f"data_dir={tmp_path}"
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        ports = (f"listen={address}", "http_listen=127.0.0.1:0")
        words = (address, "cannot listen", "choose another")
        assert roles.refused("metadata", f"data_dir={tmp_path / 'unmade'}", *ports, words=words)
        assert not (tmp_path / "unmade").exists()
        assert roles.refused("broker", "id=b", metadata["url"], *ports, words=words)
        assert roles.refused("bookie", "id=b", data_dir, metadata["url"], *ports, words=words)
        assert roles.refused("broker", "id=b", metadata["url"], f"http_listen={address}", words=words)


def test_listening_for_other_hosts_needs_an_address_for_them_and_security(
    roles: Roles, metadata: dict[str, Any]
) -> None:
    everywhere = ("id=open", "listen=0.0.0.0:0", "http_listen=127.0.0.1:0", metadata["url"])
    words = ("every interface", "--set advertised_address=HOST:PORT")
    assert roles.refused("broker", *everywhere, words=words)
    words = ("--set internal_listen=", "magnetar broker --insecure", "ports=`0.0.0.0:0`")
    assert roles.refused("broker", *everywhere, "advertised_address=host7.example:7650", words=words)


# --- stopping ---


def fetch(address: str, path: str) -> tuple[int, bytes]:
    try:
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def test_a_broker_counts_bytes_between_racks_and_takes_clients_in_a_metadata_outage(roles: Roles, tmp_path: Path):
    store, line = roles.start("metadata", f"data_dir={tmp_path}/metadata")
    url = f"metadata=etcd://{line['address']}"
    for rack in "ab":
        roles.start("bookie", f"id={rack}", f"rack={rack}", f"data_dir={tmp_path / rack}", url)
    _, served = roles.start("broker", "id=b", "rack=a", "ensemble_size=2", "write_quorum=2", "lease_s=2", url)
    with connect(served["address"]) as client, client.producer("orders") as producer:
        producer.send(os.urandom(1_000_000))
    metrics = fetch(served["http"], "metrics")[1].decode()
    [(rack, size_bytes)] = re.findall(r'magnetar_cross_rack_bytes_total\{peer_rack="(\w)"\} (.+)', metrics)
    assert (rack, round(float(size_bytes), -5)) == ("b", 1_000_000)
    store.kill()
    until(lambda: fetch(served["http"], "readyz")[0] == 503)
    assert fetch(served["http"], "readyz?for=clients")[0] == 200


def test_a_broker_delays_joining_only_while_another_one_runs(roles: Roles, tmp_path: Path):
    _, line = roles.start("metadata", f"data_dir={tmp_path}")
    cluster = f"metadata=etcd://{line['address']}", "lease_s=30"
    first, _ = roles.start("broker", "id=first", "join_delay_s=3600", *cluster)
    waiting = roles.start_silently("broker", "id=waiting", "join_delay_s=3600", *cluster)
    second, served = roles.start("broker", "id=second", "join_delay_s=1", *cluster)
    with connect(served["address"]) as client:
        assert {one.id for one in client.admin.brokers.list()} == {"first", "second"}
    for broker in first, second:
        broker.process.terminate()
    assert roles.line(waiting)["id"] == "waiting"


def test_a_second_signal_ends_a_role_that_still_stops(roles: Roles, tmp_path: Path) -> None:
    store, line = roles.start("metadata", f"data_dir={tmp_path}")
    broker, served = roles.start("broker", "id=b", f"metadata=etcd://{line['address']}")
    # The broker cannot end its session: the store does not answer.
    suspend(store.process)
    broker.process.send_signal(signal.SIGTERM)
    until(lambda: fetch(served["http"], "readyz")[0] == 503)
    assert broker.end(signal.SIGTERM).code == -signal.SIGTERM
    store.process.send_signal(signal.SIGCONT)


def test_a_metadata_server_whose_database_failed_ends_to_be_restarted(roles: Roles, tmp_path: Path) -> None:
    store, line = roles.start("metadata", f"data_dir={tmp_path}")

    async def write() -> None:
        async with await EtcdMetadata.open(f"etcd://{line['address']}") as metadata:
            await metadata.txn([], [Put("/magnetar/k", b"v")])

    asyncio.run(write())
    # Writes to its disk fail from now on.
    resource.prlimit(store.process.pid, resource.RLIMIT_FSIZE, (0, 0))
    with pytest.raises(MetadataUnavailable):
        asyncio.run(write())
    ended = store.end(None)
    assert ended.code == 1
    assert ended.err.splitlines()[-1].startswith("magnetar: the metadata database failed: restart the process: ")
    store, line = roles.start("metadata", f"data_dir={tmp_path}")
    asyncio.run(write())


# --- workers ---


def test_workers_are_brokers_that_start_again_and_stop_together(roles: Roles, metadata: dict[str, Any]) -> None:
    supervisor, line = roles.start("broker", "id=w", metadata["url"], more=("--workers", 2))
    lines = {one["id"]: one for one in (line, roles.line(supervisor))}
    assert set(lines) == {"w-0", "w-1"}
    assert all(json.loads(fetch(one["http"], "readyz")[1])["ok"] for one in lines.values())
    children = children_of(supervisor.process.pid)
    os.kill(children[0], signal.SIGKILL)
    again = roles.line(supervisor)
    assert again["id"] in lines
    assert again["address"] != lines[again["id"]]["address"]
    children = children_of(supervisor.process.pid)
    assert len(children) == 2
    ended = supervisor.end(signal.SIGTERM)
    assert (ended.code, ended.out) == (0, "")
    assert "worker exited and will be restarted" in ended.err
    assert not any(Path(f"/proc/{pid}").exists() for pid in children)


def test_workers_end_with_a_supervisor_that_is_killed(roles: Roles, metadata: dict[str, Any]) -> None:
    supervisor, _ = roles.start("broker", "id=orphan", metadata["url"], more=("--workers", 1))
    [child] = children_of(supervisor.process.pid)
    supervisor.process.kill()
    until(lambda: not Path(f"/proc/{child}").exists() or is_zombie(child))


def test_workers_that_cannot_start_end_all_with_one_line(magnetar: Any, metadata: dict[str, Any]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        ports = ("listen=127.0.0.1:0", f"http_listen=127.0.0.1:{taken.getsockname()[1]}", metadata["url"])
        one = magnetar.run("broker", *options("id=x", *ports), "--workers", 1)
        assert one.is_refused(1, "worker x-0 did not start: cannot listen on 127.0.0.1:")
    silent = ("listen=127.0.0.1:0", "metadata=etcd://127.0.0.1:1", "metadata_wait_s=1")
    both = magnetar.run("broker", *options("id=x", *silent), "--workers", 2)
    assert both.is_refused(1, "did not start: the metadata store does not respond")


def children_of(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def is_zombie(pid: int) -> bool:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"


def test_workers_listen_two_ports_apart() -> None:
    settings = BrokerSettings(id="b", listen="127.0.0.1:7650", advertised_address="host7:17650")
    assert worker_assignments(settings, 0) == ["id=b-0", "listen=127.0.0.1:7650", "advertised_address=host7:17650"]
    assert worker_assignments(settings, 2) == ["id=b-2", "listen=127.0.0.1:7654", "advertised_address=host7:17654"]
    settings = BrokerSettings(id="b", listen="127.0.0.1:0", http_listen="127.0.0.1:9000")
    assert worker_assignments(settings, 1) == ["id=b-1", "listen=127.0.0.1:0", "http_listen=127.0.0.1:9002"]
    settings = BrokerSettings(id="b", listen="127.0.0.1:0", kafka_listen="127.0.0.1:9092")
    assert worker_assignments(settings, 2) == ["id=b-2", "listen=127.0.0.1:0", "kafka_listen=127.0.0.1:9094"]
    settings = BrokerSettings(id="b", tls_dir="/x", internal_listen="127.0.0.1:7850", tls_listen="127.0.0.1:7750")
    assert worker_assignments(settings, 1) == ["id=b-1", "tls_listen=127.0.0.1:7752", "internal_listen=127.0.0.1:7852"]
    with pytest.raises(RoleError, match="choose a lower port or fewer workers"):
        worker_assignments(BrokerSettings(id="b", listen="127.0.0.1:65530"), 3)


async def test_a_worker_that_keeps_ending_is_not_restarted_without_limit(
    monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setattr(workers, "PAUSE_FIRST_S", 0.0)
    worker = Worker("b-0", [sys.executable, "-S", "-c", "print('served'); raise SystemExit(7)"])
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(RoleError, match=rf"exited {workers.RESTARTS_MAX + 1} times .* \(exit_code=`7`"):
            await worker.run()
    assert capfd.readouterr().out.splitlines().count("served") == workers.RESTARTS_MAX + 1


async def test_a_full_disk_under_the_output_of_a_worker_ends_no_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "RESTARTS_MAX", 0)
    with suppress(OSError), os.fdopen(os.open("/dev/full", os.O_WRONLY), "w", 1) as full:
        monkeypatch.setattr("sys.stdout", full)
        monkeypatch.setattr("sys.stderr", full)
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises(RoleError, match="exit_code=`7`"):
                await Worker("b-0", [sys.executable, "-S", "-c", "print('served'); raise SystemExit(7)"]).run()


async def test_a_very_long_line_in_the_log_of_a_worker_ends_no_broker(
    monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setattr(workers, "RESTARTS_MAX", 0)
    line = "x" * 200_000
    program = "import sys; print('served', flush=True); print('x' * 200_000, file=sys.stderr); sys.exit(7)"
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(RoleError, match="exit_code=`7`"):
            await Worker("b-0", [sys.executable, "-S", "-c", program]).run()
    assert line in capfd.readouterr().err.splitlines()


def test_the_address_for_http_is_one_that_others_can_use() -> None:
    def told(**settings: str) -> str:
        return http_for_others(BrokerSettings(id="b", **settings), 7651)

    assert told(listen="0.0.0.0:7650", advertised_address="host7:7650") == "host7:7651"
    assert told(listen="127.0.0.1:7650", http_listen="[::]:7651") == "127.0.0.1:7651"
    assert told(listen="0.0.0.0:7650", advertised_address="host7:7650", http_listen="10.0.0.7:7651") == "10.0.0.7:7651"


@pytest.mark.parametrize(("option", "code", "printed"), [("--no-such-option", 2, "no-such"), ("--help", 0, "Usage")])
def test_a_server_keeps_its_exit_code_although_a_library_would_crash_during_finalization(option, code, printed):
    program = """
import os
from magnetar.cli.main import main
class Crashing:
    def __del__(self, abort=os.abort):
        abort()
crashing = Crashing()
main()"""
    command = [sys.executable, "-c", program, "broker", option]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == code
    assert printed in (done.stderr if code else done.stdout)
