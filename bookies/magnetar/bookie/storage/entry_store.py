"""The interface to the store that holds a bookie's entries, ledger marks and identity.

A ledger's *mark* is its state on this bookie, such as whether it is fenced. A *group* is a set of changes that share
one fsync.

The interface is implemented by `rocksdb.RocksEntryStore` and by an in-memory store for tests. Both follow these rules:

1. Only one task at a time calls `commit`, which returns once the whole group is durable. After a crash before that
   point, any part of the group may have been stored.
2. Reads see all committed groups, and may also see a group that is still being committed. Callers wait for that group
   to become durable (see `group_commit`).
3. A failed read returns a `Damaged` value. It never means that the entry is absent.
4. The store counts its groups. If it finds fewer groups on opening than it had made durable, it reports the loss in
   `incomplete`.

A bookie wraps the former in `resuming.ResumingStore`, whose reads and changes may also raise StoreFull.
"""

import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from magnetar.metadata.model.records import NO_ENTRY

ENTRIES_PER_READ_MAX = 1024
"""The maximum number of entries per query, including absent entries."""
WATERMARK = "watermark"
"""The key of the only record about the bookie itself that changes often. Losing its last change does no harm."""

ITEM_OVERHEAD_BYTES = 256
"""The overhead that memory limits add to the size of each item."""

_MARK = struct.Struct(">BBQq")
_MARK_VERSION = 1
_FENCED = 1
_STORED = 2

NO_SPACE = "No space left on device"
_LACK_OF_SPACE = re.compile(rf"{NO_SPACE}|[Qq]uota exceeded")
_FAILED_SYNC = re.compile(r"an fsync failed|[Ww]hile \w*sync")


class StoreStalled(Exception):
    """The store is temporarily not accepting writes. No part of the group was written, so retry the commit."""


class StoreFull(StoreStalled):
    """The disk has no space for the call, which may last long. No part of the group was written."""


class StoreFailed(Exception):
    """A write or an fsync failed: what is durable is unknown until the store is opened again."""


class StoreDamaged(Exception):
    """The store, or its list of ledgers, cannot be read in full."""


class StoreUnopenable(Exception):
    """The store cannot be opened for an external reason: space, permissions, limits of the system."""


class StillOnDisk(Exception):
    """Some deleted entries cannot be removed from the store's files. The message gives the cause and the remedy."""


def is_lack_of_space(error: Exception) -> bool:
    """Returns whether an allocation has failed. A failed fsync never counts, because it may have dropped data."""
    return bool(_LACK_OF_SPACE.search(str(error))) and not _FAILED_SYNC.search(str(error))


def may_be_of_the_disk(error: Exception) -> bool:
    """Returns whether an unexpected error may mean that the disk, or data confirmed by an fsync, cannot be trusted.

    RocksDB raises bare Exceptions. Connection errors are excluded explicitly, because they are also OSErrors.
    """
    if isinstance(error, ConnectionError | TimeoutError) or is_lack_of_space(error):
        return False
    return type(error) is Exception or isinstance(error, OSError | StoreFailed | StoreDamaged)


@dataclass(frozen=True, slots=True)
class Damaged:
    """A value that is stored, or may be stored, but cannot be read."""

    message: str


Value = bytes | Damaged | None
"""The result of reading an entry. None means that the entry is not stored."""


@dataclass(frozen=True, slots=True)
class LedgerMark:
    """The state that a bookie stores for a ledger, apart from its entries.

    Attributes:
        token: A random value that identifies the ledger, taken from the first add or fence.
        epoch: The highest epoch seen. It never decreases.
        fenced: Whether ordinary adds are rejected. It is never reset.
        stored: Whether the bookie may have entries of the ledger.
        deleted_us: When the bookie last deleted the ledger, or 0 if it never did. A nonzero value is a tombstone.
    """

    token: bytes
    epoch: int
    fenced: bool = False
    stored: bool = False
    deleted_us: int = 0


def encode_mark(mark: LedgerMark) -> bytes:
    """Encodes a mark as `version u8 | flags u8 | epoch u64 | deleted_us i64` (big-endian), followed by the token."""
    flags = _FENCED * mark.fenced | _STORED * mark.stored
    return _MARK.pack(_MARK_VERSION, flags, mark.epoch, mark.deleted_us) + mark.token


def decode_mark(data: bytes) -> LedgerMark | Damaged:
    if len(data) < _MARK.size:
        return Damaged(f"the ledger's stored state is too short: bytes=`{len(data)}`")
    version, flags, epoch, deleted_us = _MARK.unpack_from(data)
    if version != _MARK_VERSION or flags & ~(_FENCED | _STORED):
        return Damaged(f"the ledger's stored state has an unknown version: version=`{version}` flags=`{flags}`")
    return LedgerMark(data[_MARK.size :], epoch, bool(flags & _FENCED), bool(flags & _STORED), deleted_us)


class LedgerStatus(NamedTuple):
    """The stored state of a ledger. `last_entry` and that entry's `lac` are NO_ENTRY if there are no entries.

    If the mark is Damaged, nothing is known about the ledger. If `tail_damage` is set, `last_entry` and `lac` are
    invalid.
    """

    mark: LedgerMark | Damaged | None
    last_entry: int = NO_ENTRY
    lac: int = NO_ENTRY
    tail_damage: str = ""


class Table(NamedTuple):
    """Consecutive entries of a ledger that a store has written, but not yet committed. The store chooses `number`."""

    ledger_id: int
    first: int
    entries: int
    size_bytes: int
    number: int


