"""The version grows with the formats, and errors say which side is older."""

import hashlib
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import magnetar.client
from magnetar.bookie.storage import entry_store
from magnetar.ledger.transport import bookie_wire
from magnetar.metadata.backends import sqlite_tables
from magnetar.native import handshake
from magnetar.rpc.version import VERSION, too_old
from magnetar.wire import batch, entry, envelope

ROOT = Path(__file__).resolve().parents[2]
LATEST_RELEASE = "0.6.0"
ITS_MESSAGES = "38d2363c6a45e809"
ITS_FORMATS = (1, 1, 1, 1, 2, 2, 2)
"""What `messages` and `formats` returned in the latest release. These three change with each release."""


def formats() -> tuple[int, ...]:
    """The versions of formats and protocols that have a number of their own."""
    return (
        batch.VERSION, entry.VERSION, envelope.VERSION, entry_store._MARK_VERSION, sqlite_tables.FORMAT,
        bookie_wire.PROTOCOL_MAX, handshake.PROTOCOL_MAX,
    )  # fmt: skip


def messages() -> str:
    """A digest of every protocol and record that is defined in protobuf, comments aside."""
    digest = hashlib.sha256()
    for path in sorted((ROOT / "proto/magnetar/v1").glob("*_pb2.py")):
        digest.update(import_module(f"magnetar.v1.{path.stem}").DESCRIPTOR.serialized_pb)
    return digest.hexdigest()[:16]


def numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")[:3]]


def test_formats_that_differ_from_the_latest_release_have_a_newer_version() -> None:
    assert (messages(), formats()) == (ITS_MESSAGES, ITS_FORMATS) or numbers(VERSION) > numbers(LATEST_RELEASE)


def test_the_changelog_begins_with_this_version() -> None:
    first = re.search(r"^## (.+)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert first is not None
    assert first[1] == (VERSION.replace(".dev0", " (unreleased)"))


@pytest.mark.process
def test_everything_tells_the_same_version() -> None:
    assert magnetar.client.__version__ == VERSION
    ran = subprocess.run([sys.executable, "-m", "magnetar", "--version"], capture_output=True, text=True)
    assert (ran.stdout, ran.stderr, ran.returncode) == (f"magnetar {VERSION}\n", "", 0)


def test_an_error_says_which_side_to_upgrade() -> None:
    assert too_old("client", (1, 2), "broker", (2, 3)) == too_old("client", (3, 4), "broker", (2, 3)) == ""
    older = too_old("client", (1, 1), "broker", (2, 3))
    assert older == f"the client is too old for this broker: upgrade it to {VERSION} (client=`1-1` broker=`2-3`)"
    newer = too_old("client", (4, 5), "broker", (2, 3))
    assert newer.startswith("this broker is too old for the client: upgrade it")
