"""A database that has lost the end of its log is refused, and a healthy one never is."""

from __future__ import annotations

from pathlib import Path

import pytest

from magnetar.metadata.backends.sqlite import SqliteStore
from magnetar.metadata.store import MetadataError, Put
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
