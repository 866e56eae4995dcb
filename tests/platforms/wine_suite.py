"""Runs the client and the command line with conda-forge's Python for Windows under Wine: `make suite NAME=windows`.

The suite needs `micromamba`, and Debian's `wine`, `wine64` and `binutils-mingw-w64-x86-64`. It keeps its downloads in
`build/windows`.
"""

import os
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from magnetar.client.testing import standalone

pytestmark = [pytest.mark.system, pytest.mark.timeout(1800)]

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/windows"
PYTHON = FOLDER / "python"
VERSION = (ROOT / ".python-version").read_text().strip()
WAIT_S = 120


def run(*command, **options):
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, **options)


def install_python():
    channel = ("--channel", "conda-forge", "--platform", "win-64")
    run("micromamba", "create", "--quiet", "--yes", "--prefix", PYTHON, *channel, f"python={VERSION}")
    # Wine 8 lacks this library, from which extensions that are written in Rust get random bytes.
    (FOLDER / "random.def").write_text("LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
    run("x86_64-w64-mingw32-as", "-o", "empty.o", os.devnull, cwd=FOLDER)
    library = PYTHON / "bcryptprimitives.dll"
    run("x86_64-w64-mingw32-ld", "-shared", "-e", "0", "-o", library, "empty.o", "random.def", cwd=FOLDER)


def install_client():
    project, packages = tomllib.loads((ROOT / "pyproject.toml").read_text()), PYTHON / "Lib/site-packages"
    # pip evaluates markers for this system, and so leaves out colorama.
    wanted = [*project["project"]["dependencies"], "colorama", "pytest"]
    platform = ("--platform", "win_amd64", "--python-version", VERSION, "--only-binary", ":all:")
    run(sys.executable, "-m", "pip", "install", "--quiet", "--upgrade", *platform, "--target", packages, *wanted)
    roots = sorted(package.parent for package in ROOT.glob("*/magnetar"))
    (packages / "magnetar.pth").write_text("".join(f"Z:{root}\n" for root in roots))


@pytest.fixture(scope="module")
def environment():
    FOLDER.mkdir(parents=True, exist_ok=True)
    if not (PYTHON / "bcryptprimitives.dll").exists():
        install_python()
    install_client()
    with standalone() as server:
        wine = {
            "WINEPREFIX": str(FOLDER / "wine"),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe=",
        }
        variables = os.environ | wine | {"MAGNETAR_SERVER": server, "LC_ALL": "C.UTF-8"}
        run("wine", "winecfg", "-v", "win10", env=variables)
        yield variables
        subprocess.run(["wineserver", "--kill"], env=variables)  # This ends only the processes of this prefix.


def test_the_checks_for_every_system_pass(environment):
    options = ("--noconftest", "-c", "checks.ini", "checks.py")
    command = ["wine", PYTHON / "python.exe", "-m", "pytest", *options]
    result = subprocess.run(command, env=environment, cwd=Path(__file__).parent, input=b"", capture_output=True)
    assert result.returncode == 0, (result.stdout + result.stderr).decode(errors="replace")
    assert b"skipped" not in result.stdout


WAITING = """
import signal, sys
from magnetar.client.app import shared
from magnetar.client.sync import connect

signal.signal(signal.SIGINT, signal.default_int_handler)

def announce(_):
    print("waiting", flush=True)

name = sys.argv[1]
with connect() as client, client.queue_consumer(name, subscription="s") as queue:
    shared().producer(name).send(b"")
    try:
        if name == "receive":
            for message in queue:
                announce(message)
        elif name == "run":
            queue.run(announce)
        else:
            shared().run({shared().queue_consumer(name, subscription="shared"): announce})
        print("stopped")
    except KeyboardInterrupt:
        print("interrupted")
"""


@pytest.mark.parametrize(("call", "end"), [("receive", b"interrupted"), ("run", b"stopped"), ("shared", b"stopped")])
def test_the_consoles_ctrl_c_ends_a_waiting_program(environment, call, end):
    command = ["wine", PYTHON / "python.exe", "-c", WAITING, call]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, env=environment, **pipes) as process:
        try:
            assert process.stdout.readline().strip() == b"waiting"
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(1)
            process.send_signal(signal.SIGINT)  # Wine turns this signal into the console's event.
            assert process.communicate(timeout=WAIT_S)[0].strip() == end
        finally:
            process.kill()
