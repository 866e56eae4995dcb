"""The boundary to the disk: the store of a bookie's entries, marks and identity.

Implementations: `rocksdb.RocksEntryStore`, and one in memory for tests. Both keep these rules:

1. One task at a time calls `commit`. It returns when the whole group is durable. After a crash before that, any part of
   the group may be stored.
2. Reads see all committed groups, and may see a group that is still being committed: callers wait for it, see
   `group_commit`.
3. A read that fails returns a `Damaged` value. It never means "not there".
4. Groups are counted. A store that opens with fewer groups than were durable says so in `incomplete`.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from magnetar.metadata.model.records import NO_ENTRY

ENTRIES_PER_READ_MAX = 1024
"""Entries of one query, absent ones included."""
ITEM_OVERHEAD_BYTES = 256
"""Counted for an item in addition to its bytes, where memory is limited."""

_MARK = struct.Struct(">BBQq")
_MARK_VERSION = 1
_FENCED = 1
_STORED = 2


class StoreStalled(Exception):
    """The store accepts no writes for a moment. Nothing of the group was written: try again."""


class StoreFailed(Exception):
    """A write or an fsync failed: what is durable is unknown until the store is opened again."""


class StoreDamaged(Exception):
    """The store, or a list in it, cannot be read in full."""


class StoreUnopenable(Exception):
    """The store cannot be opened for an external reason: space, permissions, limits of the system."""


def may_be_of_the_disk(error: Exception) -> bool:
    """Whether an unexpected error may mean that the disk, or what an fsync has confirmed, cannot be trusted.

    RocksDB's errors are bare Exceptions. Errors of a connection are OSErrors, too.
    """
    if isinstance(error, ConnectionError | TimeoutError):
        return False
    return type(error) is Exception or isinstance(error, OSError | StoreFailed | StoreDamaged)


@dataclass(frozen=True, slots=True)
class Damaged:
    """A value that cannot be read, though it is or may be stored."""

    message: str


@dataclass(frozen=True, slots=True)
class LedgerMark:
    """The state of a ledger in a bookie, besides its entries.

    token       the ledger's token, from the first add or fence
    epoch       the highest one seen; it never decreases
    fenced      ordinary adds are refused; it is never reset
    stored      the bookie may have entries of the ledger
    deleted_us  when the ledger was last deleted here, 0 = never: a tombstone
    """

    token: bytes
    epoch: int
    fenced: bool = False
    stored: bool = False
    deleted_us: int = 0


def encode_mark(mark: LedgerMark) -> bytes:
    """`version u8 | flags u8 | epoch u64 | deleted_us i64`, big-endian, then the token."""
    flags = _FENCED * mark.fenced | _STORED * mark.stored
    return _MARK.pack(_MARK_VERSION, flags, mark.epoch, mark.deleted_us) + mark.token


def decode_mark(data: bytes) -> LedgerMark | Damaged:
    if len(data) < _MARK.size:
        return Damaged(f"the ledger's mark is too short: bytes=`{len(data)}`")
    version, flags, epoch, deleted_us = _MARK.unpack_from(data)
    if version != _MARK_VERSION or flags & ~(_FENCED | _STORED):
        return Damaged(f"the ledger's mark has an unknown version: version=`{version}` flags=`{flags}`")
    return LedgerMark(data[_MARK.size :], epoch, bool(flags & _FENCED), bool(flags & _STORED), deleted_us)


class LedgerStatus(NamedTuple):
    """A ledger as it is stored. `last_entry` and its `lac` are NO_ENTRY without entries.

    With a Damaged mark, nothing is known; with `tail_damage` set, last_entry and lac are invalid.
    """

    mark: LedgerMark | Damaged | None
    last_entry: int = NO_ENTRY
    lac: int = NO_ENTRY
    tail_damage: str = ""


@dataclass(slots=True)
class GroupWrites:
    """The changes of one group. Deletions are applied first."""

    entries: list[tuple[int, int, bytes]] = field(default_factory=list)
    """(ledger_id, entry_id, envelope)"""
    marks: dict[int, LedgerMark] = field(default_factory=dict)
    forgotten: list[int] = field(default_factory=list)
    """Ledgers whose marks are deleted."""
    deleted: list[int] = field(default_factory=list)
    """Ledgers whose entries are deleted."""
    meta: dict[str, bytes] = field(default_factory=dict)

    def ledgers(self) -> set[int]:
        return {ledger_id for ledger_id, _, _ in self.entries} | self.marks.keys() | {*self.forgotten, *self.deleted}


@dataclass(frozen=True, slots=True)
class EntryQuery:
    """Entries first..last, inclusive. The answer ends before max_bytes would be exceeded, but has at least one."""

    ledger_id: int
    first: int
    last: int
    max_bytes: int


@dataclass(frozen=True, slots=True)
class EntryRead:
    """`values` for first, first + 1, ...: None = not stored. `mark` was read after them."""

    values: list[bytes | Damaged | None]
    mark: LedgerMark | Damaged | None


@dataclass(frozen=True, slots=True)
class StoreUsage:
    """Bytes on disk, and how many of them belong to deleted entries, as far as the store knows."""

    stored_bytes: int
    garbage_bytes: int


class EntryStore(Protocol):
    @property
    def incomplete(self) -> str:
        """Why durable groups may be missing, as found when it was opened; empty if all are there.

        The next commit resets it, so that commit must record the consequences.
        """
        ...

    @property
    def empty(self) -> bool:
        """No group was ever committed."""
        ...

    @property
    def meta(self) -> Mapping[str, bytes]: ...

    async def commit(self, writes: GroupWrites) -> None:
        """Durable on return, also when it is empty. Raises StoreStalled (nothing happened) or StoreFailed."""
        ...

    async def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]: ...

    async def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], bytes | Damaged | None]: ...

    async def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]: ...

    async def marks(self) -> list[tuple[int, LedgerMark]]:
        """All marks, by ledger id. Raises StoreDamaged if one cannot be read."""
        ...

    async def reclaim(self, ledger_ids: Sequence[int]) -> None:
        """Frees the space of deleted ledgers, as far as possible without rewriting others.

        Call it regularly, also without any: it adapts the size of new files.
        """
        ...

    async def rewrite_oldest(self, share: float, bytes_per_s: int) -> None:
        """Rewrites the live entries of this share of the files, the oldest, at least one: that frees their garbage."""
        ...

    def usage(self) -> StoreUsage: ...

    async def close(self) -> None: ...
