"""Runs the commands of the runbooks and the drills as they are written. `docs.drills` assembles the scripts.

Each script runs in its own network namespace, so that the ports in the manual are free. Needs root.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster.network import Network
from docs.drills import scripts

pytestmark = pytest.mark.together

SESSION_S = 570
PROCESSES_OF_ITS_OWN = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
"""Runs the shell in a PID namespace, so that all servers are killed when the shell exits."""


@pytest.fixture
def network() -> Iterator[Network]:
    if os.geteuid():
        pytest.skip("a network of its own needs root")
    network = Network()
    try:
        yield network
    finally:
        network.close()


@pytest.mark.timeout(SESSION_S + 30)
@pytest.mark.parametrize("name", list(scripts()))
def test_every_command_works_as_it_is_written(name: str, network: Network, tmp_path: Path) -> None:
    network.add("host")
    script = tmp_path / "session.sh"
    # -v shows each command before it runs: the last one shown is the one that failed.
    script.write_text("set -ev\n" + scripts()[name])
    environment = {
        "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin",
        "HOME": str(tmp_path),
    }
    with (tmp_path / "session.log").open("wb") as log:
        session = subprocess.Popen(
            [*network.inside("host"), *PROCESSES_OF_ITS_OWN, "bash", str(script)],
            cwd=tmp_path, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
        )  # fmt: skip
        try:
            code = session.wait(SESSION_S)
        except subprocess.TimeoutExpired:
            session.send_signal(signal.SIGKILL)
            code = session.wait()
    tails = [
        f"--- {path.name}\n{path.read_text()[-2000:]}" for path in sorted((tmp_path / "cluster" / "log").glob("*"))
    ]
    assert code == 0, (tmp_path / "session.log").read_text()[-4000:] + "\n" + "\n".join(tails)
