"""Each role listens on the ports that its settings name, and on no other."""

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from magnetar.node.certificates import new_authority
from magnetar.roles.process import SETTINGS
from testing.certificate_files import write_certificate
from testing.forked_server import ForkedServer
from testing.ports import free_ports

HOST = "127.0.0.1"
LISTENING = "0A"
STOP_S = 40.0


@pytest.fixture
def processes() -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    running: dict[str, subprocess.Popen[bytes]] = {}
    yield running
    for process in reversed(running.values()):
        process.send_signal(signal.SIGTERM)
        process.wait(STOP_S)


def listening(pid: int) -> set[int]:
    """The numbers of all ports on which a process accepts connections."""
    inodes = {link.readlink().name for link in Path(f"/proc/{pid}/fd").iterdir() if link.is_symlink()}
    found = set()
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            fields = line.split()
            if fields[3] == LISTENING and f"socket:[{fields[9]}]" in inodes:
                found.add(int(fields[1].rpartition(":")[2], 16))
    return found


def test_a_role_has_the_ports_of_its_settings_and_no_plain_one_by_default(
    processes: dict[str, subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    authority = new_authority("magnetar", days=1)
    (tmp_path / "clients.crt").write_bytes(new_authority("clients", days=1).certificate)
    store = ""
    for role, model in SETTINGS.items():
        names = [name for name in model.model_fields if re.fullmatch(r"(\w+_)?listen", name) and name != "listen"]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        folder = write_certificate(tmp_path / f"tls-{role}", authority, HOST, role=role, cluster="magnetar")
        settings = {name: f"{HOST}:{port}" for name, port in ports.items()} | {"tls_dir": str(folder)}
        settings |= {"data_dir": str(tmp_path / role)} if role != "broker" else {}
        settings |= {"id": role, "metadata": f"etcds://{store}"} if role != "metadata" else {}
        settings |= {"client_ca_file": str(tmp_path / "clients.crt")} if role == "broker" else {}
        arguments = [f"--set={name}={value}" for name, value in settings.items()]
        process = processes[role] = ForkedServer([role, *arguments, "--output", "json"], stdout=subprocess.PIPE)
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["address"] == settings["internal_listen"]
        assert listening(process.pid) == set(ports.values()), role
        store = store or settings["internal_listen"]
