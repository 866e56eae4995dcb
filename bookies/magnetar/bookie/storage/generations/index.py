"""The index of the runs, with the extents and their garbage.

The index changes only as a part of a commit group, in two phases. A `Change` first adds records to the group's write
batch, and alters nothing in memory, because RocksDB may refuse the batch. `RunIndex.apply` follows the write.

A striped ledger can have millions of runs, and no add should wait for them. Deleting a ledger therefore stores one
record, which hides its runs at once. Later groups *release* the ledger, which means that they record the runs as
garbage. If the ledger is copied back earlier, the group with its first new entry releases the rest. The new entries are
in newer generations, so removing the garbage never affects them, even if it spans the gaps between runs.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from magnetar.bookie.storage.families import records
from magnetar.bookie.storage.generations import keys
from magnetar.bookie.storage.generations.extents import Extent, Extents
from magnetar.bookie.storage.generations.runs import OpenRuns, Run, spanning, split
from magnetar.runtime.clock import wall_clock_us


class RunIndex:
    """The column family with the index. Every read raises an exception if it meets damage.

    Attributes:
        deleted: The ledgers that are deleted and not yet released.
        next_count: The count of the first generation that is not indexed.
        newest_garbage_us: The largest `garbage_since_us` so far. It grows even if the clock is set back.
    """

    def __init__(self, db: Any) -> None:
        self.family = db.get_column_family(keys.INDEX_FAMILY)
        self.handle = db.get_column_family_handle(keys.INDEX_FAMILY)
        self.deleted = {keys.decode_deleted(key) for key, _ in self._with_prefix(keys.DELETED_PREFIX)}
        self.extents = Extents(keys.decode_extent(*record) for record in self._with_prefix(keys.EXTENT_PREFIX))
        self.newest_garbage_us = max((extent.garbage_since_us for extent in self.extents.sorted), default=0)
        count = self.family.get(keys.COUNT_KEY)
        self.next_count: int = 0 if count is None else keys.COUNT.unpack(count)[0]

    def _with_prefix(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        return records(self.family.iter(), prefix, bytes([prefix[0] + 1]))

    def runs(self, ledger_id: int, first: int = 0, last: int = keys.ID_MAX) -> list[Run]:
        """Returns the ledger's runs that have an entry in first..last."""
        return [] if ledger_id in self.deleted else _runs(self.family.iter(), ledger_id, first, last)

    def last_entry(self, ledger_id: int) -> int | None:
        if ledger_id in self.deleted:
            return None
        iterator = self.family.iter()
        # A new ledger has no runs yet. Seeking backwards from it would pass the tombstones of all released ledgers.
        if not any(records(iterator, keys.run_key(ledger_id, 0), keys.run_key(ledger_id + 1, 0))):
            return None
        iterator.seek_for_prev(keys.run_key(ledger_id, keys.ID_MAX))
        iterator.status()
        return keys.decode_run(iterator.key(), iterator.value()).last

    def garbage(self, first: int, last: int) -> Iterator[tuple[int, Run]]:
        """Yields the ledgers and runs of the garbage in the generations first..last."""
        for key, value in records(self.family.iter(), keys.garbage_key(first), keys.garbage_key(last + 1)):
            yield keys.ledger_of(key), keys.decode_run(key, value)

    def apply(self, change: Change) -> None:
        self.deleted -= change.released
        self.deleted |= change.deleted
        for first, extent in change.extents.items():
            self.extents.set(first, extent)
            self.newest_garbage_us = max(self.newest_garbage_us, extent.garbage_since_us if extent else 0)
        self.next_count = change.next_count


