"""Writes entries to the current generation, and finds them again.

A generation has these stages:

1. It is *open*. Its entries go to a memtable, and its runs are only in memory. After a crash, they are recovered by
   reading the generation.
2. It *ends* when it is full, or when one of its ledgers is deleted. Otherwise a copy of that ledger could get the same
   keys as the deleted entries. Ending a generation starts the flush of its memtable.
3. The next commit group indexes it.
4. Its table moves from level 0 to level 1, together with those of a few other generations.

There are two column families for entries. New entries go to the *active* family, and only the other one is rewritten. A
rewrite begins with tombstones for old keys. If they shared a memtable with new entries, even only when the log is
replayed after a crash, the resulting table would overlap all others, and its compaction would rewrite the whole store.
A third family gets whole tables of copied entries (see `tables.py`). It is never active.
"""

import heapq
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby, repeat
from pathlib import Path
from typing import Any

from magnetar.bookie.storage.entry_store import Damaged, GroupWrites, Value
from magnetar.bookie.storage.families import (
    BLOB_BYTES_MIN,
    GENERATION_BLOCK_BYTES,
    NUMBER,
    compact,
    flush,
    full_memtables,
    get,
    get_all,
    records,
)
from magnetar.bookie.storage.generations import keys
from magnetar.bookie.storage.generations.index import Change, RunIndex
from magnetar.bookie.storage.generations.keys import ENTRY_FAMILIES, ENTRY_KEY, ID_MAX, INDEX_FAMILY, Marker
from magnetar.bookie.storage.generations.runs import COPIES, FAMILY_BIT, OpenRuns, Run, family_of, overlapping
from magnetar.bookie.storage.generations.tables import CopiedTables, run_of
from magnetar.bookie.storage.unchecked_blobs import UncheckedBlobs

MEMTABLE_ENTRY_BYTES = 40
"""What a memtable needs for an entry, beyond the overhead that is a part of the size of a run."""
GROUP_BYTES = 256
"""An upper bound of what the log needs for a group besides its entries."""
MOVED_AT_ONCE = 8
"""This many tables move to level 1 together, because each move copies RocksDB's list of all files."""
ITERATED_ENTRIES_MIN = 16
"""Fewer entries are read faster without an iterator."""
ITERATED_BYTES_MAX = BLOB_BYTES_MIN // 2
"""The largest mean size of iterated entries. An iterator would read blobs from the disk while it holds the GIL."""
INCOMING_TABLE = "incoming-table"

_MISSING = Damaged("the entry is in the index, but not in the files")


def create_families(db: Any, options: Mapping[str, Any], group: int) -> None:
    """Adds the column families to a store whose last group is `group`. An interrupted call can be repeated.

    The index gets its number last, and no entry is written before that number is flushed. A store without the number
    therefore has no entries in these families, even if its log was lost.
    """
    families: dict[str, Any] = {}
    for name in (*ENTRY_FAMILIES, INDEX_FAMILY):
        with suppress(Exception):  # rocksdict raises a bare Exception for a missing family.
            families[name] = db.get_column_family(name)
        if name not in families:
            families[name] = db.create_column_family(name, options[name])
    families[ENTRY_FAMILIES[0]][keys.marker_key(0)] = keys.encode_marker(Marker(group))
    flush(families[ENTRY_FAMILIES[0]])
    families[INDEX_FAMILY][keys.NUMBER_KEY] = NUMBER.pack(group)
    flush(families[INDEX_FAMILY])


def stored_numbers(families: Mapping[str, Any]) -> dict[str, int]:
    """Returns the last group in the index, and the last complete and the newest group in the entries.

    The result is empty if the store does not use generations.
    """
    number = families[INDEX_FAMILY].get(keys.NUMBER_KEY) if INDEX_FAMILY in families else None
    if number is None:
        return {}
    markers = [_last_marker(families[name])[1] for name in ENTRY_FAMILIES[:COPIES]]
    complete, newest = keys.last_complete_group(markers), max(markers).number
    return {"runs": NUMBER.unpack(number)[0], "generations": complete, "newest_generation": newest}


