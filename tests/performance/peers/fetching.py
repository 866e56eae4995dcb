"""Servers and clients of other projects, fetched once into a folder outside of the checkout."""

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

CACHE = Path(os.environ.get("MAGNETAR_PEERS_CACHE") or Path.home() / ".cache" / "magnetar-peers")
FETCH_S_MAX = 900.0

PYTHON_PACKAGES = ("aiokafka==0.14.0", "confluent-kafka==2.16.1", "nats-py==2.16.0", "pulsar-client==3.13.0")
KAFKA = ("org.apache.kafka:kafka_2.13:4.4.0", "org.slf4j:slf4j-nop:1.7.36")
NATS_VERSION = "2.15.1"
PULSAR = (
    "org.apache.pulsar:pulsar-broker:5.0.1",
    "com.fasterxml.jackson:jackson-bom:2.21.7",
    "io.netty:netty-bom:4.2.19.Final",
)
"""Without the two lists of versions, Maven would mix modules of several releases of those libraries."""
PULSAR_TOOLS_VERSION = "4.0.8"
"""The command-line tools come from a binary distribution, which Maven Central does not have for every version."""
JAVA_OF_PULSAR = "openjdk=25"
"""Pulsar 5 needs at least Java 21, and Debian 12 has Java 17."""
OLD_PYTHON = "python=3.11"
"""PyFlink has no build for the project's Python, and kafka-python 2.0 cannot be imported on Python 3.12 or later."""
EXCLUSIONS = {PULSAR[0]: "org.apache.distributedlog"}
"""For a package, the group of dependencies that is left out. Only Pulsar's functions use DistributedLog."""


class NotFetched(Exception):
    """The peer is not to be had here; the message is one line."""


@contextmanager
def _alone() -> Iterator[None]:
    """Waits for the downloads of other processes. Test suites share the cache and Maven's local repository."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@_alone()
def python(home: str = "python", packages: tuple[str, ...] = PYTHON_PACKAGES, *, old: bool = False) -> Path:
    """The interpreter of an environment that has these packages, and their commands beside it.

    With `old`, the interpreter is OLD_PYTHON instead of the running one.
    """
    base = _conda(OLD_PYTHON) / "bin/python" if old else Path(sys.executable)
    folder = CACHE / (f"{home}-old-python" if old else home)
    done = folder / ("-".join(packages).replace("==", "_") + ".done")
    if not done.exists():
        _run([str(base), "-m", "venv", str(folder)])
        _run([str(folder / "bin/python"), "-m", "pip", "install", "--quiet", *packages])
        done.touch()
    return folder / "bin/python"


@_alone()
def source(package: str) -> Path:
    """The folder of a package of PyPI as its authors have packed it, without what it depends on."""
    name = package.replace("==", "-")
    folder = CACHE / name
    if not folder.exists():
        _run([sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", package])
        _run(["tar", "-xzf", str(CACHE / f"{name}.tar.gz"), "-C", str(CACHE)])
    return folder


@_alone()
def nats_server() -> Path:
    """Builds the server from its makers' Go module, because Debian's version cannot fsync every write."""
    program = CACHE / f"nats-{NATS_VERSION}" / "nats-server"
    if not program.exists():
        _run(["env", f"GOBIN={program.parent}", "go", "install", f"github.com/nats-io/nats-server/v2@v{NATS_VERSION}"])
    return program


def kafka_jars() -> Path:
    """A folder with the server's jars and all that they need."""
    return jars(*KAFKA)


@_alone()
def jars(*packages: str) -> Path:
    """A folder with these packages of Maven Central and all that they need. A `-bom` only chooses versions."""
    folder = CACHE / packages[0].replace(":", "_")
    done = folder / ("-".join(packages[1:]).replace(":", "_") + "done")
    if not done.exists():
        folder.mkdir(parents=True, exist_ok=True)
        lists = "".join(_dependency(package) for package in packages if "-bom:" in package)
        dependencies = "".join(_dependency(package) for package in packages if "-bom:" not in package)
        (folder / "pom.xml").write_text(
            '<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>'
            "<groupId>peers</groupId><artifactId>kafka</artifactId><version>1</version><packaging>pom</packaging>"
            f"<dependencyManagement><dependencies>{lists}</dependencies></dependencyManagement>"
            f"<dependencies>{dependencies}</dependencies></project>\n"
        )
        copy = ["dependency:copy-dependencies", "-DincludeScope=runtime", f"-DoutputDirectory={folder}"]
        _run(["mvn", "-q", "-B", "-f", str(folder / "pom.xml"), *copy])
        done.touch()
    return folder


