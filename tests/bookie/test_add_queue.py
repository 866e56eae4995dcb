"""Many ledger writers that share one queue, with real bookies on loopback."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from magnetar.ledger.add_queue import AddQueue
from magnetar.ledger.client import CommitOutcome, LedgerClient, LedgerLost, LostReason, WriterTask
from magnetar.ledger.pacing.backlog import FLOOR_BYTES
from magnetar.ledger.transport.bookie_directory import BookieDirectory
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddResult, AddStatus, LacQuery, PendingResult
from magnetar.ledger.transport.bookie_wire import FRAME_BYTES_MAX, ITEMS_PER_FRAME_MAX
from magnetar.ledger.transport.grpc_bookie import GrpcBookie
from magnetar.metadata.model.records import BookieRegistration, LedgerPurpose, LedgerRecord
from testing.memory_entry_store import MemoryEntryStore

NAMES = ("bookie0", "bookie1", "bookie2")


class CountingBookie(GrpcBookie):
    """Records the number of groups and the size of each call."""

    def __init__(self, registration: BookieRegistration) -> None:
        super().__init__(registration.bookie_id, registration.address, timeout_s=60)
        self.calls: list[tuple[int, int]] = []

    def add_all(self, groups: Sequence[AddGroup], frame_bytes: int) -> PendingResult[Sequence[AddResult]]:
        self.calls.append((len(groups), frame_bytes))
        return super().add_all(groups, frame_bytes)


@pytest.fixture
async def directory(bookies: Any, held_disk: Any) -> AsyncIterator[Any]:
    """Three bookies, of which the first has the disk that a test can hold."""
    await bookies.start(NAMES[0], serve=True, store=MemoryEntryStore(held_disk.sync))
    for name in NAMES[1:]:
        await bookies.start(name, serve=True, store=MemoryEntryStore())
    async with BookieDirectory(bookies.metadata, bookies.keyspace, CountingBookie) as found:
        connections: list[Any] = [found.rpc(name) for name in NAMES]
        yield found
        held_disk.release()
        for connection in connections:
            await connection.close()


async def _no_change(_old: LedgerRecord, _new: LedgerRecord) -> CommitOutcome:
    raise AssertionError("there is no spare bookie")


def writers_of(directory: BookieDirectory, count: int) -> list[WriterTask]:
    client = LedgerClient(directory, now_us=lambda: 1, rng=random.Random(1))
    records = [client.plan(number, number, LedgerPurpose.DATA, epoch=1) for number in range(1, count + 1)]
    return [client.writer(one, commit=_no_change, on_confirmed=bool, on_lost=bool) for one in records]


class Results:
    """A listener that collects the statuses by sequence number."""

    def __init__(self, count: int) -> None:
        self.statuses: dict[int, AddStatus] = {}
        self.complete = asyncio.Event()
        self._count = count

    def __call__(self, sequence: int, result: AddResult, _now: float) -> None:
        self.statuses[sequence] = result.status
        if len(self.statuses) == self._count:
            self.complete.set()


async def test_the_adds_of_many_ledgers_need_one_call_per_bookie_and_frame(directory: Any) -> None:
    writers = writers_of(directory, ITEMS_PER_FRAME_MAX + 5)
    for writer in writers:
        writer.add(b"x")
    records = [await writer.close(wait_s=60) for writer in writers]
    assert {record.last_entry for record in records} == {0}
    assert not any(writer.unreplicated for writer in writers)
    for name in NAMES:
        assert [groups for groups, _ in directory.rpc(name).calls] == [ITEMS_PER_FRAME_MAX, 5]


async def test_a_call_fits_in_a_frame_unless_it_has_a_single_group(directory: Any) -> None:
    writers = writers_of(directory, 5)
    for writer, share in zip(writers, (0.4, 0.4, 0.4, 1.5, 0.1), strict=True):
        writer.add(bytes(int(share * FRAME_BYTES_MAX)))
    for writer in writers:
        await writer.close(wait_s=60)
    assert [groups for groups, _ in directory.rpc(NAMES[1]).calls] == [2, 1, 1, 1]


async def test_a_fenced_ledger_does_not_affect_the_other_ledgers_of_its_call(directory: Any) -> None:
    before, fenced, after = writers_of(directory, 3)
    for name in NAMES:
        await directory.rpc(name).read_lac(LacQuery(fenced.ledger_id, 2, fenced.record.token, fence=True))
    for writer in (before, fenced, after):
        writer.add(b"x")
    with pytest.raises(LedgerLost):
        await fenced.confirmed()
    await asyncio.gather(before.confirmed(), after.confirmed())
    assert fenced.lost is not None
    assert (before.lac, fenced.lac, after.lac, fenced.lost.reason) == (0, -1, 0, LostReason.FENCED)


async def test_a_slow_bookie_delays_no_ledger_and_later_stores_everything(directory: Any, held_disk: Any) -> None:
    writers = writers_of(directory, 4)
    held_disk.hold()
    for _ in range(12):  # More entries than a writer tracks as broadcasts.
        for writer in writers:
            writer.add(b"x")
        await asyncio.gather(*(writer.confirmed() for writer in writers))
    assert {(gap.bookie, gap.last_entry) for writer in writers for gap in writer.unreplicated} == {(NAMES[0], 11)}
    held_disk.release()
    for writer in writers:
        await writer.close(wait_s=60)
        assert not writer.unreplicated


async def test_a_bookie_receives_adds_in_the_order_in_which_they_were_queued(directory: Any, writer: Any) -> None:
    queue, results = AddQueue(directory), Results(300)
    for number in range(300):
        queue.add(NAMES[:1], writer(7).add(0, payload=b"%d" % number), results, number)
    await results.complete.wait()
    assert list(results.statuses.items()) == list(enumerate([AddStatus.OK] + [AddStatus.CONFLICT] * 299))


async def test_every_add_of_a_call_gets_a_result_when_the_connection_closes(
    directory: Any, held_disk: Any, writer: Any
) -> None:
    queue, results = AddQueue(directory), Results(3)
    held_disk.hold()
    for number in range(3):
        queue.add(NAMES[:1], writer(number + 1).add(0), results, number)
    await held_disk.syncing.wait()
    await directory.rpc(NAMES[0]).close()
    assert results.statuses == dict.fromkeys(range(3), AddStatus.NO_ANSWER)


async def test_an_exception_in_one_writer_does_not_stop_the_others(directory: Any, writer: Any) -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("a bug")

    queue, results = AddQueue(directory), Results(1)
    queue.before_sending(fail)
    queue.add(NAMES[:1], writer(1).add(0), fail, 1)
    queue.before_sending(lambda _: queue.add(NAMES[:1], writer(2).add(0), results, 2))
    await results.complete.wait()
    assert results.statuses == {2: AddStatus.OK}


async def test_probes_do_not_pile_up_at_a_silent_bookie(directory: Any, held_disk: Any, writer: Any) -> None:
    queue, first, probes, later = AddQueue(directory, timeout_s=0.01), Results(1), Results(3), Results(1)
    held_disk.hold()
    queue.add(NAMES[:1], writer(1).add(0, payload=bytes(FLOOR_BYTES)), first, 0)
    await held_disk.syncing.wait()
    await asyncio.sleep(0.1)
    for number in range(3):
        queue.add(NAMES[:1], writer(number + 2).add(0), probes, number)
    await probes.complete.wait()
    assert (set(probes.statuses.values()), len(directory.rpc(NAMES[0]).calls)) == ({AddStatus.BUSY}, 1)
    held_disk.release()
    await first.complete.wait()
    queue.add(NAMES[:1], writer(2).add(0), later, 0)
    await later.complete.wait()
    assert later.statuses == {0: AddStatus.OK}
