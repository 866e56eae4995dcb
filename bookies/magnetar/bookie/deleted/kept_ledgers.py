"""Tracks the ledgers that a bookie keeps although it no longer needs them.

The time of each ledger is stored in the bookie's own records, so that restarts do not keep it for ever. Each record has
the ledgers of one hour, so a garbage collection usually rewrites only the newest and the oldest record.
"""

import struct
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from magnetar.bookie.deleted.expiry import Kept, Limits, Origin, due_ledgers, is_being_restored, is_protected
from magnetar.bookie.storage.entry_store import EntryStore
from magnetar.metadata.model.undo import Erasure, Fate
from magnetar.wire.names import SCHEDULE_SUFFIX

_TIMES = "kept_since."
_GIVEN_UP = "kept_given_up"
_PURGE_DUE = "purge_due"
"""The keys of the bookie's records."""

HOUR_US = 3600 * 1_000_000
RECORDS_MAX = 256
"""More than the hours of the longest period."""
_TIME = struct.Struct(">Qq")

Save = Callable[[str, bytes], Awaitable[bool]]
FindOrigins = Callable[[Collection[int]], Awaitable[Mapping[int, Origin]]]


class KeptLedgers:
    """The garbage collector calls `update`, `select` and `removed` in each pass.

    Attributes:
        save: Stores a record of the bookie, and returns whether it did. Nothing is stored while it is None.
        find_origins: Is None if the bookie has no history of the metadata.
        erasures: The requested erasures, by topic.
        given_up_us: The latest time of a ledger that was given up although a restore could have used it.
        erasing_passes: The number of passes that have erased ledgers. It starts at 1 if a purge was left undone.
        spare_bytes: The size of the ledgers that are kept for undo, unless they are protected or being restored.
    """

    def __init__(self, entries: EntryStore, now_us: Callable[[], int]) -> None:
        self.save: Save | None = None
        self.find_origins: FindOrigins | None = None
        self.erasures: Mapping[str, Erasure] = {}
        self.limits = Limits()
        self.given_up_us = max((time_us for _, time_us in _times(entries.meta.get(_GIVEN_UP, b""))), default=0)
        self.erasing_passes = int(bool(entries.meta.get(_PURGE_DUE)))
        self.spare_bytes = 0
        self._entries = entries
        self._now_us = now_us
        self._kept: dict[int, Kept] = {}
        self._stored = {name: value for name, value in entries.meta.items() if name.startswith(_TIMES) and value}
        self._earlier_us = {i: time_us for value in self._stored.values() for i, time_us in _times(value)}
        """The times that the previous process has stored, until the first pass."""

    def are_deleted(self, ledger_ids: Collection[int]) -> bool:
        """Returns whether earlier passes have found that none of the ledgers has a record."""
        return all(ledger_id in self._kept and self._kept[ledger_id].is_deleted for ledger_id in ledger_ids)

    def has_erased(self) -> bool:
        return any(one.fate is Fate.ERASE for one in self._kept.values())

    def has_unknown(self) -> bool:
        """Returns whether a deleted ledger with entries may belong to any topic."""
        return any(
            one.is_deleted and one.size_bytes and not (one.origin and one.origin.topic) for one in self._kept.values()
        )

    async def update(self, unneeded: Sequence[tuple[int, int]]) -> None:
        """Replaces the set of ledgers. Each id is paired with the revision of its record, or 0 if it has none.

        Raises StoreDamaged.
        """
        now_us, kept = self._now_us(), dict[int, Kept]()
        new = {i for i, revision in unneeded if i not in self._kept or self._kept[i].is_deleted == bool(revision)}
        origins = await self.find_origins(new) if new and self.find_origins is not None else {}
        sizes = await self._entries.sizes(sorted(new)) if new and self.find_origins is not None else {}
        for i, revision in unneeded:
            known = self._kept.get(i)
            if known is None or i in new:
                since_us = self._earlier_us.get(i, now_us) if known is None else known.since_us
                known = Kept(min(since_us, now_us), not revision, sizes.get(i, 0), origins.get(i))
            kept[i] = known
        erased_shards = {shard_id for erasure in self.erasures.values() for shard_id in erasure.shard_ids}
        for i, one in kept.items() if self.erasures else ():
            if one.origin is not None and (one.origin.shard_id in erased_shards or self._is_erased(one.origin)):
                kept[i] = replace(one, origin=one.origin._replace(fate=Fate.ERASE))
        self._kept, self._earlier_us = kept, {}

    def _is_erased(self, origin: Origin) -> bool:
        erasures = (self.erasures.get(name) for name in (origin.topic, origin.topic.removesuffix(SCHEDULE_SUFFIX)))
        return any(erasure is not None and origin.created_us <= erasure.until_us for erasure in erasures)

    def among(self, ledger_ids: Collection[int]) -> dict[int, Kept]:
        return {ledger_id: self._kept[ledger_id] for ledger_id in ledger_ids}

    async def select(self, deletable: Collection[int]) -> list[int]:
        """Returns those of the ledgers that are due."""
        kept, now_us = self.among(deletable), self._now_us()
        due = due_ledgers(kept, self.limits, now_us)
        staying = [kept[ledger_id] for ledger_id in kept.keys() - due if kept[ledger_id].fate is Fate.UNDO]
        unprotected = (one for one in staying if not is_protected(one, self.limits, now_us))
        self.spare_bytes = sum(one.size_bytes for one in unprotected if not is_being_restored(one, self.limits))
        if any(kept[ledger_id].needs_purge for ledger_id in due):
            self.erasing_passes += 1
            await self._save(_PURGE_DUE, b"1")
        return due

    async def removed(self, ledger_ids: Collection[int]) -> None:
        """Forgets the ledgers that the pass has deleted, and stores the times of the others."""
        gone = [self._kept.pop(ledger_id) for ledger_id in ledger_ids]
        given_up_us = max((one.since_us for one in gone if one.fate is Fate.UNDO), default=0)
        if self.limits.undo_us and given_up_us > self.given_up_us:
            self.given_up_us = given_up_us
            await self._save(_GIVEN_UP, _TIME.pack(0, given_up_us))
        rows: dict[str, list[bytes]] = {name: [] for name in self._stored}
        for ledger_id, one in sorted(self._kept.items(), key=lambda item: item[0]):
            name = f"{_TIMES}{one.since_us // HOUR_US % RECORDS_MAX}"
            rows.setdefault(name, []).append(_TIME.pack(ledger_id, one.since_us))
        for name, parts in rows.items():
            if (value := b"".join(parts)) != self._stored.get(name, b"") and await self._save(name, value):
                self._stored[name] = value

    async def purged(self, erasing_passes: int) -> None:
        """Records that the ledgers which that many passes have erased have left the store's files."""
        if erasing_passes == self.erasing_passes and self._entries.meta.get(_PURGE_DUE):
            await self._save(_PURGE_DUE, b"")

    async def _save(self, name: str, value: bytes) -> bool:
        return self.save is not None and await self.save(name, value)


def _times(value: bytes) -> Iterator[tuple[int, int]]:
    """A damaged record is ignored, which only keeps its ledgers for longer."""
    return _TIME.iter_unpack(b"" if len(value) % _TIME.size else value)
