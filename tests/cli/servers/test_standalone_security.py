"""What makes a standalone secure is complete again after a start that was cut short."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.node.lifecycle import Stack
from magnetar.roles.standalone import keep_private
from magnetar.roles.standalone_security import StandaloneSecurity
from testing.memory_store import MemoryStore


@pytest.fixture
async def parts() -> AsyncIterator[Stack]:
    parts = Stack()
    yield parts
    await parts.close_in_time()


def files(folder: Path) -> list[str]:
    return [str(path.relative_to(folder)) for path in sorted(folder.rglob("*")) if path.is_file()]


async def test_a_first_start_that_was_killed_is_repeated(tmp_path: Path, parts: Stack) -> None:
    """Files are written one after another: it may have been killed after each of them."""
    async with MemoryStore() as store:

        async def start(folder: Path) -> StandaloneSecurity:
            security = StandaloneSecurity(folder, [], store, Keyspace("standalone"))
            await security.start(CollectorRegistry(), parts, reset=True)
            return security

        await start(tmp_path / "whole")
        written = sorted(files(tmp_path / "whole"), key=lambda name: (tmp_path / "whole" / name).stat().st_mtime_ns)
        for count in range(1, len(written)):
            folder = tmp_path / f"killed{count}"
            for name in written[:count]:
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / name).write_bytes((tmp_path / "whole" / name).read_bytes())
                (folder / name).chmod(0o600)
            security = await start(folder)
            assert files(folder) == files(tmp_path / "whole")
            assert security.certificate.channel_tls().roots == (folder / "ca.crt").read_bytes()


def test_files_of_a_plain_standalone_are_closed_to_others_when_it_becomes_secure(tmp_path: Path) -> None:
    (tmp_path / "bookie0").mkdir()
    (tmp_path / "metadata.sqlite").touch()
    (tmp_path / "mine").touch()
    before, umask = (tmp_path / "mine").stat().st_mode, os.umask(0)
    try:
        keep_private(tmp_path)
        (tmp_path / "new").touch()
    finally:
        os.umask(umask)
    assert [(tmp_path / name).stat().st_mode & 0o077 for name in ("bookie0", "metadata.sqlite", "new")] == [0, 0, 0]
    assert (tmp_path / "mine").stat().st_mode == before
