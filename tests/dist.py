"""Builds the source archive, the wheel and the Helm chart in dist/, and checks them. It publishes nothing."""

import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

import yaml

from magnetar.rpc.version import VERSION
from testing.checkout import ROOT, project_files
from testing.helm import CHART, HELM

DIST = ROOT / "dist"
UV = Path(sys.executable).with_name("uv")
WHEEL = DIST / f"magnetar-{VERSION}-py3-none-any.whl"
RELEASE = VERSION.partition(".dev")[0]
"""The chart's version. Helm does not accept Python's suffix for development versions."""
PLATFORMS = ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "aarch64-apple-darwin")

FIRST_PROGRAM = """
from magnetar.client.sync import EARLIEST, connect
from magnetar.client.testing import standalone

with standalone() as server, connect(server) as client:
    with client.producer("greetings") as producer:
        producer.send(b"hello")
    with client.reader("greetings", start=EARLIEST) as reader:
        assert reader.receive(60).payload == b"hello"
"""


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def build():
    shutil.rmtree(DIST, ignore_errors=True)
    run(UV, "build", "--quiet", "--python", sys.executable, cwd=ROOT)  # It builds the wheel from the source archive.
    run(HELM, "package", CHART, "--destination", DIST)


def check_contents():
    files = {path.relative_to(ROOT) for path in project_files() if path.name != ".git"}
    with tarfile.open(DIST / f"magnetar-{VERSION}.tar.gz") as archive:
        missing = files - {Path(*Path(name).parts[1:]) for name in archive.getnames()}
    assert not missing, f"the source archive lacks {sorted(map(str, missing))}"
    with zipfile.ZipFile(WHEEL) as wheel:
        packed = {Path(name) for name in wheel.namelist() if ".dist-info/" not in name}
    different = packed ^ {Path(*path.parts[1:]) for path in files if path.parts[1:2] == ("magnetar",)}
    assert not different, f"the wheel and the source differ in {sorted(map(str, different))}"


def check_chart():
    (package,) = DIST.glob("*.tgz")
    run(HELM, "lint", "--strict", package)
    chart = yaml.safe_load(run(HELM, "show", "chart", package))
    assert chart["version"] == chart["appVersion"] == RELEASE, f"set both versions in Chart.yaml to {RELEASE}"


def check_platforms():
    """Checks that no platform needs a compiler. `server` includes the client's dependencies."""
    for platform in PLATFORMS:
        target = ("--python", sys.executable, "--python-platform", platform)
        run(UV, "pip", "compile", "--quiet", "-", "--only-binary", ":all:", *target, input=f"{WHEEL}[server]")


def install(folder, *requirements):
    """Creates a virtual environment with these packages, and returns the folder of its programs."""
    run(UV, "venv", "--quiet", "--python", sys.executable, folder)
    run(UV, "pip", "install", "--quiet", "--python", folder, *requirements)
    return folder / "bin"


def check_installation():
    with tempfile.TemporaryDirectory() as folder:
        programs = install(Path(folder, "venv"), f"{WHEEL}[server]")
        assert run(programs / "magnetar", "--version", cwd=folder) == f"magnetar {VERSION}\n"
        run(programs / "python", "-I", "-c", FIRST_PROGRAM, cwd=folder)


if __name__ == "__main__":
    for step in (build, check_contents, check_chart, check_platforms, check_installation):
        print(step.__name__.replace("_", " "), flush=True)
        step()
    print(*sorted(path.relative_to(ROOT) for path in DIST.glob("magnetar-*")), sep="\n")
