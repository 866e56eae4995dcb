"""A database that has lost the end of its log is refused, and a healthy one never is."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from magnetar.metadata.backends import revision_file
from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Put
from testing.crash_copy import crash_copy


@pytest.fixture
async def crashed(tmp_path: Path) -> Path:
    """The folder of a killed store that has the key `a` in its database, and `b` only in its log."""
    (tmp_path / "live").mkdir()
    async with await SqliteStore.open(tmp_path / "live" / "db") as store:
        await store.txn([], [Put("a", b"")])
    async with await SqliteStore.open(tmp_path / "live" / "db") as store:
        await store.txn([], [Put("b", b"")])
        return crash_copy(tmp_path / "live", tmp_path / "crashed")


async def keys(folder: Path) -> list[str]:
    async with await SqliteStore.open(folder / "db") as store:
        return [item.key for item in (await store.range("")).items]


def damage(file: Path, harm: str) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    if harm == "missing":
        file.unlink()
    elif harm != "none":
        file.write_bytes(data if harm == "flipped" else data[: len(data) // 2])


@pytest.mark.parametrize("harm", ["missing", "flipped", "truncated"])
async def test_lost_commits_are_refused_until_the_loss_is_accepted(crashed: Path, harm: str) -> None:
    damage(crashed / "db-wal", harm)
    for _ in range(2):
        with pytest.raises(MetadataError, match="lost confirmed changes"):
            await keys(crashed)
    (crashed / "db.revision").unlink()
    assert await keys(crashed) == ["a"]


@pytest.mark.parametrize("harm", ["none", "missing", "flipped", "truncated"])
async def test_a_healthy_database_opens_whatever_happened_to_the_file(crashed: Path, harm: str) -> None:
    damage(crashed / "db.revision", harm)
    assert await keys(crashed) == ["a", "b"]
    assert not (crashed / "db.revision").exists()


async def test_the_file_of_another_database_is_ignored(crashed: Path) -> None:
    for name in ("db", "db-wal"):
        (crashed / name).unlink()
    assert await keys(crashed) == []


async def test_a_power_loss_in_the_first_run_does_not_hide_a_lost_log(tmp_path: Path, monkeypatch) -> None:
    live, synced = tmp_path / "live", []
    live.mkdir()
    monkeypatch.setattr(revision_file, "_sync", lambda _: synced.append((live / "db.revision").read_bytes()))
    async with await SqliteStore.open(live / "db") as store:
        await store.txn([], [Put("a", b"")])
        at_start, confirmed = synced
        lost, healthy = (crash_copy(live, tmp_path / name) for name in ("lost", "healthy"))
    monkeypatch.undo()
    (healthy / "db.revision").write_bytes(at_start)
    assert await keys(healthy) == ["a"]
    (lost / "db.revision").write_bytes(confirmed)
    (lost / "db-wal").unlink()
    with pytest.raises(MetadataError, match="lost confirmed changes"):
        await keys(lost)


async def test_a_failed_sync_confirms_nothing_unless_the_disk_is_only_full(tmp_path: Path, monkeypatch) -> None:
    def fail_with(code: int) -> None:
        monkeypatch.setattr(revision_file, "_sync", Mock(side_effect=OSError(code, os.strerror(code))))

    fail_with(errno.ENOSPC)
    async with await SqliteStore.open(tmp_path / "db") as store:
        await store.txn([], [Put("a", b"")])
        fail_with(errno.EIO)
        with pytest.raises(MetadataUnavailable):
            await store.txn([], [Put("b", b"")])
    monkeypatch.undo()
    assert "a" in await keys(tmp_path)
