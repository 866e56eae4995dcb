"""`magnetar certs`: what it writes, and what it refuses in one line."""

import errno
import json
import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from magnetar.cli.verbs import run_command_line


@pytest.fixture
def pki(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Path:
    assert run_command_line(["certs", "init", str(tmp_path / "pki")]) == 0
    capsys.readouterr()
    return tmp_path / "pki"


def test_a_full_disk_leaves_no_half_of_a_ca(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without its certificate, the next attempt would find a CA there, and refuse to replace it."""
    capacity = [None, OSError(errno.ENOSPC, "No space left on device")]
    with monkeypatch.context() as full:
        full.setattr(os, "fsync", Mock(side_effect=capacity))
        assert run_command_line(["certs", "init", str(tmp_path)]) == 1
    assert "no space left on device" in capsys.readouterr().err
    assert run_command_line(["certs", "init", str(tmp_path)]) == 0


def test_keys_are_private_and_a_server_gets_no_key_of_the_ca(pki: Path) -> None:
    assert run_command_line(["certs", "issue", str(pki), "broker", "--host", "a.example,10.0.0.5", "--host", "b"]) == 0
    assert {file.name for file in (pki / "broker").iterdir()} == {"ca.crt", "tls.crt", "tls.key"}
    for key in (pki / "ca.key", pki / "broker/tls.key"):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600


def test_show_lists_hosts_identity_and_end(pki: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_command_line(["certs", "issue", str(pki), "bookie", "--host", "a.example,10.0.0.5", "--cluster", "blue"])
    capsys.readouterr()
    assert run_command_line(["certs", "show", str(pki / "bookie"), "--output", "json"]) == 0
    (shown,) = [one for one in json.loads(capsys.readouterr().out) if one["file"] == "tls.crt"]
    assert shown["hosts"] == ["a.example", "10.0.0.5"]
    assert shown["identities"] == ["spiffe://blue/bookie"]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["init", "PKI"], "already has a CA"),
        (["issue", "PKI", "broker"], "add --host HOST"),
        (["issue", "PKI", "broker", "--host", "a:7750"], "without a port"),
        (
            ["issue", "PKI", "../broker", "--host", "a"],
            "must be broker, bookie, metadata, operator/NAME or client/NAME",
        ),
        (["issue", "PKI/none", "broker", "--host", "a"], "`magnetar certs init"),
        (["show", "PKI/none"], "has no certificates"),
    ],
)
def test_a_refusal_is_one_line(pki: Path, capsys: pytest.CaptureFixture[str], arguments: list[str], words: str) -> None:
    before = (pki / "ca.key").read_bytes()
    assert run_command_line(["certs", *(word.replace("PKI", str(pki)) for word in arguments)]) == 1
    message = capsys.readouterr().err
    assert words in message
    assert message.count("\n") == 1
    assert (pki / "ca.key").read_bytes() == before
