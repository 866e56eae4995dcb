"""What makes a standalone secure is complete again after a start that was cut short."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.node.lifecycle import Stack
from magnetar.roles.private_files import keep_private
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


@pytest.mark.parametrize(("folder_mode", "of_group"), [(0o755, 0), (0o2775, 0o040)])
def test_old_and_new_files_are_closed_to_others_but_not_to_a_shared_group(tmp_path: Path, folder_mode, of_group):
    tmp_path.chmod(folder_mode)
    umask = os.umask(0o022)
    try:
        (tmp_path / "bookie0").mkdir()
        (tmp_path / "metadata.sqlite").touch()
        (tmp_path / "mine").touch()
        keep_private(tmp_path, "bookie*", "metadata.sqlite*")
        (tmp_path / "new").touch()
    finally:
        os.umask(umask)
    readers = {path.name: path.stat().st_mode & 0o044 for path in tmp_path.iterdir()}
    assert readers == dict.fromkeys(("bookie0", "metadata.sqlite", "new"), of_group) | {"mine": 0o044}
