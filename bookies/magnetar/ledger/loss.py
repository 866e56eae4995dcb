"""Tracks which entries of a ledger its bookies can return and which entries are lost.

Pure: this module does no I/O.
"""

from collections.abc import Iterable

from magnetar.ledger.entry_ranges import EntryRanges
from magnetar.ledger.fragments import Unreplicated
from magnetar.metadata.model.records import NO_ENTRY, VACANT, LedgerRecord, LedgerState


class Holdings:
    """An inventory of the entries of one ledger that each bookie holds.

    The inventory is complete once all bookies that may have entries have responded. These bookies are `members`, which
    defaults to the bookies listed in the record.

    Attributes:
        lac: The highest last add confirmed (LAC) that any of the bookies reported.
        deleted: The bookies that have deleted the ledger. Metadata restored from a backup can predate the deletion.
    """

    def __init__(self, record: LedgerRecord, members: Iterable[str] | None = None) -> None:
        self.record = record
        self.lac = NO_ENTRY
        self.deleted: set[str] = set()
        self._anywhere = EntryRanges()
        self._held = {bookie: EntryRanges() for bookie in members or record.roles()}

    def add(self, bookie: str, entry_id: int) -> None:
        self._anywhere.add(entry_id, entry_id)
        self._held[bookie].add(entry_id, entry_id)

    @property
    def last_entry(self) -> int:
        """The last entry id, from the record if the ledger is closed, or else the highest id on any bookie."""
        if self.record.state is LedgerState.CLOSED:
            return self.record.last_entry
        return max((last for _, last in self._anywhere), default=NO_ENTRY)

    def lost(self) -> list[tuple[int, int]]:
        """Returns the ranges (first, last) of entries that no bookie holds, up to the ledger's last entry."""
        return list(self._anywhere.missing(0, self.last_entry))

    def present(self, first_entry: int) -> list[tuple[int, int]]:
        """Returns the ranges of entries, from `first_entry` onward, that at least one bookie holds."""
        return [(max(first, first_entry), last) for first, last in self._anywhere if last >= first_entry]

    def unplaced(self) -> list[tuple[int, int]]:
        """Returns the ranges of entries that only the target of an unfinished copy holds.

        Readers never query that bookie.
        """
        placed = EntryRanges()
        for bookie in self.record.bookies():
            for first, last in self._held[bookie]:
                placed.add(first, last)
        return [run for first, last in self._anywhere for run in placed.missing(first, min(last, self.last_entry))]

    def count(self, bookie: str) -> int:
        """Returns the number of entries that the bookie holds."""
        return sum(last - first + 1 for first, last in self._held[bookie])

    def holders(self, entry_id: int) -> list[str]:
        return [bookie for bookie, held in self._held.items() if not any(held.missing(entry_id, entry_id))]

    def unreplicated(self) -> tuple[Unreplicated, ...]:
        """Returns the ranges of entries that each replica lacks."""
        found = []
        fragments = self.record.fragments
        ends = [*(fragment.first_entry - 1 for fragment in fragments[1:]), self.last_entry]
        for fragment, end in zip(fragments, ends, strict=True):
            for replica, bookie in enumerate(fragment.bookies):
                if bookie != VACANT:
                    missing = self._held[bookie].missing(fragment.first_entry, min(end, self.last_entry))
                    found += [Unreplicated(replica, bookie, first, last) for first, last in missing]
        return tuple(found)