class Change:
    """The changes to the index that one write batch makes."""

    def __init__(self, index: RunIndex, batch: Any) -> None:
        self.deleted: set[int] = set()
        self.released: set[int] = set()
        self.extents: dict[int, Extent | None] = {}
        """The new state of each changed extent, by its first generation."""
        self.next_count = index.next_count
        self._index = index
        self._batch = batch
        self._handle = index.handle
        self._iterator = index.family.iter()
        self._now_us = max(wall_clock_us(), index.newest_garbage_us + 1)

    def add(self, opened: OpenRuns) -> None:
        """Indexes generations that have ended. Their runs replace those of older copies of the same entries."""
        for generation, size_bytes in opened.sizes.items():
            self.extents[generation] = Extent(generation, generation, size_bytes)
            self.next_count = max(self.next_count, keys.count_of(generation) + 1)
        for ledger_id, run in opened.garbage:
            self._discard(ledger_id, run)
        for ledger_id, runs in opened.ledgers.items():
            if ledger_id in self._index.deleted:  # The group that released the ledger was lost with a damaged log.
                self.release(ledger_id)
            else:
                self._replace(ledger_id, runs)
            for run in runs:
                self._put(ledger_id, run)
        self._batch.put(keys.COUNT_KEY, keys.COUNT.pack(self.next_count), self._handle)

    def add_table(self, ledger_id: int, run: Run, *, is_garbage: bool = False) -> None:
        """Indexes a generation that consists of one run, which overlaps no other run."""
        self.extents[run.generation] = Extent(run.generation, run.generation, run.size_bytes)
        (self._discard if is_garbage else self._put)(ledger_id, run)

    def delete(self, ledger_id: int) -> None:
        self.deleted.add(ledger_id)
        self._batch.put(keys.deleted_key(ledger_id), b"", self._handle)

    def release(self, ledger_id: int, runs_max: int | None = None) -> int:
        """Records the first runs of a deleted ledger as garbage, or all of them, and returns their number."""
        if ledger_id in self.released:
            return 0
        stored = records(self._iterator, keys.run_key(ledger_id, 0), keys.run_key(ledger_id + 1, 0))
        runs = [keys.decode_run(key, value) for key, value in islice(stored, runs_max)]
        for run in spanning(runs):
            self._discard(ledger_id, run)
        if runs:
            start, last = keys.run_key(ledger_id, runs[0].last), keys.run_key(ledger_id, runs[-1].last)
            self._batch.delete_range(start, last + b"\0", self._handle)
        if len(runs) != runs_max:
            self._batch.delete(keys.deleted_key(ledger_id), self._handle)
            self.released.add(ledger_id)
        return len(runs)

    def rewritten(self, step: Sequence[Extent], *, is_empty: bool) -> None:
        """Records that the extents now have common files without garbage, or no files at all."""
        first, last = step[0].first, step[-1].last
        self.extents.update(dict.fromkeys(extent.first for extent in step))
        if not is_empty:
            self.extents[first] = Extent(first, last, sum(extent.live_bytes for extent in step))
        self._batch.delete_range(keys.garbage_key(first), keys.garbage_key(last + 1), self._handle)

    def finish(self) -> None:
        """Adds the changed extents to the batch."""
        for first, extent in self.extents.items():
            if extent is None:
                self._batch.delete(keys.extent_key(first), self._handle)
            else:
                self._batch.put(keys.extent_key(first), keys.encode_extent(extent), self._handle)

    def _replace(self, ledger_id: int, newer: Sequence[Run]) -> None:
        for old in _runs(self._iterator, ledger_id, newer[0].first, newer[-1].last):
            kept, replaced = split(old, newer)
            if replaced:
                self._batch.delete(keys.run_key(ledger_id, old.last), self._handle)
                for run in kept:
                    self._put(ledger_id, run)
                for run in replaced:
                    self._discard(ledger_id, run)

    def _put(self, ledger_id: int, run: Run) -> None:
        self._batch.put(keys.run_key(ledger_id, run.last), keys.encode_run(run), self._handle)

    def _discard(self, ledger_id: int, run: Run) -> None:
        self._batch.put(keys.garbage_key(run.generation, ledger_id, run.last), keys.encode_run(run), self._handle)
        stored = self.extents.get(run.generation) or self._index.extents.containing(run.generation)
        first, last, size_bytes, garbage_bytes, since_us = self.extents.get(stored.first) or stored
        self.extents[first] = Extent(first, last, size_bytes, garbage_bytes + run.size_bytes, since_us or self._now_us)


def _runs(iterator: Any, ledger_id: int, first: int, last: int) -> list[Run]:
    runs: list[Run] = []
    for key, value in records(iterator, keys.run_key(ledger_id, first), keys.run_key(ledger_id + 1, 0)):
        run = keys.decode_run(key, value)
        if run.first <= last:
            runs.append(run)
        if run.last >= last:
            break
    return runs