@dataclass(slots=True)
class GroupWrites:
    """The changes of one group. A group does not add entries to a ledger that it deletes."""

    entries: list[tuple[int, int, bytes]] = field(default_factory=list)
    """The entries to store, as (ledger_id, entry_id, envelope)."""
    marks: dict[int, LedgerMark] = field(default_factory=dict)
    forgotten: list[int] = field(default_factory=list)
    """Ledgers whose marks are deleted."""
    deleted: list[int] = field(default_factory=list)
    """Ledgers whose entries are deleted."""
    meta: dict[str, bytes] = field(default_factory=dict)
    healed: list[tuple[int, int]] = field(default_factory=list)
    """Those of the entries that replace a damaged copy, as (ledger_id, entry_id)."""
    table: Table | None = None
    """Further entries to store. Their ids are higher than those of all entries that their ledger had before."""

    def extended_ledgers(self) -> set[int]:
        """Returns the ledgers that get entries."""
        ledger_ids = {ledger_id for ledger_id, _, _ in self.entries}
        return ledger_ids if self.table is None else ledger_ids | {self.table.ledger_id}

    def ledgers(self) -> set[int]:
        return self.extended_ledgers() | self.marks.keys() | {*self.forgotten, *self.deleted}


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """A query for the entries first..last (inclusive). The result has at least one entry, and more up to max_bytes.

    After large entries, the result may also end before a small entry that would have fitted.

    Attributes:
        caller_verifies: Whether the caller verifies the envelopes and needs to know of no other damage. The store may
            then return a damaged value instead of Damaged. It still never reports a damaged entry as absent.
    """

    ledger_id: int
    first: int
    last: int
    max_bytes: int
    caller_verifies: bool = False


@dataclass(frozen=True, slots=True)
class EntryRead:
    """The result of a query.

    Attributes:
        values: The values of the entries first, first + 1, and so on. None means that an entry is not stored.
        mark: The ledger's mark, which was read after the values.
    """

    values: list[bytes | Damaged | None]
    mark: LedgerMark | Damaged | None


@dataclass(frozen=True, slots=True)
class StoreUsage:
    """Bytes on disk, and how many of them belong to deleted entries, as far as the store knows.

    `log_bytes` is the size of the write-ahead log in the data directory, which `stored_bytes` does not include.
    """

    stored_bytes: int
    garbage_bytes: int
    log_bytes: int = 0
    extents: int = 0
    """The number of separately rewritten parts of the store, each of which has one or two files."""
    stuck_bytes: int = 0
    """The garbage that cannot be removed, because its file is damaged or there was no space to rewrite it."""
    damaged_tables: int = 0


class Shortage(NamedTuple):
    """What a measurement of the disk does not show (see `full_disk/resuming.py`).

    Attributes:
        is_suspended: Whether the store accepts no writes, because one has run out of space.
        borrowed_bytes: The part of the free space that is only for deletions and rewrites.
    """

    is_suspended: bool = False
    borrowed_bytes: int = 0


class RewriteGoal(NamedTuple):
    """Says which garbage the store removes by rewriting files.

    Attributes:
        garbage_share: How much garbage may remain, as a fraction of the live data.
        room_bytes: How much a step may write before it frees the former files.
        deleted_until_us: Garbage that is as old as this time is removed, however little it is.
        pause_factor: After each step, the store pauses for the duration of the step multiplied by this factor.
    """

    garbage_share: float
    room_bytes: int
    deleted_until_us: int = 0
    pause_factor: float = 0.0


class EntryStore(Protocol):
    @property
    def incomplete(self) -> str:
        """The reason why durable groups may be missing, as detected on opening, or an empty string if none are.

        The next commit erases the evidence of the loss. That commit must therefore durably record that the store is
        incomplete.
        """
        ...

    @property
    def empty(self) -> bool:
        """Whether no group has ever been committed."""
        ...

    @property
    def meta(self) -> Mapping[str, bytes]: ...

    @property
    def shortage(self) -> Shortage: ...

    async def commit(self, writes: GroupWrites) -> None:
        """Commits a group, even an empty one, durably. Raises StoreStalled (nothing was written) or StoreFailed."""
        ...

    async def write_table(self, ledger_id: int, first: int, entries: Sequence[bytes]) -> Table | None:
        """Prepares entries for a later group, or returns None if it cannot. Call `discard_table` afterwards."""
        ...

    async def discard_table(self) -> None:
        """Removes the prepared entries, unless a group has committed them."""
        ...

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]: ...

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], bytes | Damaged | None]: ...

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]: ...

    async def marks(self, wanted: Callable[[LedgerMark], bool] = lambda _: True) -> list[tuple[int, LedgerMark]]:
        """Returns the wanted marks, sorted by ledger id. Raises StoreDamaged if any mark cannot be read."""
        ...

    async def sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        """Returns about how many bytes each ledger takes. The size of an unreadable ledger is at least 1."""
        ...

    @property
    def has_generations(self) -> bool:
        """Whether new entries are stored in the order of their arrival, which earlier releases cannot read."""
        ...

    async def start_generations(self) -> None:
        """Durably switches to that layout. Raises StoreFailed."""
        ...

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        """Counts the entries of deleted ledgers as garbage. Call this regularly, even with no ledgers.

        This and the following two methods raise StoreFailed, or StoreStalled if they can be repeated later.
        """
        ...

    async def rewrite(self, goal: RewriteGoal) -> bool:
        """Takes some steps towards the goal. Returns whether another call may get further."""
        ...

    async def purge(self, goal: Callable[[], RewriteGoal], *, everything: bool) -> None:
        """Removes deleted entries from the logs, and from the files that `rewrite` does not select by age.

        With `everything`, no file has an entry afterwards that was deleted before the call. `goal` gives the current
        room and pace. Raises StillOnDisk.
        """
        ...

    def usage(self) -> StoreUsage: ...

    async def close(self) -> None: ...
