"""The entries that are stored in the order of their ledgers, in the column family `entries`.

Older versions stored this layout. Once a store has generations, the family gets no new entries, and empties
as its ledgers are deleted or moved. The key is `ledger_id u64 | entry_id u64`, big-endian. Large entries are in blob
files, which RocksDB can rewrite only in the order of their age.
"""

import re
import struct
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from magnetar.bookie.storage.entry_store import Value
from magnetar.bookie.storage.families import compact, file_bytes, get
from magnetar.bookie.storage.options import FILE_BYTES_MIN
from magnetar.bookie.storage.unchecked_blobs import UncheckedBlobs

FILE_BYTES_MAX = 256 << 20
FILES_WANTED = 1 << 14
"""A store that would exceed this number of files uses larger files, because each flush scans the list of all files."""
LAST_LEVEL = 6

KeyRange = tuple[bytes, bytes]
"""A first and a last key."""

_KEY = struct.Struct(">QQ")
_ID_MAX = (1 << 64) - 1


def entry_key(ledger_id: int, entry_id: int) -> bytes:
    return _KEY.pack(ledger_id, entry_id)


def file_bytes_for(stored_bytes: int) -> int:
    """Returns the size of new blob files for a store of the given size. The result is a power of two."""
    return min(FILE_BYTES_MAX, max(FILE_BYTES_MIN, 1 << (stored_bytes // FILES_WANTED).bit_length()))


class LedgerOrderEntries:
    """The column family `entries`. The database stays locked for as long as this object exists.

    Attributes:
        last_ledger: The family has no ledger with a higher id.
    """

    def __init__(self, db: Any, family: Any) -> None:
        self.family = family
        self.handle = db.get_column_family_handle("entries")
        self.last_ledger = _ID_MAX
        self._unchecked = UncheckedBlobs(db, "entries")
        self._file_bytes = FILE_BYTES_MIN

    def stop_adding(self) -> None:
        """Declares that no further entries will be added, so that newer ledgers need not be looked for here."""
        iterator = self.family.iter()
        iterator.seek_to_last()
        with suppress(Exception):  # If the last entry is damaged, any ledger may be here.
            iterator.status()
            self.last_ledger = _KEY.unpack(iterator.key())[0] if iterator.valid() else 0

    def add(self, batch: Any, entries: Iterable[tuple[int, int, bytes]]) -> None:
        handle = self.handle
        for ledger_id, entry_id, data in entries:
            batch.put(_KEY.pack(ledger_id, entry_id), data, handle)

    def delete(self, batch: Any, ledger_ids: Iterable[int], entries: Iterable[tuple[int, int]]) -> None:
        """Adds the deletion of whole ledgers and of single entries to the batch."""
        for ledger_id in ledger_ids:
            if ledger_id <= self.last_ledger:
                batch.delete_range(entry_key(ledger_id, 0), entry_key(ledger_id + 1, 0), self.handle)
        for ledger_id, entry_id in entries:
            if ledger_id <= self.last_ledger:
                batch.delete(entry_key(ledger_id, entry_id), self.handle)

    def get(self, ledger_id: int, entry_ids: Iterable[int], *, skips_checksum: bool = False) -> list[Value]:
        keys = [_KEY.pack(ledger_id, entry_id) for entry_id in entry_ids]
        unchecked = self._unchecked.get(keys) if skips_checksum else None
        return [*unchecked] if unchecked else get(self.family, keys)

    def last_entry(self, ledger_id: int) -> int | None:
        """Returns the ledger's highest entry id. Raises an exception if that entry is damaged."""
        if ledger_id > self.last_ledger:
            return None
        iterator = self.family.iter()
        iterator.seek_for_prev(entry_key(ledger_id, _ID_MAX))
        iterator.status()
        found_ledger, entry_id = _KEY.unpack(iterator.key()) if iterator.valid() else (0, 0)
        return entry_id if found_ledger == ledger_id else None

    def deleted_ranges(self, ledger_ids: Iterable[int]) -> list[KeyRange]:
        """Returns the ranges whose compaction drops these deleted ledgers from the tables."""
        stored = sorted(ledger_id for ledger_id in ledger_ids if ledger_id <= self.last_ledger)
        return [(entry_key(first, 0), entry_key(last + 1, 0)) for first, last in _runs(stored)]

    def table_ranges(self, *, above_last_level: bool = False) -> list[KeyRange]:
        """Returns the range of each table, sorted by key. Only the tables above the last level can have tombstones."""
        return sorted(
            (bytes(table["start_key"]), bytes(table["end_key"]))
            for table in self.family.live_files()
            if len(table["start_key"]) == _KEY.size and not (above_last_level and table["level"] == LAST_LEVEL)
        )

    def compact(self, keys: KeyRange) -> None:
        compact(self.family, *keys, rewrites_last_level=True)

    def size_files(self) -> None:
        wanted = file_bytes_for(file_bytes(self.family))
        if wanted != self._file_bytes:
            self.family.set_options({"blob_file_size": str(wanted)})
            self._file_bytes = wanted

    def rewrite_oldest(self, share: float) -> None:
        """Makes compactions rewrite the oldest `share` of the blob files: at least one file, or none for 0."""
        files = self.family.property_int_value("rocksdb.num-blob-files") or 1
        # RocksDB rounds the fraction down to whole files.
        cutoff = min(1.0, max(share, 1.01 / files)) if share else 0.0
        self.family.set_options({"blob_garbage_collection_age_cutoff": f"{cutoff:.6f}"})

    def blob_files(self) -> set[str]:
        """Returns the numbers of the family's blob files."""
        return set(re.findall(r"blob_file_number: (\d+)", self.family.property_value("rocksdb.sstables")))

    def garbage_bytes(self) -> int:
        return int(self.family.property_int_value("rocksdb.live-blob-file-garbage-size") or 0)


def _runs(numbers: Sequence[int]) -> list[tuple[int, int]]:
    """Returns the maximal runs of consecutive numbers, as (first, last)."""
    runs: list[tuple[int, int]] = []
    for value in numbers:
        if runs and runs[-1][1] + 1 == value:
            runs[-1] = (runs[-1][0], value)
        else:
            runs.append((value, value))
    return runs