@_alone()
def node_packages(*packages: str) -> Path:
    """A folder whose programs can import these packages of npm."""
    folder = CACHE / "node"
    done = folder / ("-".join(packages).replace("/", "_") + ".done")
    if not done.exists():
        folder.mkdir(parents=True, exist_ok=True)
        _run(["npm", "install", "--silent", "--ignore-scripts", "--prefix", str(folder), *packages])
        done.touch()
    return folder


@_alone()
def go_program(source: Path, *modules: str) -> Path:
    """The program of this one file, built with these modules."""
    folder = CACHE / f"go-{source.stem}"
    program = folder / source.stem
    if not program.exists() or (folder / "main.go").read_bytes() != source.read_bytes():
        folder.mkdir(parents=True, exist_ok=True)
        program.unlink(missing_ok=True)
        (folder / "main.go").write_bytes(source.read_bytes())
        if not (folder / "go.mod").exists():
            _run(["go", "mod", "init", source.stem], folder)
        _run(["go", "get", *modules], folder)
        _run(["go", "mod", "tidy"], folder)
        _run(["go", "build", "-o", str(program), "."], folder)
    return program


def _dependency(package: str) -> str:
    group, artifact, version = package.split(":")
    text = f"<groupId>{group}</groupId><artifactId>{artifact}</artifactId><version>{version}</version>"
    if artifact.endswith("-bom"):
        text += "<type>pom</type><scope>import</scope>"
    if excluded := EXCLUSIONS.get(package):
        exclusion = f"<exclusion><groupId>{excluded}</groupId><artifactId>*</artifactId></exclusion>"
        text += f"<exclusions>{exclusion}</exclusions>"
    return f"<dependency>{text}</dependency>"


@_alone()
def conda_java(package: str) -> Path:
    """Installs a Java from conda-forge, and returns its program."""
    return _conda(package) / "bin/java"


def _conda(package: str) -> Path:
    """Installs a package from conda-forge, and returns its folder."""
    home = CACHE / package.replace("=", "-")
    done = home / "done"
    if not done.exists():
        _run(["micromamba", "create", "--yes", "--prefix", str(home), "--channel", "conda-forge", package])
        done.touch()
    return home


@_alone()
def pulsar_tools() -> Path:
    """The folder of the unpacked distribution."""
    home = CACHE / f"apache-pulsar-{PULSAR_TOOLS_VERSION}"
    done = home / "done"
    if not done.exists():
        artifact = f"org.apache.pulsar:pulsar-server-distribution:{PULSAR_TOOLS_VERSION}:tar.gz:bin"
        copy = ["dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={CACHE}"]
        _run(["mvn", "-q", "-B", *copy])
        packed = CACHE / f"pulsar-server-distribution-{PULSAR_TOOLS_VERSION}-bin.tar.gz"
        _run(["tar", "-xzf", str(packed), "-C", str(CACHE)])
        done.touch()
    return home


def _run(command: list[str], folder: Path = CACHE) -> None:
    try:
        subprocess.run(command, check=True, capture_output=True, text=True, timeout=FETCH_S_MAX, cwd=folder)
    except FileNotFoundError:
        raise NotFetched(f"{command[0]} is not installed") from None
    except subprocess.TimeoutExpired:
        raise NotFetched(f"{command[0]} did not end within {FETCH_S_MAX:g} s") from None
    except subprocess.CalledProcessError as error:
        last = (error.stdout + error.stderr).strip().splitlines()[-1:]
        raise NotFetched(f"{command[0]} failed: {' '.join(last)}") from None
