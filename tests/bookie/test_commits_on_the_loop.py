"""Small groups are committed on the event loop, while the disk is fast: nothing else may notice it."""

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from magnetar.bookie.storage.commit_times import SHORT_COMMITS, SHORT_S, CommitTimes
from magnetar.ledger.transport.bookie_rpc import AddStatus, EntryOutcome

LEASE_S = 1.0
"""Of the bookies that `bookies` starts."""


class Disk:
    """What the bookie writes after each fsync passes here.

    threads     those that have committed
    meanwhile   is called in the next commit, before that ends
    """

    def __init__(self, write: Callable[..., int]) -> None:
        self._write = write
        self._free = threading.Event()
        self._free.set()
        self.threads: list[int] = []
        self.slow = False
        self.meanwhile: list[Callable[[], None]] = []

    def __call__(self, descriptor: int, data: bytes, offset: int) -> int:
        self.threads.append(threading.get_ident())
        if self.slow:
            time.sleep(2 * SHORT_S)
        while self.meanwhile:
            self.meanwhile.pop()()
        assert self._free.wait(60.0)
        return self._write(descriptor, data, offset)

    def hold(self) -> None:
        self._free.clear()

    def release(self) -> None:
        self._free.set()


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk(os.pwrite)
    monkeypatch.setattr(os, "pwrite", disk)
    yield disk
    disk.release()


@pytest.fixture
async def bookie(bookies: Any, disk: Disk, writer: Any) -> Any:
    """One whose last commits were short, however busy this machine is."""
    bookie = await bookies.start(rocksdb=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("magnetar.bookie.storage.commit_times.SHORT_S", 60.0)
        for entry_id in range(SHORT_COMMITS):
            assert (await bookie.local().add(writer().add(entry_id))).status is AddStatus.OK
    disk.threads.clear()
    return bookie


def test_commits_are_short_after_a_row_of_short_ones() -> None:
    times = CommitTimes()
    assert not times.are_short
    for _ in range(SHORT_COMMITS):
        times.add(SHORT_S)
    assert times.are_short
    times.add(SHORT_S * 1.01)
    assert not times.are_short


@pytest.mark.parametrize(
    ("slow", "needed"),
    [([1.5], 2), ([9.5], 10), ([1.5, 1.5, 1.5], 6), ([1000.0], SHORT_COMMITS), ([1.5] * 1000, SHORT_COMMITS)],
)
def test_the_slower_commits_were_the_more_short_ones_are_needed(slow: list[float], needed: int) -> None:
    times = CommitTimes()
    for duration in [1.0] * SHORT_COMMITS + slow:
        times.add(duration * SHORT_S)
    for _ in range(needed):
        assert not times.are_short
        times.add(SHORT_S)
    assert times.are_short


async def test_a_fence_holds_whenever_an_add_comes(
    bookie: Any, disk: Disk, writer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The answer to a fencing read stays true: an add that it denies is refused, also if it comes turns later."""
    monkeypatch.setattr("magnetar.bookie.storage.commit_times.SHORT_S", 60.0)
    local, stored = bookie.local(), set[bool]()
    for turns in range(8):
        old, new = writer(100 + turns, 1), writer(100 + turns, 2)
        assert (await local.add(old.add(0))).status is AddStatus.OK
        read = asyncio.ensure_future(local.read(new.read(1, 1, fence=True)))
        for _ in range(turns):
            await asyncio.sleep(0)
        status = (await local.add(old.add(1))).status
        [response] = (await read).responses
        assert (status, response.outcome) in (
            (AddStatus.OK, EntryOutcome.HAVE),
            (AddStatus.FENCED, EntryOutcome.PROVABLY_NOT),
        )
        stored.add(status is AddStatus.OK)
    assert stored == {True, False}
    assert set(disk.threads) == {threading.get_ident()}, "fences, too, were committed on the loop"


async def test_large_groups_are_committed_in_a_thread(bookie: Any, disk: Disk, writer: Any) -> None:
    assert (await bookie.local().add(writer(8).add(0, payload=bytes(100_000)))).status is AddStatus.OK
    assert threading.get_ident() not in disk.threads


async def test_many_fences_are_committed_in_a_thread(bookie: Any, disk: Disk, writer: Any) -> None:
    """When a broker fails, its successors fence thousands of ledgers at once."""
    local = bookie.local()
    await asyncio.gather(*(local.read_lac(writer(100 + n).lac(fence=True)) for n in range(500)))
    assert threading.get_ident() not in disk.threads


async def test_only_the_first_slow_commit_keeps_the_lease_from_being_renewed(
    bookie: Any, disk: Disk, writer: Any, metadata: Any, keyspace: Any
) -> None:
    disk.slow = True
    assert (await bookie.local().add(writer(8).add(0))).status is AddStatus.OK
    assert disk.threads == [threading.get_ident()]
    disk.hold()
    waiting = bookie.local().add(writer(8).add(1))
    await asyncio.sleep(2 * LEASE_S)
    assert not waiting.done()
    assert await metadata.get(keyspace.bookie(bookie.id)) is not None
    disk.release()
    assert (await waiting).status is AddStatus.OK


async def test_a_stall_on_the_loop_that_outlasts_the_lease_loses_nothing(
    bookie: Any, disk: Disk, writer: Any, metadata: Any, keyspace: Any
) -> None:
    """The bookie answers late and registers again. A fence that came during the stall finds the entry."""
    local, key = bookie.local(), keyspace.bookie(bookie.id)
    lease_id = (await metadata.get(key)).lease_id
    fences = []

    def stall() -> None:
        fences.append(asyncio.ensure_future(local.read(writer(8, 2).read(0, 0, fence=True))))
        time.sleep(1.5 * LEASE_S)
        metadata._end_lease(lease_id)  # This store shares the loop. One in another process would have ended it.

    disk.meanwhile.append(stall)
    assert (await local.add(writer(8).add(0))).status is AddStatus.OK
    assert [response.outcome for response in (await fences[0]).responses] == [EntryOutcome.HAVE]
    assert (await local.add(writer(8).add(1))).status is AddStatus.FENCED
    assert [thread == threading.get_ident() for thread in disk.threads] == [True, False]
    async with asyncio.timeout(60.0):
        while (registered := await metadata.get(key)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert registered.lease_id != lease_id
