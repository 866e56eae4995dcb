import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from magnetar.ledger.transport import bookie_directory
from magnetar.ledger.transport.bookie_directory import NOTIFIED_AT_ONCE, BookieDirectory, Unreachable
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddStatus, BookieRpc, EntryOutcome, LacQuery, ReadGroup
from magnetar.metadata.model.codec import encode_bookie
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration, BookieState
from magnetar.metadata.store import Delete, MetadataError, MetadataStore, Put
from testing.faulty_store import with_silent_watches
from testing.ledger_world import ledger_record, registration
from testing.memory_store import MemoryStore

KEYS = Keyspace("test")


class Connections:
    def __init__(self) -> None:
        self.made: list[tuple[str, str]] = []
        self.ended: list[BookieRpc] = []

    def connect(self, bookie: BookieRegistration) -> BookieRpc:
        self.made.append((bookie.bookie_id, bookie.address))
        return Unreachable(bookie.bookie_id)


class Directory:
    def __init__(self, store: MetadataStore) -> None:
        self.store = store
        self.connections = Connections()
        self.directory = BookieDirectory(
            store, KEYS, self.connections.connect, disconnect=self.connections.ended.append
        )
        self.changes = 0
        self.directory.on_change(self._changed)

    def _changed(self) -> None:
        self.changes += 1

    async def put(self, *bookies: BookieRegistration) -> None:
        await self.store.txn([], [Put(KEYS.bookie(b.bookie_id), encode_bookie(b)) for b in bookies])

    async def delete(self, bookie_id: str) -> None:
        await self.store.txn([], [Delete(KEYS.bookie(bookie_id))])

    def names(self) -> list[str]:
        return sorted(bookie.bookie_id for bookie in self.directory.registered())

    async def until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(5):
            while not holds():  # noqa: ASYNC110
                await asyncio.sleep(0)


@pytest.fixture
async def world() -> AsyncIterator[Directory]:
    store = MemoryStore()
    world = Directory(store)
    yield world
    await world.directory.stop()
    await store.close()


async def test_the_directory_lists_the_bookies_at_its_start_and_follows_them(world: Directory) -> None:
    await world.put(registration("a"), registration("b"))
    async with world.directory:
        assert world.names() == ["a", "b"]
        changes = world.changes
        await world.put(registration("b", state=BookieState.DRAINING), registration("c"))
        await world.until(lambda: world.names() == ["a", "b", "c"])
        assert world.changes == changes + 1, "one transaction is one change"
        await world.delete("a")
        await world.until(lambda: world.names() == ["b", "c"])


async def test_writers_are_notified_what_matters_to_them_and_not_each_report_of_free_space(world: Directory) -> None:
    """Each bookie reports every minute, and a broker has ten thousands of writers."""
    await world.put(registration("a", disk_free_bytes=1000))
    async with world.directory:
        for free_bytes, told in ((1000, 1), (950, 1), (900, 1), (899, 2), (850, 2), (1000, 3)):
            await world.put(registration("a", disk_free_bytes=free_bytes, unknown_copies=free_bytes))
            await world.until(lambda free=free_bytes: world.directory.registered()[0].unknown_copies == free)  # type: ignore[misc]
            assert world.changes == told
        await world.put(registration("a", disk_free_bytes=1000, rack="r"))
        await world.until(lambda: world.changes == 4)


async def test_others_run_while_many_writers_are_notified(world: Directory) -> None:
    turns, notified_in, known = 0, list[int](), True

    async def take_turns() -> None:
        nonlocal turns
        while known:
            turns += 1
            await asyncio.sleep(0)

    async with world.directory:
        for _ in range(3 * NOTIFIED_AT_ONCE):
            world.directory.on_change(lambda: notified_in.append(turns))
        others = asyncio.create_task(take_turns())
        await world.put(registration("a"))
        await world.until(lambda: len(notified_in) == 3 * NOTIFIED_AT_ONCE)
        known = False
        await others
    assert len(set(notified_in)) >= 3


