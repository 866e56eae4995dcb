"""Tracks the ledgers that a bookie keeps although metadata restored from a backup has no record of them.

Only their number and size are tracked, to help an operator decide whether they are still needed.
"""

from collections.abc import Collection

from magnetar.bookie.storage.entry_store import Damaged, EntryQuery, EntryStore
from magnetar.metadata.model.records import NO_ENTRY
from magnetar.wire.envelope import DamagedEnvelope, peek

MEASURED_AT_ONCE = 256


class UnknownLedgers:
    def __init__(self, entries: EntryStore) -> None:
        self._entries = entries
        self._sizes: dict[int, int] = {}
        self.is_counted = False

    @property
    def copies(self) -> int:
        return len(self._sizes)

    @property
    def size_bytes(self) -> int:
        """The total payload size of the ledgers, in bytes."""
        return sum(self._sizes.values())

    async def set(self, ledger_ids: Collection[int]) -> None:
        """Replaces the set of unknown ledgers."""
        kept = {ledger_id: size for ledger_id, size in self._sizes.items() if ledger_id in ledger_ids}
        new = [ledger_id for ledger_id in ledger_ids if ledger_id not in kept]
        for start in range(0, len(new), MEASURED_AT_ONCE):
            kept.update(await self._measured(new[start : start + MEASURED_AT_ONCE]))
        self._sizes, self.is_counted = kept, True

    async def _measured(self, ledger_ids: list[int]) -> dict[int, int]:
        """Returns the size of each ledger, which is recorded in its last entry.

        The entries are read one at a time, because each may be as large as 64 MiB.
        """
        sizes = dict.fromkeys(ledger_ids, 0)
        states = await self._entries.load(ledger_ids)
        for ledger_id, state in states.items():
            if (last := state.last_entry) != NO_ENTRY:
                [read] = await self._entries.read([EntryQuery(ledger_id, last, last, 1)])
                sizes[ledger_id] = _length(read.values[0] if read.values else None)
        return sizes


def _length(entry: bytes | Damaged | None) -> int:
    try:
        return peek(entry).length if isinstance(entry, bytes) else 0
    except DamagedEnvelope:
        return 0
