"""The manual's commands for systemd, Docker and Compose: `make packaging`.

Needs root, and Debian's `debootstrap`, `systemd-container`, `docker.io` and `docker-registry`. No test has a network
beyond its own. A minimal Debian is the host for systemd, and stands in for the image that the Dockerfile starts from.
"""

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
import yaml
from cluster.harness import Process, until
from cluster.kubernetes.container import ENDING_WITH_THE_TEST
from cluster.kubernetes.control_plane import ETCD
from docs.manual import ROOT, blocks_of

DEBIAN = Path(sys.prefix) / "debian"
COMPOSE = Path(sys.prefix) / "compose/bin/docker-compose"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin"
COMMANDS_S = 400

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


class Host:
    """A shell in the namespaces of a process."""

    def __init__(self, pid: int, *namespaces: str, variables: Sequence[str] = ()) -> None:
        self._shell = [
            "nsenter", f"--target={pid}", *namespaces, "env", "-i", f"PATH={PATH}", *variables,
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
    if os.geteuid() or not DEBIAN.exists() or not all(map(shutil.which, ("systemd-nspawn", "dockerd", COMPOSE))):
        pytest.skip("needs root, the programs in the module's docstring, and what `make packaging` downloads")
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

    booted.run("echo 'MAGNETAR_BROKER__LISTEN=nowhere' >/etc/magnetar/wrong.env")
    assert booted.attempt("systemctl start magnetar-broker@wrong").returncode
    booted.wait_for("systemctl is-failed magnetar-broker@wrong")
    assert booted.run("systemctl show --value --property NRestarts magnetar-broker@wrong") == "0\n"


# --- Docker ---

REGISTRY = "127.0.0.1:5000"
COMPOSE_FILE = ROOT / "deploy/compose.yaml"


class Engine:
    """Docker's daemon and a registry, with a network, a /run and an /etc/hosts of their own."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._process = Process("dockerd", folder)
        storage = {"filesystem": {"rootdirectory": f"{folder}/work/registry"}}
        (folder / "registry.yaml").write_text(
            json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}})
        )
        (folder / "hosts").write_text("127.0.0.1 localhost\n")
        # With a relative parent, containers stay within the control group of the test.
        settings = {"data-root": f"{folder}/work/docker", "cgroup-parent": "magnetar-test"}
        (folder / "daemon.json").write_text(json.dumps(settings))
        (folder / ".docker/cli-plugins").mkdir(parents=True)
        (folder / ".docker/cli-plugins/docker-compose").symlink_to(COMPOSE)

    def boot(self) -> Host:
        script = f"""
            ip link set lo up
            mount --make-rshared /
            mount --types tmpfs none /run
            mount --bind {self._folder}/hosts /etc/hosts
            docker-registry serve {self._folder}/registry.yaml &
            dockerd --config-file {self._folder}/daemon.json &
            wait"""
        self._process.start(["unshare", "--net", *ENDING_WITH_THE_TEST[1:], "sh", "-ec", script])
        [init] = until("the namespaces exist", psutil.Process(self._process.pid).children)
        host = Host(init.pid, "--net", "--mount", "--pid", variables=[f"HOME={self._folder}"])
        until("Docker answers", lambda: host.attempt("[ -S /run/docker.sock ] && docker info").returncode == 0, 60)
        return host

    def cut_power(self) -> None:
        """The daemon and all containers are killed."""
        inside = psutil.Process(self._process.pid).children(recursive=True) if self._process.alive else []
        self._process.kill()
        psutil.wait_procs(inside, 30)


@pytest.fixture
def engine(checkout: Path, tmp_path: Path) -> Iterator[Engine]:
    engine = Engine(tmp_path)
    try:
        yield engine
    finally:
        engine.cut_power()
        shutil.rmtree(tmp_path / "work", ignore_errors=True)


@pytest.fixture
def docker(engine: Engine) -> Host:
    """It has stand-ins for the images of Python and etcd."""
    host = engine.boot()
    [python] = set(re.findall(r"^FROM (\S+)", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE))
    etcd = yaml.safe_load(COMPOSE_FILE.read_text())["x-etcd"]["image"]
    host.run(f"""
        tar -cC {DEBIAN} . | docker import - {python}
        tar -cC {ETCD.parent} --transform 's|^|usr/local/bin/|' etcd etcdctl |
            docker import --change 'CMD ["/usr/local/bin/etcd"]' - {etcd}""")
    return host


def test_the_image_is_built_and_pushed_and_serves_without_root(docker: Host, checkout: Path) -> None:
    block = blocks_of(ROOT / "docs/operations/kubernetes.md")[0].text.replace("REGISTRY", REGISTRY)
    build, push = (line for line in block.splitlines() if line.startswith("docker "))
    image = push.split()[-1]
    docker.run(f"cd {checkout}\n{build}\n{push}\ndocker rmi {image}\ndocker run --detach --name it {image} standalone")
    assert image.rpartition(":")[2] in docker.run(f"docker run --rm {image} --version")
    assert docker.run("docker exec it id --user") == "65530\n"

    def health() -> str:
        return docker.run("docker inspect --format '{{.State.Health.Status}}' it").strip()

    until("the container is healthy", lambda: health() == "healthy", 60)
    docker.run("docker exec it magnetar produce orders --message hello\ndocker stop it")
    assert docker.run("docker wait it") == "0\n"
    docker.run("docker start it")
    until("the container is healthy again", lambda: health() == "healthy", 60)
    assert docker.run("docker exec it magnetar read orders") == "hello\n"
    _, *check = json.loads(docker.run(f"docker inspect --format '{{{{json .Config.Healthcheck.Test}}}}' {image}"))
    assert "Connection refused" in docker.attempt(f"docker run --rm --entrypoint '' {image} {shlex.join(check)}").stderr


@pytest.mark.parametrize("buildkit", [0, 1])
def test_the_builder_gets_no_data_of_a_standalone_in_the_checkout(docker: Host, checkout: Path, buildkit: int) -> None:
    (checkout / "magnetar-data").mkdir()
    (checkout / "magnetar-data/messages").write_text("secret")
    dockerfile = checkout / "deploy/Dockerfile"
    base = re.findall(r"^FROM \S+", dockerfile.read_text(), re.MULTILINE)[0]
    dockerfile.write_text(f"{base}\nCOPY . /context\n")
    docker.run(f"cd {checkout}\nDOCKER_BUILDKIT={buildkit} docker build --file deploy/Dockerfile --tag context .")
    sent = docker.run("docker run --rm context ls --almost-all /context").split()
    assert "pyproject.toml" in sent
    assert "magnetar-data" not in sent


def test_compose_runs_a_cluster_that_survives_a_power_cut(engine: Engine, docker: Host, checkout: Path) -> None:
    up, topics, down = re.findall(r"^#   (.+?)(?: +#.*)?$", COMPOSE_FILE.read_text(), re.MULTILINE)
    up, topics, down = (f"cd {checkout}\n{command}" for command in (up, topics, down))
    on_the_host = f"MAGNETAR_SERVER=127.0.0.1:7650 {Path(sys.executable).with_name('magnetar')}"
    docker.run(up)
    docker.run(f"{on_the_host} topics create orders --shards 8\nseq 100 | {on_the_host} produce orders")
    assert "orders" in docker.run(topics)

    def stored() -> list[int]:
        return sorted(map(int, docker.run(f"{on_the_host} read orders").split()))

    engine.cut_power()
    docker = engine.boot()
    until("the cluster is back", lambda: docker.attempt(f"{on_the_host} cluster health").returncode == 0, 120)
    assert stored() == list(range(1, 101))
    docker.run(f"{down}\n{up}")
    assert stored() == list(range(1, 101))
    docker.run(f"{down} --volumes\n{up}")
    assert "orders" not in docker.run(topics)
