"""The manual's commands for systemd and for the image, in a minimal Debian: `make packaging`.

Needs root, and Debian's `debootstrap`, `systemd-container`, `buildah` and `docker-registry`. Neither test has a network
beyond its own loopback. Buildah stands in for Docker, and that Debian for the image that the Dockerfile starts from.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from cluster.harness import Process, until
from docs.manual import ROOT, blocks_of

DEBIAN = Path(sys.prefix) / "debian"
COMMANDS_S = 400

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


class Host:
    """A shell in the namespaces of a process."""

    def __init__(self, pid: int, *namespaces: str, variables: Sequence[str] = ()) -> None:
        self._shell = [
            "nsenter", f"--target={pid}", *namespaces, "env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", *variables,
            "bash", "-eo", "pipefail", "-c",
        ]  # fmt: skip

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._shell, commands], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMANDS_S
        )

    def run(self, commands: str) -> str:
        ran = self.attempt(commands)
        assert ran.returncode == 0, f"{commands}\n{ran.stdout[-3000:]}{ran.stderr[-3000:]}"
        return ran.stdout

    def wait_for(self, commands: str) -> None:
        with suppress(AssertionError):
            until(commands, lambda: self.attempt(commands).returncode == 0, 60)
            return
        self.run(f"{commands} || {{ journalctl --unit 'magnetar-*' --output cat --lines 20 >&2; false; }}")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    if os.geteuid() or not DEBIAN.exists() or not all(map(shutil.which, ("systemd-nspawn", "buildah"))):
        pytest.skip("needs root, the programs in the module's docstring, and the Debian of `make packaging`")
    copy = tmp_path / "checkout"
    copy.mkdir()
    subprocess.run(
        f"git ls-files -co --exclude-standard | tar -cT - | tar -xC {copy}", shell=True, cwd=ROOT, check=True
    )
    return copy


# --- systemd ---


@pytest.fixture
def booted(checkout: Path, tmp_path: Path) -> Iterator[Host]:
    root = tmp_path / "root"
    subprocess.run(["cp", "--archive", DEBIAN, root], check=True)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    container = Process("nspawn", tmp_path)
    options = (
        "--boot",
        "--private-network",
        "--register=no",
        "--keep-unit",
        "--console=read-only",
        "--link-journal=no",
    )
    container.start(["systemd-nspawn", f"--directory={root}", f"--bind={checkout}:/checkout", *options])

    def init() -> psutil.Process | None:
        assert container.alive, container.log.read_text()
        return next((one for one in psutil.Process(container.pid).children() if one.name() == "systemd"), None)

    try:
        host = Host(until("systemd starts", init).pid, "--all")
        host.wait_for("systemctl is-active multi-user.target")
        yield host
    finally:
        if container.alive:
            container.signal(signal.SIGTERM)  # Powers it off.
            until("the container ends", lambda: not container.alive, 120)
        shutil.rmtree(root)


def test_systemd_runs_a_cluster_that_survives_kills_and_restarts(booted: Host) -> None:
    page = ROOT / "deploy/README.md"
    install, more_bookies = (block.text for block in blocks_of(page))
    [wheel] = re.findall(r"`(pip wheel [^`]+)`", page.read_text())
    booted.run(f"cd /checkout\n{wheel}\n{install}{more_bookies}")
    magnetar = "/opt/magnetar/bin/magnetar"
    booted.wait_for(f"{magnetar} cluster health")
    booted.run(f"{magnetar} produce orders --message hello")
    units = "magnetar-metadata magnetar-broker@broker0 " + " ".join(f"magnetar-bookie@bookie{n}" for n in range(3))

    def shown(name: str) -> list[str]:
        return booted.run(f"systemctl show --value --property {name} {units}").split()

    assert shown("NRestarts") == ["0"] * 5
    booted.run(f"systemctl kill --signal KILL {units}")
    until("systemd starts them again", lambda: "0" not in shown("NRestarts"))
    booted.wait_for(f"{magnetar} cluster health")
    assert booted.run(f"{magnetar} read orders") == "hello\n"

    booted.run(f"systemctl stop {units}")
    assert shown("Result") == ["success"] * 5
    booted.run(f"systemctl start {units}")
    booted.wait_for(f"{magnetar} cluster health")
    assert booted.run(f"{magnetar} read orders") == "hello\n"
    assert '"level": "error"' not in booted.run("journalctl --unit magnetar-broker@broker0 --output cat")

    booted.run("echo 'MAGNETAR_BROKER__LISTEN=nowhere' >/etc/magnetar/wrong.env; systemctl start magnetar-broker@wrong")
    booted.wait_for("systemctl is-failed magnetar-broker@wrong")
    assert booted.run("systemctl show --value --property NRestarts magnetar-broker@wrong") == "0\n"


# --- the image ---

REGISTRY = "127.0.0.1:5000"


@pytest.fixture
def builder(checkout: Path, tmp_path: Path) -> Iterator[Host]:
    """A host whose only registry is its own, and has the image that the Dockerfile starts from."""
    files = {
        "registry.yaml": json.dumps(
            {"version": "0.1", "storage": {"filesystem": {"rootdirectory": f"{tmp_path}/work/registry"}}}
            | {"http": {"addr": REGISTRY}}
        ),
        "storage.conf": f'[storage]\ndriver = "overlay"\ngraphroot = "{tmp_path}/work/images"\n'
        f'runroot = "{tmp_path}/work/run"\n',
        "registries.conf": f'unqualified-search-registries = ["{REGISTRY}"]\n'
        f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n',
    }
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    registry = Process("registry", tmp_path)
    serve = f"ip link set lo up && exec docker-registry serve {tmp_path}/registry.yaml"
    registry.start(["unshare", "--net", "--mount", "sh", "-c", serve])
    try:
        until("the registry listens", lambda: "listening on" in registry.log.read_text())
        variables = (
            f"CONTAINERS_STORAGE_CONF={tmp_path}/storage.conf",
            f"CONTAINERS_REGISTRIES_CONF={tmp_path}/registries.conf",
            "BUILDAH_ISOLATION=chroot", "BUILDAH_FORMAT=docker", f"HOME={tmp_path}",
        )  # fmt: skip
        host = Host(registry.pid, "--net", "--mount", variables=variables)
        [base] = set(re.findall(r"^FROM (\S+)", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE))
        host.run(f'base=$(buildah from scratch); buildah add "$base" {DEBIAN} /; buildah commit --rm "$base" {base}')
        yield host
    finally:
        registry.kill()
        shutil.rmtree(tmp_path / "work", ignore_errors=True)


def test_the_image_is_built_and_pushed_and_serves_without_root(builder: Host, checkout: Path) -> None:
    block = blocks_of(ROOT / "docs/kubernetes.md")[0].text.replace("REGISTRY", REGISTRY)
    build, push = (line.replace("docker", "buildah", 1) for line in block.splitlines() if line.startswith("docker "))
    image = push.split()[-1]
    builder.run(f"cd {checkout}\n{build}\n{push}\nbuildah rmi {image}\nbuildah from --name pulled {image}")
    config = json.loads(builder.run(f"buildah inspect --type image {image}"))["Docker"]["config"]
    entrypoint, (_, *health_check) = shlex.join(config["Entrypoint"]), config["Healthcheck"]["Test"]
    inside = "buildah run pulled --"
    assert builder.run(f"{inside} id --user") == "65530\n"
    assert image.rpartition(":")[2] in builder.run(f"{inside} {entrypoint} --version")
    assert builder.attempt(f"{inside} {shlex.join(health_check)}").returncode
    session = f"""
        {entrypoint} standalone >&2 & server=$!
        trap 'kill $server' EXIT
        for attempt in $(seq 120); do {shlex.join(health_check)} 2>/dev/null && break; sleep 0.5; done
        {shlex.join(health_check)}
        {entrypoint} produce orders --message hello >&2
        {entrypoint} read orders
        trap - EXIT; kill -s {config["StopSignal"].removeprefix("SIG")} $server; wait $server"""
    assert builder.run(f"{inside} sh -ec {shlex.quote(session)}") == "hello\n"
