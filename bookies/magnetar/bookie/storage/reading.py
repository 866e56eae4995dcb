"""Reads entries and marks from RocksDB. All functions block, and several threads may call them at once.

A ledger that was open when the store began to use generations has entries in both layouts. If both have an entry, the
copy in a generation is the newer one.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from operator import length_hint
from typing import Any

from magnetar.bookie.storage.commits import GroupWriter, ledger_key
from magnetar.bookie.storage.entry_store import (
    ENTRIES_PER_READ_MAX,
    Damaged,
    EntryQuery,
    EntryRead,
    LedgerMark,
    LedgerStatus,
    StoreDamaged,
    Value,
    decode_mark,
)
from magnetar.bookie.storage.families import get, records
from magnetar.bookie.storage.unchecked_blobs import ENTRY_BYTES_MIN
from magnetar.wire.envelope import Envelope, verify

CHUNK_ENTRIES_MAX = 256
CHUNK_GROWTH = 4
GUESSED_BYTES_MIN = 64 << 10
"""After entries of this mean size, a read ends if the next is unlikely to fit, instead of loading it to find out."""


class StoreReader:
    """Reads what `writer` has written. The database stays locked for as long as this object exists."""

    def __init__(self, writer: GroupWriter, ledgers: Any) -> None:
        self._writer = writer
        self._ledger_order = writer.ledger_order
        self._ledgers = ledgers

    def load(self, ledger_ids: Sequence[int]) -> dict[int, LedgerStatus]:
        return {ledger_id: self._load(ledger_id) for ledger_id in ledger_ids}

    def _load(self, ledger_id: int) -> LedgerStatus:
        mark = self._mark(ledger_id)
        if mark is None or (isinstance(mark, LedgerMark) and not mark.stored):
            return LedgerStatus(mark)
        try:
            layouts = (self._ledger_order, self._writer.generations)
            found = [last for layout in layouts if layout and (last := layout.last_entry(ledger_id)) is not None]
            if not found:
                return LedgerStatus(mark)
            return LedgerStatus(mark, max(found), self._envelope(ledger_id, max(found)).lac)
        except Exception as error:  # rocksdict raises a bare Exception for damage.
            return LedgerStatus(mark, tail_damage=f"the last entry cannot be read: error=`{error}`")

    def _envelope(self, ledger_id: int, entry_id: int) -> Envelope:
        [value] = self._values(ledger_id, entry_id, entry_id)
        if not isinstance(value, bytes):
            raise StoreDamaged("the entry has just been deleted" if value is None else value.message)
        return verify(value, ledger_id, entry_id)

    def sizes(self, ledger_ids: Sequence[int]) -> dict[int, int]:
        sizes = dict.fromkeys(ledger_ids, 0)
        generations = self._writer.generations
        for ledger_id in ledger_ids:
            try:
                sizes[ledger_id] = generations.size_bytes(ledger_id) if generations else 0
                if (last := self._ledger_order.last_entry(ledger_id)) is not None:
                    sizes[ledger_id] += self._envelope(ledger_id, last).length
            except Exception:  # rocksdict raises a bare Exception for damage.
                sizes[ledger_id] = max(1, sizes[ledger_id])  # An erasure must not take the ledger for an empty one.
        return sizes

    def _mark(self, ledger_id: int) -> LedgerMark | Damaged | None:
        value = get(self._ledgers, [ledger_key(ledger_id)])[0]
        return decode_mark(value) if isinstance(value, bytes) else value

    def lookup(self, keys: Sequence[tuple[int, int]]) -> dict[tuple[int, int], Value]:
        return {
            (ledger_id, entry_id): value
            for ledger_id, first, last in _consecutive(keys)
            for entry_id, value in enumerate(self._values(ledger_id, first, last), first)
        }

    def read(self, queries: Sequence[EntryQuery]) -> list[EntryRead]:
        return [EntryRead(self._read(query), self._mark(query.ledger_id)) for query in queries]

    def _read(self, query: EntryQuery) -> list[Value]:
        """Reads in chunks of increasing size, because only the entries read so far show how many more will fit.

        A single entry may be as large as `max_bytes`, so a first chunk of 16 entries could read 16 MiB to return 1 MiB.
        """
        values: list[Value] = []
        size_bytes = 0
        end = min(query.last, query.first + ENTRIES_PER_READ_MAX - 1) + 1
        chunk = 1
        while (start := query.first + len(values)) < end:
            # The size of the first entry is not known yet, so it is treated as large.
            skips_checksum = query.caller_verifies and size_bytes >= len(values) * ENTRY_BYTES_MIN
            found = self._values(query.ledger_id, start, min(end, start + chunk) - 1, skips_checksum)
            # The length hint of an absent or damaged entry is 0.
            totals = list(accumulate(map(length_hint, found), initial=size_bytes))
            size_bytes = totals[-1]
            if size_bytes > query.max_bytes:
                return values + found[: max(bisect_right(totals, query.max_bytes) - 1, 0 if values else 1)]
            values += found
            fitting = (query.max_bytes - size_bytes) * len(values) // size_bytes if size_bytes else CHUNK_ENTRIES_MAX
            if not fitting and size_bytes >= len(values) * GUESSED_BYTES_MIN:
                break
            chunk = max(1, min(fitting, chunk * CHUNK_GROWTH, CHUNK_ENTRIES_MAX))
        return values

    def _values(self, ledger_id: int, first: int, last: int, skips_checksum: bool = False) -> list[Value]:
        generations, former = self._writer.generations, self._ledger_order
        if generations is None:
            return former.get(ledger_id, range(first, last + 1), skips_checksum=skips_checksum)
        values = generations.get(ledger_id, first, last, skips_checksum=skips_checksum)
        if ledger_id <= former.last_ledger and None in values:
            entry_ids = [entry_id for entry_id, value in enumerate(values, first) if value is None]
            found = former.get(ledger_id, entry_ids, skips_checksum=skips_checksum)
            for entry_id, value in zip(entry_ids, found, strict=True):
                values[entry_id - first] = value
        return values

    def marks(self, wanted: Callable[[LedgerMark], bool]) -> list[tuple[int, LedgerMark]]:
        marks: list[tuple[int, LedgerMark]] = []
        try:
            for key, value in records(self._ledgers.iter(), ledger_key(1)):
                mark = decode_mark(value)
                if isinstance(mark, Damaged):
                    raise StoreDamaged(mark.message)
                if wanted(mark):
                    marks.append((int.from_bytes(key), mark))
        except StoreDamaged:
            raise
        except Exception as error:
            raise StoreDamaged(f"the list of ledgers cannot be read: error=`{error}`") from error
        return marks


def _consecutive(keys: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int, int]]:
    """Yields the keys as (ledger_id, first, last), in ranges of at most CHUNK_ENTRIES_MAX entries."""
    start = 0
    for end, (ledger_id, entry_id) in enumerate(keys, 1):
        if end == len(keys) or keys[end] != (ledger_id, entry_id + 1) or end - start == CHUNK_ENTRIES_MAX:
            yield ledger_id, keys[start][1], entry_id
            start = end
