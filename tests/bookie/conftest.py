"""Fixtures for the tests of a bookie: a ledger's writer, bookies with stores in memory, a disk that can be held."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.metadata_copy.store import CopyStore
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.bookie.storage.rocksdb import RocksEntryStore
from magnetar.ledger.transport.bookie_rpc import AddGroup, LacQuery, ReadGroup
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Authorizer
from magnetar.node.server import PortCertificate
from magnetar.node.settings import BookieSettings
from magnetar.wire.envelope import encode
from testing.memory_entry_store import MemoryEntryStore
from testing.memory_store import MemoryStore

MIB = 1 << 20


class LedgerWriter:
    """Makes the entries and calls of one ledger; `lac` is always the entry before."""

    def __init__(self, ledger_id: int = 7, epoch: int = 1) -> None:
        self.ledger_id = ledger_id
        self.epoch = epoch
        self.token = b"token-%010d" % ledger_id

    def entry(self, entry_id: int, payload: bytes = b"payload") -> bytes:
        return encode(self.ledger_id, entry_id, entry_id - 1, (entry_id + 1) * len(payload), payload)

    def add(
        self, *entry_ids: int, payload: bytes = b"payload", recovery: bool = False, epoch: int | None = None
    ) -> AddGroup:
        entries = tuple(self.entry(entry_id, payload) for entry_id in entry_ids)
        return AddGroup(self.ledger_id, self.epoch if epoch is None else epoch, self.token, entries, recovery)

    def read(self, first: int, last: int, *, fence: bool = False, epoch: int | None = None) -> ReadGroup:
        return ReadGroup(self.ledger_id, self.epoch if epoch is None else epoch, self.token, first, last, fence)

    def lac(self, *, fence: bool = False, epoch: int | None = None) -> LacQuery:
        return LacQuery(self.ledger_id, self.epoch if epoch is None else epoch, self.token, fence)


@pytest.fixture
def writer() -> Callable[..., LedgerWriter]:
    return LedgerWriter


class HeldDisk:
    """A sync that waits while the disk is held; `syncing` is set while one waits."""

    def __init__(self) -> None:
        self._free = asyncio.Event()
        self._free.set()
        self.syncing = asyncio.Event()
        self.error: OSError | None = None

    async def sync(self) -> None:
        self.syncing.set()
        await self._free.wait()
        self.syncing.clear()
        if self.error is not None:
            raise self.error

    def hold(self) -> None:
        self._free.clear()

    def release(self) -> None:
        self._free.set()


@pytest.fixture
def held_disk() -> HeldDisk:
    return HeldDisk()


class Deaths:
    """Records deaths instead of ending the process."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.died = asyncio.Event()

    def __call__(self, message: str) -> None:
        self.messages.append(message)
        self.died.set()


@pytest.fixture
def deaths() -> Deaths:
    return Deaths()


class InjectedDisk:
    def __init__(self) -> None:
        self.used_share = 0.5

    def __call__(self) -> DiskUsage:
        return DiskUsage(round((1 - self.used_share) * 1000) * MIB, 1000 * MIB)


@pytest.fixture
def disk() -> InjectedDisk:
    return InjectedDisk()


@pytest.fixture
def keyspace() -> Keyspace:
    return Keyspace("test")


@pytest.fixture
async def metadata() -> AsyncIterator[MetadataStore]:
    async with MemoryStore() as store:
        yield store


class BookieMaker:
    """Starts bookies, in memory by default, and stops them at the end of the test."""

    def __init__(self, metadata: MetadataStore, keyspace: Keyspace, directory: Path) -> None:
        self.metadata = metadata
        self.keyspace = keyspace
        self.directory = directory
        self.deaths = Deaths()
        self.crashes = Deaths()
        self.now_us = 1_000_000_000_000_000
        self.store = MemoryEntryStore()
        self._bookies: list[Bookie] = []

    async def start(
        self,
        bookie_id: str = "bookie0",
        *,
        store: EntryStore | None = None,
        rocksdb: bool = False,
        serve: bool = False,
        listen: str = "127.0.0.1:0",
        gauge: Callable[[], DiskUsage] | None = None,
        memory_bytes: int = 32 * MIB,
        data_dir: Path | None = None,
        authorizer: Authorizer | None = None,
        certificate: PortCertificate | None = None,
        refuses_old_metadata: bool = False,
        copy: CopyStore | None = None,
    ) -> Bookie:
        """`certificate`: instead of its plain port it has one for servers."""
        opened = store or self.store

        async def open_memory(directory: Path, memory_bytes: int) -> EntryStore:
            return opened

        port = {"listen": listen} if certificate is None else {"internal_listen": listen, "tls_dir": "tls"}
        settings = BookieSettings(
            id=bookie_id,
            data_dir=data_dir or self.directory / bookie_id,
            memory_bytes=memory_bytes,
            gc_interval_s=3600,
            lease_s=1.0,
            **port,
        )
        bookie = await Bookie.start(
            settings,
            self.metadata,
            self.keyspace,
            registry=CollectorRegistry(),
            serve=serve,
            authorizer=authorizer,
            certificate=certificate,
            gauge=gauge or InjectedDisk(),
            now_us=lambda: self.now_us,
            die=self.deaths,
            crash=self.crashes,
            open_store=RocksEntryStore.open if rocksdb else open_memory,
            refuses_old_metadata=refuses_old_metadata,
            copy=copy,
        )
        self._bookies.append(bookie)
        return bookie

    async def stop_all(self) -> None:
        for bookie in self._bookies:
            await bookie.stop()


@pytest.fixture
async def bookies(metadata: MetadataStore, keyspace: Keyspace, tmp_path: Path) -> AsyncIterator[BookieMaker]:
    maker = BookieMaker(metadata, keyspace, tmp_path)
    yield maker
    await maker.stop_all()
    assert not maker.deaths.messages
