"""Removes garbage from the files of generations. All functions block, and only one of them runs at a time.

A step of a rewrite does the following:

1. If its family is active, make the other family active. Then wait until the family is flushed and in level 1.
2. Write a range tombstone for each run of garbage, and flush the tombstones to a table of their own.
3. Compact that table into level 1. RocksDB rewrites the tables that it overlaps, and the live entries of their blobs.
4. Commit a group that removes the records of the garbage.

After a crash before step 4, the garbage is still recorded, so a later step repeats the work. A table of tombstones that
the crash left in level 0 is compacted when the store is opened. RocksDB accepts no writes after a failed compaction. If
that compaction fails, for example because of a damaged table, the store is therefore opened again, and its generations
are *stuck*: they are not rewritten until the store is next opened.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from itertools import chain, islice
from typing import Any, Protocol

import rocksdict

from magnetar.bookie.storage.entry_store import RewriteGoal, StoreFailed
from magnetar.bookie.storage.families import compact, flush, has_failed, level_0_tables
from magnetar.bookie.storage.generations import keys
from magnetar.bookie.storage.generations.entries import GenerationEntries
from magnetar.bookie.storage.generations.extents import Extent, Step, plan
from magnetar.bookie.storage.generations.index import Change
from magnetar.bookie.storage.generations.keys import ENTRY_FAMILIES, ENTRY_KEY, ID_MAX
from magnetar.bookie.storage.generations.runs import family_of

RELEASED_RUNS_MAX = 2048
"""A group releases at most this many runs, because adds wait for it."""
SMALL_FLUSH_BYTES = 256 << 10
"""A flush of this size is risked even without room, because the rewrite may be the only way to free space."""
TOMBSTONES_PER_WRITE = 2048
"""Writing a batch blocks the interpreter, for a few milliseconds at this size."""

Span = tuple[int, int]
"""A first and a last generation."""


class Commits(Protocol):
    """The part of the store that a rewrite needs."""

    @property
    def lock(self) -> AbstractContextManager[object]:
        """The lock that every commit holds."""
        ...

    def check(self) -> None:
        """Raises StoreFailed if a flush or a compaction has failed."""
        ...

    def commit_change(self, amend: Callable[[Change], object] | None = None) -> None:
        """Durably commits a group without entries, after `amend` has added changes of the index to it."""
        ...

    def end_generation(self, *, changes_family: bool = False) -> None:
        """Ends the current generation and indexes it."""
        ...

    def write_unnumbered(self, build: Callable[[], Any]) -> None:
        """Writes the batch that `build` returns, without an fsync."""
        ...


def compact_level_0(db: Any, families: Mapping[str, Any], stuck: list[Span]) -> bool:
    """Moves the tables that a stop or a crash has left in level 0, except the stuck ones.

    Returns False if a compaction has failed, after adding its generations to `stuck`.
    """
    for table in db.live_files():
        start, end = table["start_key"], table["end_key"]
        if table["level"] == 0 and len(start) == ENTRY_KEY.size <= len(end):
            span = keys.generation_of(start), keys.generation_of(end)
            if not _overlaps(stuck, *span):
                compact(families[ENTRY_FAMILIES[family_of(span[0])]], start, end)
                if has_failed(db):
                    stuck.append(span)
                    return False
    return True


def _overlaps(spans: Sequence[Span], first: int, last: int) -> bool:
    return any(start <= last and first <= end for start, end in spans)


class Rewriter:
    def __init__(self, entries: GenerationEntries, commits: Commits, stuck: Sequence[Span]) -> None:
        self._entries = entries
        self._index = entries.index
        self._commits = commits
        self._stuck = stuck

    def release_some(self) -> bool:
        """Records the runs of some deleted ledgers as garbage. Returns whether any ledger was left to release."""

        def release(change: Change) -> None:
            runs = 0
            for ledger_id in islice(self._index.deleted, RELEASED_RUNS_MAX):
                if (runs := runs + change.release(ledger_id, RELEASED_RUNS_MAX - runs)) >= RELEASED_RUNS_MAX:
                    break

        if not self._index.deleted:
            return False
        self._commits.commit_change(release)
        return True

    def plan(self, goal: RewriteGoal) -> list[Step]:
        """Leaves out the active family if the disk has no room for the flush with which its steps begin."""
        entries = self._entries
        can_flush = entries.unflushed_bytes <= 2 * goal.room_bytes + SMALL_FLUSH_BYTES

        def is_excluded(extent: Extent) -> bool:
            return self._is_stuck(extent) or (not can_flush and family_of(extent.first) == entries.active)

        return plan(self._extents(), goal, entries.generation_bytes, is_excluded)

    def garbage_bytes(self, until_us: int) -> int:
        """Returns the garbage in the extents that already had some at that time, and are not stuck."""
        old = (extent for extent in self._extents() if extent.garbage_since_us <= until_us)
        return sum(extent.garbage_bytes for extent in old if not self._is_stuck(extent))

    def stuck_bytes(self) -> int:
        """Returns the garbage that cannot be removed."""
        return sum(extent.garbage_bytes for extent in self._extents() if self._is_stuck(extent))

    def _extents(self) -> list[Extent]:
        return self._index.extents.sorted.copy()

    def _is_stuck(self, extent: Extent) -> bool:
        return bool(self._stuck) and _overlaps(self._stuck, extent.first, extent.last)

    def rewrite(self, step: Step) -> None:
        """Runs one step. Raises StoreFailed or StoreStalled."""
        with self._commits.lock:  # The extents may have changed since the step was planned.
            step = self._index.extents.between(step[0].first, step[-1].last)
        if not step or any(map(self._is_stuck, step)):
            return
        first, last = step[0].first, step[-1].last
        number, entries = family_of(first), self._entries
        family = entries.families[number]
        self._deactivate(number)
        self._commits.check()
        tables = level_0_tables(family)
        try:
            self._write_tombstones(step)
        finally:  # After a stall, the first tombstones would otherwise share their memtable with later entries.
            flush(family)
            entries.move(first, last)
        self._commits.check()
        if level_0_tables(family) > tables:
            raise StoreFailed("a file cannot be rewritten: it may be damaged, and RocksDB's file LOG has the details")
        is_empty = not any(extent.live_bytes for extent in step) and last < entries.last_generations[number]

        def finish(change: Change) -> None:
            # Garbage that has arisen since the tombstones were written must stay recorded, so the step is repeated.
            if self._index.extents.between(first, last) == step and not any(first <= n <= last for n in change.extents):
                change.rewritten(step, is_empty=is_empty)

        self._commits.commit_change(finish)

    def _deactivate(self, family: int) -> None:
        entries = self._entries
        if entries.active == family:
            self._commits.end_generation(changes_family=True)
        flush(entries.families[family])
        with self._commits.lock:
            unmoved = entries.take_unmoved(family)
        if unmoved:
            entries.move(*unmoved)

    def _write_tombstones(self, step: Step) -> None:
        ranges = chain(self._garbage_ranges(step), self._marker_ranges(step))
        handle = self._entries.handles[family_of(step[0].first)]
        # These two keys do not exist. They make the table of tombstones overlap every table of the step. They also end
        # each batch, so that no batch ends like a commit group (see `wal_directory.py`).
        bounds = keys.first_key(step[0].first), ENTRY_KEY.pack(step[-1].last, ID_MAX, ID_MAX - 1)

        def build() -> Any:
            batch = rocksdict.WriteBatch(raw_mode=True)
            for start, end in some:
                batch.delete_range(start, end, handle)
            for key in bounds:
                batch.delete(key, handle)
            return batch

        while True:
            some = list(islice(ranges, TOMBSTONES_PER_WRITE))
            self._commits.write_unnumbered(build)
            if len(some) < TOMBSTONES_PER_WRITE:
                return

    def _garbage_ranges(self, step: Step) -> Iterator[tuple[bytes, bytes]]:
        for ledger_id, run in self._index.garbage(step[0].first, step[-1].last):
            last = ENTRY_KEY.pack(run.generation, ledger_id, run.last)
            yield ENTRY_KEY.pack(run.generation, ledger_id, run.first), last + b"\0"

    def _marker_ranges(self, step: Step) -> Iterator[tuple[bytes, bytes]]:
        """Yields the ranges of the markers that are no longer needed. An earlier rewrite has removed all others."""
        kept = self._entries.last_generations[family_of(step[0].first)]
        for extent in step:
            if extent.last != kept:
                yield keys.marker_key(extent.last), keys.marker_key(extent.last) + b"\0"
