"""Runs several bookies in one process, with in-memory entry stores and a metadata store that can fail."""

import asyncio
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from prometheus_client import CollectorRegistry

from magnetar.bookie.bookie import Bookie
from magnetar.bookie.storage.cookies import repair_identity
from magnetar.bookie.storage.disk import DiskUsage
from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.ledger.transport.bookie_directory import BookieDirectory, Unreachable
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    BookieRpc,
    LacQuery,
    LacResult,
    ReadGroup,
    ReadResult,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.node.settings import BookieSettings
from testing.faulty_store import FaultyStore
from testing.memory_entry_store import MemoryEntryStore
from testing.memory_store import MemoryStore

KEYSPACE = Keyspace("test")
DISK_BYTES = 1 << 40
METRICS = CollectorRegistry()
"""Of all bookies that a test process starts here: to create metrics takes half of the time in which such a bookie
starts. A test that reads them has a registry of its own."""


class BookieCluster:
    """What runs on it (brokers, logs, repair) is for subclasses.

    store     as clients of the cluster reach it; bookies use `store.inner`, which does not fail
    entries   what each bookie stores; it outlives the bookie
    cut       bookies that answer nothing
    disk      cleared: no bookie's fsync returns
    used      share of every bookie's disk that is in use: see `fill_disks`
    reads     all that was asked of bookies
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.store = FaultyStore(MemoryStore())
        self.keyspace = KEYSPACE
        self.bookies: dict[str, Bookie] = {}
        self.entries: dict[str, EntryStore] = {}
        self.cut: set[str] = set()
        self.disk = asyncio.Event()
        self.disk.set()
        self.used = 0.1
        self.reads: list[ReadGroup] = []
        self._locals: dict[str, tuple[Bookie, BookieRpc]] = {}

    async def start_bookie(self, name: str, settings: dict[str, Any] | None = None, **options: Any) -> Bookie:
        """`options` are those of `Bookie.start`."""

        async def sync() -> None:
            await self.disk.wait()

        entries = self.entries.setdefault(name, MemoryEntryStore(sync))

        async def open_store(directory: Path, memory_bytes: int) -> EntryStore:
            return entries

        merged = {
            "id": name,
            "data_dir": self.folder / name,
            "cluster": "test",
            "gc_interval_s": 3600,
            **(settings or {}),
        }
        options = {"open_store": open_store, "gauge": self._disk_usage, "registry": METRICS, **options}
        bookie = await Bookie.start(BookieSettings(**merged), self.store.inner, self.keyspace, serve=False, **options)
        self.bookies[name] = bookie
        return bookie

    async def lose_disk(self, name: str) -> None:
        """The bookie starts again with an empty directory and --repair-bookie."""
        await self.bookies.pop(name).stop()
        del self.entries[name]
        await repair_identity(self.store.inner, self.keyspace, name)
        await self.start_bookie(name)

    def _disk_usage(self) -> DiskUsage:
        return DiskUsage(round((1 - self.used) * DISK_BYTES), DISK_BYTES)

    async def fill_disks(self, used: float) -> None:
        """Returns when all bookies have registered what follows from that."""
        self.used = used
        for bookie in self.bookies.values():
            await bookie.check_disk()

    def new_directory(self) -> BookieDirectory:
        return BookieDirectory(self.store, self.keyspace, lambda found: Connection(self, found.bookie_id))

    def local(self, name: str) -> BookieRpc:
        """The bookie itself, cut off or not."""
        bookie = self.bookies[name]
        if name not in self._locals or self._locals[name][0] is not bookie:
            self._locals[name] = (bookie, bookie.local())
        return self._locals[name][1]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    def heal(self) -> None:
        """Store and bookies answer from here on."""
        self.store.heal()
        self.cut.clear()
        self.disk.set()

    async def stop(self) -> None:
        self.heal()
        for bookie in self.bookies.values():
            await bookie.stop()
        await self.store.close()


class Connection:
    """A bookie as others reach it: it answers nothing while it is cut off, or gone."""

    def __init__(self, cluster: BookieCluster, bookie_id: str) -> None:
        self.bookie_id = bookie_id
        self._cluster = cluster

    def _to(self) -> BookieRpc:
        cluster = self._cluster
        reachable = self.bookie_id in cluster.bookies and self.bookie_id not in cluster.cut
        return cluster.local(self.bookie_id) if reachable else Unreachable(self.bookie_id)

    @property
    def metadata_copy(self) -> Any:
        return getattr(self._to(), "metadata_copy", None)

    def add(self, group: AddGroup) -> asyncio.Future[AddResult]:
        return self._to().add(group)

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        self._cluster.reads.append(group)
        return self._to().read(group)

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        return self._to().read_lac(query)
