"""Finds the fragment that holds an entry, and updates a ledger record when its ensemble changes.

A fragment is a range of a ledger's entries that is stored on one set of bookies (an ensemble). Fragments are ordered by
their first entry, and the first fragment starts at entry 0. Each fragment ends where the next one begins. The last
fragment ends at the ledger's last entry, or is still open.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from magnetar.metadata.model.records import VACANT, CopyReason, CopyTask, Fragment, LedgerRecord, LedgerState

FRAGMENTS_MAX = 16
"""The number of fragments at which the log continues in a new ledger. This limits the size of a ledger record."""


@dataclass(frozen=True, slots=True)
class Unreplicated:
    """Entries first_entry..last_entry of a replica that its bookie did not acknowledge. `bookie` may be VACANT."""

    replica: int
    bookie: str
    first_entry: int
    last_entry: int


def fragment_of(record: LedgerRecord, entry_id: int) -> tuple[Fragment, int | None]:
    """Returns the fragment that holds the entry and the fragment's last entry id, which is None if it is still open."""
    end: int | None = record.last_entry if record.state is LedgerState.CLOSED else None
    for fragment in reversed(record.fragments):
        if fragment.first_entry <= entry_id:
            return fragment, end
        end = fragment.first_entry - 1
    raise ValueError(f"no fragment holds the entry: ledger=`{record.ledger_id}` entry=`{entry_id}`")


def appends_fragment(record: LedgerRecord, first_entry: int) -> bool:
    """Returns True if a new ensemble starting at `first_entry` adds a fragment, False if it replaces the last one."""
    return record.fragments[-1].first_entry != first_entry


def with_ensemble(record: LedgerRecord, first_entry: int, bookies: Sequence[str]) -> LedgerRecord:
    """Returns the record with the given ensemble in effect from `first_entry` onward.

    An empty last fragment is replaced, so the first entry ids of the fragments are strictly increasing.
    """
    last = record.fragments[-1]
    assert first_entry >= last.first_entry, "a fragment begins below the last one"
    assert len(bookies) == len(last.bookies), "an ensemble changed its size"
    kept = record.fragments if appends_fragment(record, first_entry) else record.fragments[:-1]
    return replace(record, fragments=(*kept, Fragment(first_entry, tuple(bookies))))


def closed(record: LedgerRecord, last_entry: int, length: int) -> LedgerRecord:
    """Returns the record CLOSED at `last_entry`. Fragments that start after that entry are empty and are dropped."""
    kept = tuple(f for f in record.fragments if f.first_entry <= max(last_entry, 0))
    return replace(
        record, state=LedgerState.CLOSED, fragments=kept, last_entry=last_entry, length=length, possible_bookies=()
    )


def copies_to_make(record: LedgerRecord, missed: Iterable[Unreplicated], now_us: int) -> tuple[CopyTask, ...]:
    """Returns the re-replication (copy) tasks to write in the transaction that closes this ledger.

    Each member that may lack entries gets one task, which spans from its first to its last missing entry. One more task
    is added if any replica slot is vacant.
    """
    spans: dict[str, tuple[int, int]] = {}
    for gap in missed:
        first, last = spans.get(gap.bookie, (gap.first_entry, gap.last_entry))
        spans[gap.bookie] = min(first, gap.first_entry), min(record.last_entry, max(last, gap.last_entry))
    tasks = [
        CopyTask(record.ledger_id, bookie, bookie, CopyReason.UNREPLICATED, "", first, last, now_us)
        for bookie, (first, last) in sorted(spans.items())
        if bookie in record.bookies() and first <= last
    ]
    if any(VACANT in fragment.bookies for fragment in record.fragments):
        tasks.append(CopyTask(record.ledger_id, VACANT, "", CopyReason.UNREPLICATED, created_us=now_us))
    return tuple(replace(task, size_bytes=max(1, record.length)) for task in tasks)
