"""A write-ahead log in its own directory survives crashes and moves, and its loss is never overlooked."""

import random
import shutil
from pathlib import Path

import pytest

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.storage import wal_directory
from magnetar.bookie.storage.cookies import BookieStartError, repair_identity
from magnetar.bookie.storage.disk import DiskState, DiskUsage
from magnetar.bookie.storage.entry_store import GroupWrites, LedgerMark
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.bookie.storage.wal_directory import LOST_FILE, WalUnusable
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieState
from magnetar.node.settings import BookieSettings
from testing.crash_copy import crash_copy
from testing.memory_store import MemoryStore
from testing.rocks_store import flush_family, numbered_families

FENCED = LedgerMark(b"token", 1, fenced=True)


async def opened(host: Path, wal: str, **layout: bool) -> RocksEntryStore:
    return await RocksEntryStore.open(host / "data" / "store", 16 << 20, host / wal if wal else None, **layout)


async def crashed(host: Path, wal: str, **layout: bool) -> Path:
    """Leaves the files as a killed process does: the entry is only in the log."""
    store = await opened(host, wal, **layout)
    await store.commit(GroupWrites(entries=[(1, 0, b"entry")]))
    return await kill(store, host)


async def kill(store: RocksEntryStore, host: Path) -> Path:
    crash_copy(host, host.with_suffix(".crashed"))
    await store.close()
    shutil.rmtree(host)
    return host.with_suffix(".crashed").rename(host)


async def contents(host: Path, wal: str, **layout: bool) -> tuple[object, bool]:
    """Returns the entry, and whether the store reports itself as incomplete."""
    store = await opened(host, wal, **layout)
    found = (await store.lookup([(1, 0)]))[1, 0], bool(store.incomplete)
    await store.close()
    return found


@pytest.mark.parametrize(("old", "new"), [("wal", "wal"), ("", "wal"), ("wal", ""), ("wal", "other")])
async def test_the_log_is_replayed_after_a_crash_wherever_it_is_kept_next(tmp_path: Path, old: str, new: str) -> None:
    host = await crashed(tmp_path / "host", old)
    for wal in (new, old):
        assert await contents(host, wal) == (b"entry", False)
        assert {file.parent.name for file in host.rglob("*.log")} == {wal or "rocksdb"}


@pytest.mark.parametrize("file_name", [wal_directory.ID_FILE, wal_directory.POINTER_FILE])
async def test_an_interrupted_move_is_repeated(tmp_path: Path, file_name: str) -> None:
    host, write = await crashed(tmp_path / "host", "wal"), wal_directory._write

    def interrupted(file: Path, text: str) -> None:
        if file.name == file_name:
            raise EOFError
        write(file, text)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wal_directory, "_write", interrupted)
        with pytest.raises(EOFError):
            await opened(host, "other")
    assert await contents(host, "other") == (b"entry", False)


@pytest.mark.parametrize("fault", ["missing", "empty", "foreign"])
async def test_a_store_does_not_open_until_its_own_log_is_back(tmp_path: Path, fault: str) -> None:
    host = await crashed(tmp_path / "host", "wal")
    (host / "wal").rename(host / "remounted")
    if fault == "empty":
        (host / "wal").mkdir()
    elif fault == "foreign":
        (await crashed(tmp_path / "neighbour", "wal") / "wal").rename(host / "wal")
    for wal in ("wal", ""):
        with pytest.raises(WalUnusable, match="the write-ahead log is missing"):
            await opened(host, wal)
    assert await contents(host, "remounted") == (b"entry", False)


async def test_deleted_log_files_make_the_store_incomplete(tmp_path: Path) -> None:
    host = await crashed(tmp_path / "host", "wal")
    for file in host.rglob("*.log"):
        file.unlink()
    assert await contents(host, "wal") == (None, True)


async def test_a_new_store_leaves_the_log_of_another_store_alone(tmp_path: Path) -> None:
    host = await crashed(tmp_path / "host", "wal")
    with pytest.raises(WalUnusable, match="the write-ahead log of another data directory"):
        await opened(tmp_path / "neighbour", "../host/wal")
    with pytest.raises(WalUnusable, match="overlaps the data directory"):
        await opened(host, "data")
    assert await contents(host, "wal") == (b"entry", False)


@pytest.mark.parametrize("remedy", ["forget-disk", LOST_FILE])
async def test_a_missing_log_is_a_loss_only_after_a_crash(tmp_path: Path, remedy: str) -> None:
    host, keys = tmp_path / "host", Keyspace("test")
    settings = BookieSettings(id="a", data_dir=host / "data", wal_dir=str(host / "wal"))
    async with MemoryStore() as metadata:

        async def floor(*, crashes: bool = False) -> int:
            bookie = await Bookie.start(settings, metadata, keys, serve=False)
            if crashes:
                crash_copy(host, tmp_path / "crashed")
            await bookie.stop()
            if crashes:
                shutil.rmtree(host)
                (tmp_path / "crashed").rename(host)
            shutil.rmtree(host / "wal")
            return bookie.identity.incomplete_below

        assert await floor() == await floor() == await floor(crashes=True) == 0
        for _ in range(2):
            with pytest.raises(BookieStartError, match="`magnetar bookies forget-disk a`"):
                await floor()
            if remedy == LOST_FILE:
                (host / "data" / "store" / LOST_FILE).touch()
            else:
                await repair_identity(metadata, keys, "a")
            assert await floor() > 0
            await floor(crashes=True)


