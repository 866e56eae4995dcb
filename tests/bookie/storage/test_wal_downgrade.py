"""A release that has no `wal_dir` never opens a store without its log, and what it writes survives an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from bookie.storage.test_wal_directory import contents, crashed, opened

from magnetar.bookie.storage.entry_store import GroupWrites
from testing.released_version import released_environment

WRITE_AND_CRASH = """
import asyncio, os, pathlib
from magnetar.bookie.storage.entry_store import GroupWrites
from magnetar.bookie.storage.rocksdb import RocksEntryStore

async def main():
    store = await RocksEntryStore.open(pathlib.Path("data/store"), 16 << 20)
    print((await store.lookup([(1, 0)]))[1, 0], store.incomplete, flush=True)
    await store.commit(GroupWrites(entries=[(1, 0, b"downgraded")]))
    os._exit(0)

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return os.environ | released_environment(tmp_path_factory.mktemp("released"), "93672703")


def downgrade(host: Path, released: dict[str, str]) -> str:
    command = sys.executable, "-c", WRITE_AND_CRASH
    ran = subprocess.run(command, cwd=host, env=released, capture_output=True, text=True, check=False)
    return ran.stdout.strip() or ran.stderr


@pytest.mark.parametrize("wal", ["wal", ""])
async def test_a_stopped_store_is_downgraded_and_upgraded(tmp_path: Path, released: dict[str, str], wal: str) -> None:
    store = await opened(tmp_path, "wal", allows_downgrade=True)
    await store.commit(GroupWrites(entries=[(1, 0, b"entry")]))
    await store.close()
    assert downgrade(tmp_path, released) == "b'entry'"
    assert await contents(tmp_path, wal) == (b"downgraded", False)


async def test_a_crashed_store_is_downgraded_only_after_a_restart(tmp_path: Path, released: dict[str, str]) -> None:
    host = await crashed(tmp_path / "host", "wal", allows_downgrade=True)
    assert "StoreUnopenable" in downgrade(host, released)
    assert await contents(host, "", allows_downgrade=True) == (b"entry", False)
    assert downgrade(host, released) == "b'entry'"
