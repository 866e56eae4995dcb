"""Checks strict placement, in the seeds in which the cluster's policy asks for it.

1. Strict entries are confirmed in two racks: before a writer reports an entry as confirmed, and before a ledger is
   closed with that entry, bookies of two racks have acknowledged it.
2. No fragment of any ledger has an ack quorum in one rack, whether a writer, a recovery or a copy changed it.

The checks use the racks of the simulated hosts, and not the racks or the limit in the ledger's record.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NoReturn

from magnetar.metadata.model.records import VACANT, LedgerRecord, LedgerState


class StrictRacks:
    """See the module. `fail` ends the run."""

    def __init__(self, fail: Callable[[str], NoReturn], racks: Mapping[str, str]) -> None:
        self._fail = fail
        self._racks = racks
        self._acknowledged: dict[tuple[int, int], set[str]] = defaultdict(set)
        self._checked: Counter[int] = Counter()
        """The number of entries of each ledger that were found in two racks."""

    def acknowledged(self, bookie: str, ledger_id: int, entries: Iterable[int]) -> None:
        for entry in entries:
            self._acknowledged[ledger_id, entry].add(self._racks[bookie])

    def confirmed(self, ledger_id: int, last_entry: int) -> None:
        for entry in range(self._checked[ledger_id], last_entry + 1):
            racks = self._acknowledged[ledger_id, entry]
            if len(racks) < 2:
                self._fail(f"racks: a strict entry was not confirmed in two racks: {ledger_id}:{entry} {racks}")
            self._checked[ledger_id] = entry + 1

    def written(self, record: LedgerRecord) -> None:
        for fragment in record.fragments:
            sizes = Counter(self._racks[bookie] for bookie in fragment.bookies if bookie != VACANT)
            if max(sizes.values()) >= record.ack_quorum:
                self._fail(f"racks: one rack holds an ack quorum of a strict ledger: {record}")
        if record.state is LedgerState.CLOSED:
            self.confirmed(record.ledger_id, record.last_entry)
