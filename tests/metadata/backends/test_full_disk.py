"""A real disk without any space left: the metadata store opens, and still accepts what frees space."""

import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from magnetar.metadata.backends import disk_reserve
from magnetar.metadata.backends.disk_reserve import FREE_BYTES_MIN, RESERVE_BYTES
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.store import Delete, MetadataUnavailable, Put

VALUE = bytes(100_000)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    size = FREE_BYTES_MIN + 2 * RESERVE_BYTES
    mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(tmp_path)]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("mounting a disk needs root")
    yield tmp_path
    subprocess.run(["umount", str(tmp_path)], check=True)


def fill(disk: Path) -> None:
    with (disk / "ballast").open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(4096))


async def use_up_reserve(store: SqliteStore) -> None:
    for number in range(2 * RESERVE_BYTES // len(VALUE)):
        await store.txn([], [Put(f"{number}", VALUE)])


@pytest.mark.system
async def test_a_store_opens_on_a_full_disk_and_accepts_changes_until_its_reserve_is_used_up(
    disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_reserve, "CHECK_S", 0.0)
    path = disk / "metadata.sqlite"
    async with await SqliteStore.open(path) as store:
        await store.txn([], [Put("topic", b"")])
    fill(disk)
    async with await SqliteStore.open(path, drop_leases=True) as store:
        await store.txn([], [Delete("topic")])
        with pytest.raises(MetadataUnavailable, match="disk is full"):
            await use_up_reserve(store)
        (disk / "ballast").unlink()
        await store.txn([], [Put("topic", b"")])
        await store.txn([], [Put("topic", b"")])
        assert (disk / "metadata.sqlite.reserve").stat().st_size == RESERVE_BYTES