def set_numbers(db: Any, families: Mapping[str, Any], batch: Any, group: int) -> None:
    """Adds records to the batch after which `stored_numbers` returns `group`. The families must be flushed."""
    generation, _ = _last_marker(families[ENTRY_FAMILIES[0]])
    marker = keys.encode_marker(Marker(group))
    batch.put(keys.marker_key(generation), marker, db.get_column_family_handle(ENTRY_FAMILIES[0]))
    batch.put(keys.NUMBER_KEY, NUMBER.pack(group), db.get_column_family_handle(INDEX_FAMILY))


def _last_marker(family: Any) -> tuple[int, Marker]:
    """Returns the last generation of the family and its marker."""
    iterator = family.iter()
    iterator.seek_to_last()
    iterator.status()
    if not iterator.valid() or iterator.key() != keys.marker_key(generation := keys.generation_of(iterator.key())):
        return 0, Marker()
    return generation, keys.decode_marker(iterator.value())


class GenerationEntries:
    """The entries in generations. Any thread may read. The caller holds the store's commit lock for all other calls.

    Attributes:
        last_generations: The newest generation of each family, whose marker must not be deleted.
        ended: How many generations of each family have ended since the store was opened.
    """

    def __init__(self, db: Any, options: Mapping[str, Any], generation_bytes: int) -> None:
        self.generation_bytes = generation_bytes
        self.families = [db.get_column_family(name) for name in ENTRY_FAMILIES]
        self.handles = [db.get_column_family_handle(name) for name in ENTRY_FAMILIES]
        self.index = RunIndex(db)
        incoming, extents = Path(db.path()).with_name(INCOMING_TABLE), self.index.extents.sorted
        self.tables = CopiedTables(self.families[COPIES], options[ENTRY_FAMILIES[COPIES]], incoming, extents)
        self.last_generations = [_last_marker(family)[0] for family in self.families[:COPIES]]
        self.last_generations.append(self.tables.last_generation)
        self.ended = [0 for _ in ENTRY_FAMILIES]
        self._unchecked = [UncheckedBlobs(db, name) for name in ENTRY_FAMILIES[:COPIES]]
        self._open = self._recover()
        self._has_ended = bool(self._open.sizes)
        """Whether `_open` belongs to generations before the current one."""
        self._current = max(self.index.next_count, *(keys.count_of(one) + 1 for one in self._open.sizes), 0)
        self._move_count = self._current + MOVED_AT_ONCE
        self._filled_bytes = 0
        self._marker = Marker()
        self._first_group = 0
        """The first group since the active family took over, or 0 if there was none."""
        self._unmoved: list[list[int]] = [[] for _ in ENTRY_FAMILIES]
        """The generations of each family that have ended, and are not in level 1 yet."""

    def _recover(self) -> OpenRuns:
        opened = OpenRuns()
        found = heapq.merge(self._unindexed(0), self._unindexed(1), key=lambda one: keys.count_of(one[0]))
        for generation, some in groupby(found, key=lambda one: one[0]):
            opened.add(generation, (entry for _, entry in some if entry[0] != ID_MAX))
        return opened

    def _unindexed(self, family: int) -> Iterator[tuple[int, tuple[int, int, bytes]]]:
        start = keys.first_key(family * FAMILY_BIT | self.index.next_count)
        for key, value in records(self.families[family].iter(), start):
            generation, ledger_id, entry_id = ENTRY_KEY.unpack(key)
            yield generation, (ledger_id, entry_id, value)

    @property
    def active(self) -> int:
        """The family that gets new entries."""
        return family_of(self._current)

    @property
    def unflushed_bytes(self) -> int:
        """About what ending the current generation would write."""
        return self._filled_bytes

    @property
    def has_open_runs(self) -> bool:
        return bool(self._open.ledgers)

    def changes_index(self, writes: GroupWrites) -> bool:
        """Returns whether the group ends a generation or changes the index, which may have to wait for the disk."""
        return (
            self._has_ended
            or self._filled_bytes >= self.generation_bytes
            or bool(writes.deleted or writes.table or self.tables.orphans)
            or bool(self._copied_back(writes))
        )

    def _copied_back(self, writes: GroupWrites) -> set[int]:
        deleted = self.index.deleted
        return writes.extended_ledgers() & deleted if deleted else set()

    def end_generation(self, *, changes_family: bool = False) -> None:
        """Ends the current generation unless it is unused. This waits if too many memtables are not yet flushed."""
        if self._filled_bytes:
            self.families[self.active].flush(False)
            self._unmoved[self.active].append(self._current)
            self.ended[self.active] += 1
            self._current, self._filled_bytes, self._has_ended = self._current + 1, 0, True
        if changes_family:
            self._current ^= FAMILY_BIT
            self._marker, self._first_group = Marker(0, self._first_group, self._marker.number), 0

    def has_flushed(self, ended: Sequence[int]) -> bool:
        """Returns whether the generations that an earlier copy of `ended` counts are in tables. It needs no lock."""
        return all(self.ended[n] - full_memtables(family) >= ended[n] for n, family in enumerate(self.families))

    def is_due_to_end(self, writes: GroupWrites) -> bool:
        is_full = self._filled_bytes >= self.generation_bytes
        return is_full or any(ledger_id in self._open.ledgers for ledger_id in writes.deleted)

    def prepare(
        self, batch: Any, writes: GroupWrites, number: int, amend: Callable[[Change], object] | None
    ) -> Change | None:
        """Adds a group to the batch. Call `apply` with the result once the batch is written."""
        change = self._change(batch, writes, amend) if amend or self.changes_index(writes) else None
        generation, handle = self._current, self.handles[self.active]
        put, pack = batch.put, ENTRY_KEY.pack
        for ledger_id, entry_id, data in writes.entries:
            put(pack(generation, ledger_id, entry_id), data, handle)
        put(keys.marker_key(generation), keys.encode_marker(Marker(number, *self._marker[1:])), handle)
        put(keys.NUMBER_KEY, NUMBER.pack(number), self.index.handle)
        return change

    def _change(self, batch: Any, writes: GroupWrites, amend: Callable[[Change], object] | None) -> Change:
        change = Change(self.index, batch)
        if self._has_ended:
            change.add(self._open)
        if writes.deleted:
            assert set(writes.deleted).isdisjoint(writes.extended_ledgers())
        for ledger_id in self._copied_back(writes):
            change.release(ledger_id)
        for ledger_id in writes.deleted:
            change.delete(ledger_id)
        for ledger_id, run in self.tables.orphans:
            change.add_table(ledger_id, run, is_garbage=True)
        if writes.table is not None:
            self.tables.ingest(writes.table)
            change.add_table(writes.table.ledger_id, run_of(writes.table))
        if amend:
            amend(change)
        change.finish()
        return change

    def apply(self, writes: GroupWrites, number: int, change: Change | None) -> None:
        """Makes a written group visible. Readers look at the open runs before the index, so they miss no entry."""
        if change is not None:
            self.index.apply(change)
            self.tables.orphans.clear()
            self.last_generations[COPIES] = self.tables.last_generation
        if self._has_ended:
            self._open, self._has_ended = OpenRuns(), False
        added_bytes = self._open.add(self._current, writes.entries)
        self._filled_bytes += added_bytes + MEMTABLE_ENTRY_BYTES * len(writes.entries) + GROUP_BYTES
        self._marker = Marker(number, *self._marker[1:])
        self._first_group = self._first_group or number
        self.last_generations[self.active] = self._current

    def should_move(self) -> bool:
        """Returns True once for every MOVED_AT_ONCE generations that have ended. It needs no lock."""
        is_due = keys.count_of(self._current) >= self._move_count
        if is_due:
            self._move_count = keys.count_of(self._current) + MOVED_AT_ONCE
        return is_due

    def take_unmoved(self, family: int) -> tuple[int, int] | None:
        """Returns the first and the last of the flushed generations in level 0, and forgets them.

        Compacting a generation that is still in a memtable would also flush the current generation, before its end.
        """
        unmoved = self._unmoved[family]
        count = len(unmoved) - full_memtables(self.families[family])
        if count <= 0:
            return None
        taken = unmoved[0], unmoved[count - 1]
        del unmoved[:count]
        return taken

    def move(self, first: int, last: int) -> None:
        """Compacts the tables of the generations first..last from level 0 into level 1. It needs no lock."""
        compact(self.families[family_of(first)], keys.first_key(first), keys.marker_key(last))

    def get(self, ledger_id: int, first: int, last: int, *, skips_checksum: bool = False) -> list[Value]:
        """Returns the entries first..last. An entry is absent only if the index is readable and does not have it."""
        values: list[Value] = [None] * (last + 1 - first)
        try:
            runs = self._runs(ledger_id, first, last)
        except Exception as error:  # rocksdict raises a bare Exception for damage.
            return [Damaged(f"the index cannot be read: error=`{error}`")] * len(values)
        if len(runs) == 1 and (iterated := self._iterated(ledger_id, runs[0], first, last)):
            return iterated
        located: list[dict[int, int]] = [{} for _ in ENTRY_FAMILIES]
        for run in runs:
            entry_ids, own = range(max(first, run.first), min(last, run.last) + 1), located[family_of(run.generation)]
            own.update(zip(entry_ids, repeat(run.generation)))
            for other in located:
                if other and other is not own:
                    for entry_id in other.keys() & entry_ids:
                        del other[entry_id]
        for family, generations in enumerate(located):
            if not generations:
                continue
            wanted = list(map(ENTRY_KEY.pack, generations.values(), repeat(ledger_id), generations))
            unchecked = self._unchecked[family].get(wanted) if skips_checksum and family != COPIES else None
            found: Sequence[Value] = unchecked or get(self.families[family], wanted)
            if None in found:
                found = [_MISSING if value is None else value for value in found]
            if list(generations) == list(range(first, last + 1)):
                return list(found)
            for entry_id, value in zip(generations, found, strict=True):
                values[entry_id - first] = value
        return values

    def _iterated(self, ledger_id: int, run: Run, first: int, last: int) -> list[Value] | None:
        """Returns the entries first..last, if they are small and an iterator finds all of them in the run."""
        count, mean_bytes = last + 1 - first, run.size_bytes // (run.last + 1 - run.first)
        if count < ITERATED_ENTRIES_MIN or first < run.first or last > run.last or mean_bytes > ITERATED_BYTES_MAX:
            return None
        key = partial(ENTRY_KEY.pack, run.generation, ledger_id)
        sampled = (*range(first, last, GENERATION_BLOCK_BYTES * 3 // 4 // max(1, mean_bytes)), last)
        family = self.families[family_of(run.generation)]
        return get_all(family, key(first), key(last) + b"\0", count, list(map(key, sampled)))

    def _runs(self, ledger_id: int, first: int, last: int) -> Sequence[Run]:
        """Returns the runs with entries in first..last. If two have the same entry, the later one is valid."""
        opened = overlapping(self._open.ledgers.get(ledger_id, ()), first, last)
        if opened and opened[0].first <= first and opened[0].last >= last:
            return opened
        return [*self.index.runs(ledger_id, first, last), *opened]

    def last_entry(self, ledger_id: int) -> int | None:
        """Returns the ledger's highest entry id. Raises an exception if the index is damaged."""
        opened = self._open.ledgers.get(ledger_id)
        indexed = self.index.last_entry(ledger_id)
        return max(opened[-1].last, indexed or 0) if opened else indexed

    def size_bytes(self, ledger_id: int) -> int:
        """Returns the size of the ledger's entries. Raises an exception if the index is damaged."""
        return sum(run.size_bytes for run in self._runs(ledger_id, 0, ID_MAX))
