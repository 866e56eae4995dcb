"""Log writes have priority over flushes, as long as memtables have room."""

import asyncio
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from magnetar.bookie.storage import io_priority
from magnetar.bookie.storage.entry_store import GroupWrites, StoreStalled
from magnetar.bookie.storage.io_priority import FULL_MEMTABLES_MAX, Flushes, flushing_threads
from magnetar.bookie.storage.options import FLUSH_BYTES_PER_S_MIN, FLUSH_STEP_US
from magnetar.bookie.storage.rocksdb import RocksEntryStore

IDLE, AS_ALL = psutil.IOPRIO_CLASS_IDLE, psutil.IOPRIO_CLASS_NONE


def io_classes() -> set[int]:
    return {thread.ionice().ioclass for thread in flushing_threads()}


def test_flushes_write_whole_pages_at_a_time() -> None:
    """A disk with pages of 4 KiB must read and rewrite a page that a write covers only in part."""
    step_bytes, rest = divmod(FLUSH_BYTES_PER_S_MIN * FLUSH_STEP_US, 1_000_000)
    assert rest == 0
    assert step_bytes % 4096 == 0


async def test_flushes_are_idle_until_memtables_of_any_store_pile_up(tmp_path: Path) -> None:
    store = await RocksEntryStore.open(tmp_path, 64 << 20)
    try:
        assert io_classes() == {IDLE}
        one, other = Flushes(), Flushes()
        one.adjust(FULL_MEMTABLES_MAX - 1)
        assert io_classes() == {IDLE}
        one.adjust(FULL_MEMTABLES_MAX)
        other.adjust(FULL_MEMTABLES_MAX)
        assert io_classes() == {AS_ALL}
        one.adjust(0)
        assert io_classes() == {AS_ALL}
        other.adjust(0)
        assert io_classes() == {IDLE}
    finally:
        await store.close()
    assert psutil.Process().ionice().ioclass == AS_ALL


@pytest.mark.slow
async def test_flushes_are_urgent_when_memtables_pile_up_and_while_the_store_closes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: list[bool] = []
    set_urgent = Flushes.set_urgent

    def noted(self: Flushes, urgent: bool) -> None:
        changes.append(urgent)
        set_urgent(self, urgent)

    monkeypatch.setattr(Flushes, "set_urgent", noted)
    store = await RocksEntryStore.open(tmp_path, 64 << 20)
    try:
        async with asyncio.timeout(60):
            for entry_id in range(1 << 20):
                with suppress(StoreStalled):
                    await store.commit(GroupWrites(entries=[(1, entry_id, bytes(1 << 20))]))
                if changes[-1]:
                    break
        assert io_classes() == {AS_ALL}
    finally:
        await store.close()
    assert changes[0] is False
    assert changes[-2:] == [True, False]


async def test_flushes_are_urgent_while_writes_wait_for_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A group that has to wait is tried again, with the same number. An idle flush may never end."""
    store = await RocksEntryStore.open(tmp_path, 64 << 20)
    stalled = SimpleNamespace(write=Mock(side_effect=Exception("Result incomplete: Write stall")))
    try:
        with monkeypatch.context() as patched:
            patched.setattr(store._writer, "_db", stalled)
            with pytest.raises(StoreStalled):
                await store.commit(GroupWrites(entries=[(1, 0, b"stored")]))
        assert io_classes() == {AS_ALL}
    finally:
        await store.close()


async def test_a_store_works_where_threads_are_hidden(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def hidden() -> list[psutil.Process]:
        raise psutil.AccessDenied

    monkeypatch.setattr(io_priority, "flushing_threads", hidden)
    store = await RocksEntryStore.open(tmp_path, 64 << 20)
    try:
        await store.commit(GroupWrites(entries=[(1, 0, b"stored")]))
    finally:
        await store.close()