async def test_a_connection_is_kept_while_the_session_lasts_and_beyond_it(world: Directory) -> None:
    await world.put(registration("a"))
    await world.directory.start()
    connection = world.directory.rpc("a")
    await world.put(registration("a", disk_free_bytes=5))
    await world.until(lambda: world.directory.registered()[0].disk_free_bytes == 5)
    assert world.directory.rpc("a") is connection
    await world.delete("a")
    await world.until(lambda: not world.names())
    # A bookie without a session may still answer.
    assert world.directory.rpc("a") is connection
    assert world.connections.made == [("a", "a:7660")]


async def test_a_bookie_that_registers_again_gets_a_new_connection(world: Directory) -> None:
    await world.put(registration("a"))
    await world.directory.start()
    old = world.directory.rpc("a")
    await world.delete("a")
    await world.put(registration("a", address="elsewhere:1"))
    await world.until(lambda: [b.address for b in world.directory.registered()] == ["elsewhere:1"])
    assert world.directory.rpc("a") is not old
    assert world.connections.ended == [old]
    assert world.connections.made == [("a", "a:7660"), ("a", "elsewhere:1")]


async def test_an_unknown_bookie_does_not_answer(world: Directory) -> None:
    await world.directory.start()
    rpc = world.directory.rpc("unknown")
    record = ledger_record(("unknown",), "1/1/1")
    add = await rpc.add(AddGroup(record.ledger_id, 1, record.token, (b"",)))
    assert add.status is AddStatus.NO_ANSWER
    read = await rpc.read(ReadGroup(record.ledger_id, 1, record.token, 0, 0))
    assert [response.outcome for response in read.responses] == [EntryOutcome.UNKNOWN]
    assert (await rpc.read_lac(LacQuery(record.ledger_id, 1, record.token))).outcome is EntryOutcome.UNKNOWN


async def test_a_registration_that_cannot_be_read_is_none(world: Directory) -> None:
    await world.put(registration("a"))
    await world.store.txn([], [Put(KEYS.bookie("b"), b"\xff\xff")])
    await world.directory.start()
    assert world.names() == ["a"]


async def test_after_a_gap_it_lists_again(world: Directory) -> None:
    store = MemoryStore(history_changes_max=2)
    gapped = Directory(store)
    await gapped.put(registration("a"), registration("b"))
    await gapped.directory.start()
    # All before the directory's task runs again, so that the history of its watch is compacted.
    for n in range(5):
        await gapped.put(registration(f"c{n}"))
    await gapped.delete("a")
    await gapped.until(lambda: gapped.names() == ["b", "c0", "c1", "c2", "c3", "c4"])
    await gapped.directory.stop()
    await store.close()


async def test_a_removed_callback_is_not_called(world: Directory) -> None:
    await world.directory.start()
    calls: list[int] = []
    forget = world.directory.on_change(lambda: calls.append(1))
    forget()
    forget()
    await world.put(registration("a"))
    await world.until(lambda: world.names() == ["a"])
    assert calls == []


async def test_a_change_that_the_watch_has_dropped_is_seen_later(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bookie_directory, "LISTED_AGAIN_S", 0.01)
    world = Directory(with_silent_watches())
    await world.put(registration("a"), registration("b"))
    async with world.directory:
        await world.delete("a")
        await world.until(lambda: world.names() == ["b"])


async def test_a_store_that_refuses_for_a_moment_does_not_end_the_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bookie_directory, "LISTED_AGAIN_S", 0.01)
    store = with_silent_watches()
    store.refuses_read = lambda number: number % 2 == 0
    world = Directory(store)
    async with world.directory:
        await world.put(registration("a"))
        await world.until(lambda: world.names() == ["a"])


async def test_a_store_that_refuses_the_first_listing_is_reported() -> None:
    store = with_silent_watches()
    store.refuses_read = lambda number: number == 1
    with pytest.raises(MetadataError, match="refuses"):
        await Directory(store).directory.start()
