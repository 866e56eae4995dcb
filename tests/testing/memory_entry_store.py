"""An entry store in memory that distinguishes written from durable groups, as a disk does.

`commit` first writes, then awaits its `sync`, and only then counts the group as durable. A `crash` at any moment leaves
the durable groups, and of the group that was being committed the part that the caller chooses.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field

from magnetar.bookie.storage.entry_store import (
    ENTRIES_PER_READ_MAX,
    Damaged,
    EntryQuery,
    EntryRead,
    GroupWrites,
    LedgerMark,
    LedgerStatus,
    RewriteGoal,
    Shortage,
    StoreFailed,
    StoreStalled,
    StoreUsage,
)
from magnetar.metadata.model.records import NO_ENTRY
from magnetar.wire.envelope import peek


async def _at_once() -> None:
    """The sync of a disk without latency."""


@dataclass(slots=True)
class _Contents:
    entries: dict[int, dict[int, bytes]] = field(default_factory=dict)
    marks: dict[int, LedgerMark] = field(default_factory=dict)
    meta: dict[str, bytes] = field(default_factory=dict)
    groups: int = 0

    def apply(self, writes: GroupWrites) -> None:
        for ledger_id in writes.deleted:
            self.entries.pop(ledger_id, None)
        for ledger_id in writes.forgotten:
            self.marks.pop(ledger_id, None)
        for ledger_id, entry_id, data in writes.entries:
            self.entries.setdefault(ledger_id, {})[entry_id] = data
        self.marks.update(writes.marks)
        self.meta.update(writes.meta)
        self.groups += 1

    def copy(self) -> _Contents:
        entries = {ledger_id: dict(stored) for ledger_id, stored in self.entries.items()}
        return _Contents(entries, dict(self.marks), dict(self.meta), self.groups)


class MemoryEntryStore:
    """See the module. `stalls` refuses that many commits; `damaged` holds the entries whose reads fail.

    is_damaged   is asked at each read of an entry whether it fails this time
    """

    def __init__(
        self,
        sync: Callable[[], Awaitable[None]] = _at_once,
        *,
        incomplete: str = "",
        is_damaged: Callable[[], bool] = lambda: False,
    ) -> None:
        self.incomplete = incomplete
        self.shortage = Shortage()
        self.stalls = 0
        self.damaged: set[tuple[int, int]] = set()
        self._sync = sync
        self._is_damaged = is_damaged
        self._written = _Contents()
        self._durable = _Contents()
        self._committing: GroupWrites | None = None

    def crash(
        self,
        sync: Callable[[], Awaitable[None]] = _at_once,
        *,
        lose_groups: bool = False,
        survives: Callable[[GroupWrites], GroupWrites | None] = lambda writes: None,
    ) -> MemoryEntryStore:
        """The store as the next process finds it. With `lose_groups` the disk lost all synced groups.

        survives   what is found of the group that was being committed: none of it, all, or a part
        """
        # The store stays incomplete until a group is committed, however often the process ends before that.
        incomplete = "groups are missing" if lose_groups else self.incomplete
        store = MemoryEntryStore(sync, incomplete=incomplete, is_damaged=self._is_damaged)
        kept = _Contents(meta=self._durable.meta, groups=1) if lose_groups else self._durable
        store._durable, store._written = kept.copy(), kept.copy()
        if self._committing is not None and (part := survives(self._committing)) is not None and not lose_groups:
            store._durable.apply(part)
            store._written.apply(part)
        store.damaged = set(self.damaged)
        return store

    def durable_entries(self, ledger_id: int) -> Mapping[int, bytes]:
        """The entries of a ledger that would survive a crash now."""
        return self._durable.entries.get(ledger_id, {})

    @property
    def empty(self) -> bool:
        return self._durable.groups == 0

    @property
    def meta(self) -> Mapping[str, bytes]:
        return self._written.meta

    async def commit(self, writes: GroupWrites) -> None:
        if self.stalls > 0:
            self.stalls -= 1
            raise StoreStalled("the store stalls")
        self._written.apply(writes)
        self._committing = writes
        try:
            await self._sync()
        except OSError as error:
            raise StoreFailed(f"an fsync failed: error=`{error}`") from error
        self._durable.apply(writes)
        self._committing = None
        self.incomplete = ""

    async def write_table(self, ledger_id, first, entries):
        return None

    async def discard_table(self):
        pass

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return {ledger_id: self._load(ledger_id) for ledger_id in ledger_ids}

    def _load(self, ledger_id: int) -> LedgerStatus:
        mark = self._written.marks.get(ledger_id)
        last_entry = max(self._written.entries.get(ledger_id, ()), default=NO_ENTRY)
        if last_entry == NO_ENTRY:
            return LedgerStatus(mark)
        value = self._value(ledger_id, last_entry)
        if not isinstance(value, bytes):
            return LedgerStatus(mark, tail_damage="the last entry is damaged")
        return LedgerStatus(mark, last_entry, peek(value).lac)

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], bytes | Damaged | None]:
        return {key: self._value(*key) for key in keys}

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return [EntryRead(self._values(query), self._written.marks.get(query.ledger_id)) for query in queries]

    def _values(self, query: EntryQuery) -> list[bytes | Damaged | None]:
        values: list[bytes | Damaged | None] = []
        size_bytes = 0
        for entry_id in range(query.first, min(query.last, query.first + ENTRIES_PER_READ_MAX - 1) + 1):
            value = self._value(query.ledger_id, entry_id)
            size_bytes += len(value) if isinstance(value, bytes) else 0
            if values and size_bytes > query.max_bytes:
                break
            values.append(value)
        return values

    def _value(self, ledger_id: int, entry_id: int) -> bytes | Damaged | None:
        value = self._written.entries.get(ledger_id, {}).get(entry_id)
        if (ledger_id, entry_id) in self.damaged or (value is not None and self._is_damaged()):
            return Damaged("the entry is damaged")
        return value

    async def marks(self, wanted: Callable[[LedgerMark], bool] = lambda _: True) -> list[tuple[int, LedgerMark]]:
        return sorted((ledger_id, mark) for ledger_id, mark in self._written.marks.items() if wanted(mark))

    async def sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        return {i: sum(map(len, self._written.entries.get(i, {}).values())) for i in ledger_ids}

    has_generations = True

    async def start_generations(self) -> None:
        """Memory has no layout."""

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        """Memory is free at once."""

    async def rewrite(self, goal: RewriteGoal) -> bool:
        return False

    async def purge(self, goal: Callable[[], RewriteGoal], *, everything: bool) -> None:
        """There are no files."""

    def usage(self) -> StoreUsage:
        stored = sum(len(data) for ledger in self._written.entries.values() for data in ledger.values())
        return StoreUsage(stored, 0)

    async def close(self) -> None:
        """Nothing is open."""
