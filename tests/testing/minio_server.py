"""Runs a real MinIO on loopback, and keeps storage clients from reaching anything else.

While the server runs, this process and its children have made-up keys, the server as their default endpoint, and no
other cloud or proxy variables. A client therefore never searches for credentials.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from testing.ports import free_ports
from testing.suspend import suspend

MINIO = Path(shutil.which("minio") or Path(sys.prefix, "minio/bin/minio"))
"""From the PATH, or where `make minio` installs it."""
BUCKET, REGION = "archive", "us-east-1"
KEY_ID, SECRET = "made-up-key", "made-up-secret"
CLOUD_VARIABLES = ("AWS_", "AZURE_", "GOOGLE_", "MINIO_", "IDENTITY_", "MSI_", "SERVICE_ACCOUNT")
START_S = 90.0


@dataclass(frozen=True)
class Minio:
    endpoint: str
    process: subprocess.Popen[bytes]

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments that go with a URL."""
        return {"endpoint": self.endpoint, "region": REGION, "allow_http": True}

    def new_url(self) -> str:
        return f"s3://{BUCKET}/{uuid.uuid4().hex}"

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspends the server, so that requests hang."""
        suspend(self.process)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@contextmanager
def minio_server(folder: Path) -> Iterator[Minio]:
    address, console = (f"127.0.0.1:{port}" for port in free_ports(2))
    endpoint = f"http://{address}"
    (folder / "data" / BUCKET).mkdir(parents=True)
    variables = {
        "HOME": str(folder), "PATH": os.environ["PATH"], "MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET,
        "MINIO_SERVER_URL": endpoint, "MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off",
        "MINIO_CI_CD": "on",  # Allows a folder on the root disk, and reserves less memory.
    }  # fmt: skip
    command = ["setpriv", "--pdeathsig", "KILL", MINIO, "server", "--address", address, "--console-address", console]
    with (
        client_environment(endpoint),
        (folder / "log").open("wb") as log,
        subprocess.Popen([*command, folder / "data"], env=variables, stdout=log, stderr=log) as process,
    ):
        try:
            deadline = time.monotonic() + START_S
            while not _is_ready(endpoint):
                assert process.poll() is None, (folder / "log").read_text()
                assert time.monotonic() < deadline, "MinIO did not start"
                time.sleep(0.05)
            yield Minio(endpoint, process)
        finally:
            process.kill()


@contextmanager
def client_environment(endpoint: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.upper().startswith(CLOUD_VARIABLES) or name.upper().endswith("_PROXY"):
                patch.delenv(name)
        patch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patch.setenv("AWS_REGION", REGION)
        patch.setenv("AWS_ENDPOINT", endpoint)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_METADATA_ENDPOINT", endpoint)
        yield


def _is_ready(endpoint: str) -> bool:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), direct.open(f"{endpoint}/minio/health/cluster", timeout=5):
        return True
    return False


@pytest.fixture(scope="module")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    if not MINIO.exists():
        pytest.skip("MinIO is missing: run `make minio`")
    with minio_server(tmp_path_factory.mktemp("minio")) as server:
        yield server