async def test_a_store_that_stopped_normally_keeps_its_entries_without_its_log(tmp_path: Path) -> None:
    host = await crashed(tmp_path / "host", "wal")
    await contents(host, "wal")
    shutil.rmtree(host / "wal")
    assert await contents(host, "wal") == (b"entry", False)


def test_a_full_log_disk_makes_the_bookie_read_only() -> None:
    disk = DiskState(0.95, 0.90, unit_bytes=10)
    disk.update(DiskUsage(9_000, 10_000), DiskUsage(39, 200))
    assert (disk.state, disk.is_log_disk_full) == (BookieState.READ_ONLY, True)
    disk.update(DiskUsage(39, 10_000))
    assert (disk.state, disk.is_log_disk_full) == (BookieState.READ_ONLY, False)


async def with_several_logs(host: Path) -> list[Path]:
    """Leaves a crashed store whose fences are only in its log files, and returns those files, oldest first."""
    store = await opened(host, "wal")
    for ledger in range(1, 5):
        for entry, size_bytes in enumerate([10, 32_600, 100_000]):
            await store.commit(GroupWrites(entries=[(ledger, entry, bytes(size_bytes))], marks={ledger: FENCED}))
        if ledger < 4:
            flush_family(store, "generations")
    await kill(store, host)
    return sorted((host / "wal").glob("*.log"))


@pytest.mark.parametrize("wal", ["wal", ""])
@pytest.mark.parametrize("deleted", [0, 2])
async def test_a_store_does_not_open_if_an_older_log_file_is_gone(tmp_path: Path, deleted: int, wal: str) -> None:
    host = tmp_path / "host"
    (await with_several_logs(host))[deleted].unlink()
    for _ in range(2):
        with pytest.raises(WalUnusable, match="does not continue"):
            await contents(host, wal)
    (host / "data" / "store" / LOST_FILE).touch()
    assert await contents(host, wal) == (bytes(10), True)


async def test_an_old_data_directory_does_not_open_with_the_current_log(tmp_path: Path) -> None:
    host = await crashed(tmp_path / "host", "wal")
    shutil.copytree(host / "data", tmp_path / "old" / "data")
    await with_several_logs(host)
    with pytest.raises(WalUnusable, match="does not continue"):
        await contents(tmp_path / "old", "../host/wal")
    assert await contents(host, "wal") == (bytes(10), False)


@pytest.mark.slow
async def test_reused_and_torn_log_files_are_not_mistaken_for_a_gap(tmp_path: Path) -> None:
    host, rng = tmp_path / "host", random.Random(1)
    for _ in range(3):
        store = await opened(host, "wal")
        assert not store.incomplete
        for entry in range(100):
            await store.commit(GroupWrites(entries=[(2, entry, rng.randbytes(1 << rng.randrange(17)))]))
            if rng.random() < 0.15:
                flush_family(store, rng.choice(numbered_families(store)))
        await kill(store, host)
        with max(host.glob("wal/*.log")).open("ab") as newest:
            newest.write(rng.randbytes(100))
    assert await contents(host, "wal") == (None, False)


async def test_a_store_that_recorded_a_loss_survives_the_next_crash(tmp_path: Path) -> None:
    host = await crashed(tmp_path / "host", "wal")
    for file in host.rglob("*.log"):
        file.unlink()
    assert await contents(await crashed(host, "wal"), "wal") == (b"entry", False)


async def test_an_unconfirmed_group_in_one_column_family_is_not_a_gap(tmp_path: Path) -> None:
    host = tmp_path / "host"
    store = await opened(host, "wal")
    await store.commit(GroupWrites())
    store._database.families["entries"][bytes(16)] = (2).to_bytes(8)
    await store.close()
    assert await contents(await crashed(host, "wal"), "wal") == (b"entry", False)


async def test_an_outdated_copy_of_the_log_is_not_preferred_to_the_original(tmp_path: Path) -> None:
    host = tmp_path / "host"
    store = await opened(host, "wal")
    crash_copy(host / "wal", host / "copy")
    await store.commit(GroupWrites(entries=[(1, 0, b"entry")]))
    await kill(store, host)
    with pytest.raises(WalUnusable, match="outdated copy"):
        await contents(host, "copy")
    shutil.copytree(host / "wal", host / "copy", dirs_exist_ok=True)
    assert await contents(host, "copy") == (b"entry", False)


@pytest.mark.parametrize("wal", ["", "other", "../host/wal"])
async def test_a_copy_of_the_data_directory_leaves_the_log_of_a_running_store_alone(tmp_path: Path, wal: str) -> None:
    host = tmp_path / "host"
    store = await opened(host, "wal")
    crash_copy(host / "data", tmp_path / "copy" / "data")
    with pytest.raises(WalUnusable, match="another bookie uses"):
        await contents(tmp_path / "copy", wal)
    await store.commit(GroupWrites(entries=[(1, 0, b"entry")]))
    await kill(store, host)
    assert await contents(host, "wal") == (b"entry", False)
