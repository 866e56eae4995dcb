"""The manual's commands that install Magnetar: from this repository's last commit, into new environments."""

import subprocess
from pathlib import Path

import pytest
from docs.manual import ROOT, blocks_of

pytestmark = [pytest.mark.together, pytest.mark.long]

STARTS = (
    "python -c 'from magnetar.client.testing import standalone\n"
    'with standalone() as address: print("serves at", address)\'\n'
)


def commands_of(page: str) -> str:
    [block] = [block for block in blocks_of(ROOT / page) if block.tested_in.endswith(Path(__file__).name)]
    return block.text.replace("URL", f"file://localhost{ROOT}")  # Older versions of pip need the host.


def output_of(script: str, folder: Path) -> str:
    ran = subprocess.run(["bash", "-ec", script], cwd=folder, capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout[-2000:] + ran.stderr[-2000:]
    return ran.stdout


def test_the_readme_installs_a_server(tmp_path: Path) -> None:
    assert "serves at" in output_of(commands_of("README.md") + STARTS, tmp_path)


def test_an_application_installs_the_client_and_then_the_server(tmp_path: Path) -> None:
    client, server = commands_of("docs/clients/python.md").splitlines()
    lines = ["python3.14 -m venv .venv", ". .venv/bin/activate", client, "python -c 'import magnetar.client'", server]
    assert "serves at" in output_of("\n".join([*lines, STARTS]), tmp_path)
