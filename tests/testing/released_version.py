"""Provides the recorded data of the released commits, and their sources from the repository's history."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from io import BytesIO
from pathlib import Path
from tarfile import TarFile

import pytest

from magnetar.client.testing import StandaloneServer
from testing.archives import unpack

RELEASED = "df0637d0"
"""The last release, 0.6.0. Tests run an earlier one only to get the data that it stores."""
SOURCES = ("client", "proto", "metadata", "serving", "bookies")
REPOSITORY = Path(__file__).parents[2]
COMPAT_DATA = REPOSITORY / "tests/data/compat"


def unpack_released(folder: Path, *paths: str, release: str = RELEASED) -> None:
    """Stores these files and folders of the release in `folder`. Skips the test if this checkout has no history."""
    command = ["git", "-C", str(REPOSITORY), "archive", release, *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout lacks commit {release}, fetch it whole: {archive.stderr.decode().strip()}")
    with TarFile(fileobj=BytesIO(archive.stdout)) as files:
        unpack(files, folder)


def released_environment(folder: Path, release: str = RELEASED) -> dict[str, str]:
    """The variables by which Python imports the released sources, which are stored in `folder`."""
    unpack_released(folder, *SOURCES, release=release)
    roots = os.pathsep.join(str(folder / source) for source in SOURCES)
    return {"PYTHONPATH": roots, "PYTHONDONTWRITEBYTECODE": ""}  # Only the first process compiles the sources.


@contextmanager
def released_server(environment: dict[str, str], data_dir: Path) -> Iterator[str]:
    """Runs a standalone server with the result of `released_environment`, and yields its address."""
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            server = stack.enter_context(StandaloneServer(data_dir=data_dir))
        yield server.address
