"""Runs of consecutive entries, and the runs of the generations that are not indexed yet.

The runs of a ledger never overlap. If an entry is written again, the older run is split, and the part with the older
copy becomes garbage. One seek therefore finds an entry, however many runs its ledger has.

Pure: this module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

FAMILY_BIT = 1 << 30
"""The lower of the two bits of a generation that select its column family."""
COPIES = 2
"""The column family for tables of copied entries. The families 0 and 1 take turns at getting all other entries."""
ENTRY_OVERHEAD_BYTES = 16
"""About what a table needs for an entry besides its envelope."""


@dataclass(slots=True)
class Run:
    """The entries first..last (inclusive) of a ledger, all of which are stored in one generation."""

    first: int
    last: int
    generation: int
    size_bytes: int

    def part(self, first: int, last: int) -> Run:
        """Returns some of the entries. The parts of a run share its size equally, and their sizes add up exactly."""
        count = self.last + 1 - self.first
        start, end = (self.size_bytes * (entry_id - self.first) // count for entry_id in (first, last + 1))
        return Run(first, last, self.generation, end - start)


def family_of(generation: int) -> int:
    return generation // FAMILY_BIT


def overlapping(runs: Sequence[Run], first: int, last: int) -> Sequence[Run]:
    """Returns those of a ledger's sorted runs that have an entry in first..last."""
    return runs[bisect_left(runs, first, key=attrgetter("last")) : bisect_right(runs, last, key=attrgetter("first"))]


def split(old: Run, newer: Sequence[Run]) -> tuple[list[Run], list[Run]]:
    """Returns the parts of `old` that stay valid, and the parts that the sorted runs in `newer` replace."""
    kept: list[Run] = []
    replaced: list[Run] = []
    start = old.first
    for run in overlapping(newer, old.first, old.last):
        if run.first > start:
            kept.append(old.part(start, run.first - 1))
        replaced.append(old.part(max(start, run.first), min(old.last, run.last)))
        start = run.last + 1
    if start <= old.last:
        kept.append(old.part(start, old.last))
    return kept, replaced


def spanning(runs: Iterable[Run]) -> Iterator[Run]:
    """Joins those of a ledger's sorted runs that follow each other in one generation, regardless of gaps."""
    for generation, grouped in groupby(runs, key=attrgetter("generation")):
        some = list(grouped)
        yield Run(some[0].first, some[-1].last, generation, sum(run.size_bytes for run in some))


class OpenRuns:
    """The runs of the current generation, or after a restart those of all generations that were not indexed.

    One thread adds entries while others read. A list of runs is therefore only extended at its end, or replaced.

    Attributes:
        ledgers: The sorted runs of each ledger.
        sizes: The size of each generation, including its garbage.
        garbage: The ledgers and runs of the entries that a later generation has replaced.
    """

    def __init__(self) -> None:
        self.ledgers: dict[int, list[Run]] = {}
        self.sizes: dict[int, int] = {}
        self.garbage: list[tuple[int, Run]] = []

    def add(self, generation: int, entries: Iterable[tuple[int, int, bytes]]) -> int:
        """Records entries, given as (ledger_id, entry_id, envelope). Returns the bytes that they add."""
        ledgers, added_bytes = self.ledgers, 0
        for ledger_id, entry_id, data in entries:
            size_bytes = len(data) + ENTRY_OVERHEAD_BYTES
            added_bytes += size_bytes
            runs = ledgers.get(ledger_id)
            if runs is None:
                ledgers[ledger_id] = [Run(entry_id, entry_id, generation, size_bytes)]
            elif (run := runs[-1]).last + 1 == entry_id and run.generation == generation:
                run.last = entry_id
                run.size_bytes += size_bytes
            elif run.last < entry_id:
                runs.append(Run(entry_id, entry_id, generation, size_bytes))
            else:
                self._insert(ledger_id, Run(entry_id, entry_id, generation, size_bytes))
        self.sizes[generation] = self.sizes.get(generation, 0) + added_bytes
        return added_bytes

    def _insert(self, ledger_id: int, entry: Run) -> None:
        """Records a single entry that fills a gap or replaces an earlier copy."""
        runs = self.ledgers[ledger_id]
        at = bisect_left(runs, entry.first, key=attrgetter("last"))
        found = runs[at]
        if found.first > entry.first:
            self.ledgers[ledger_id] = _joined(runs[:at], entry, runs[at:])
        elif found.generation == entry.generation:
            found.size_bytes += entry.size_bytes  # Both copies have the same key, so the run still finds the entry.
        else:
            kept, [replaced] = split(found, [entry])
            self.garbage.append((ledger_id, replaced))
            parts = sorted([*kept, entry], key=attrgetter("first"))
            self.ledgers[ledger_id] = [*runs[:at], *parts, *runs[at + 1 :]]


def _joined(before: list[Run], run: Run, after: list[Run]) -> list[Run]:
    """Returns all the runs as one list, in which `run` is merged with the neighbours that it continues."""
    if before and before[-1].last + 1 == run.first and before[-1].generation == run.generation:
        left = before.pop()
        run = Run(left.first, run.last, run.generation, left.size_bytes + run.size_bytes)
    if after[0].first == run.last + 1 and after[0].generation == run.generation:
        right = after.pop(0)
        run = Run(run.first, right.last, run.generation, run.size_bytes + right.size_bytes)
    return [*before, run, *after]
