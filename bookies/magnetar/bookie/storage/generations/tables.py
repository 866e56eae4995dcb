"""Tables of copied entries, which bypass the write-ahead log and the memtables. All functions block.

A table is a generation of its own in the column family for copies, and holds one run. It is added in these steps:

1. Write the table to a file outside the database, and fsync it. Commits continue in the meantime.
2. Let RocksDB ingest the file, as a part of a commit group that has admitted the entries.
3. Write the group's batch, which adds the run to the index.

No entry is visible before step 3. After a crash between steps 2 and 3, the table is an *orphan*, and the first group
after the restart records it as garbage. Only one table is added at a time, so orphans follow all indexed tables.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import rocksdict

from magnetar.bookie.storage.entry_store import Table
from magnetar.bookie.storage.families import records
from magnetar.bookie.storage.generations import keys
from magnetar.bookie.storage.generations.extents import Extent
from magnetar.bookie.storage.generations.keys import ENTRY_KEY
from magnetar.bookie.storage.generations.runs import COPIES, ENTRY_OVERHEAD_BYTES, FAMILY_BIT, Run

SYNC_BYTES = 2 << 20
"""The file is synced after each step of this size, so that no fsync of the log waits for a whole table."""


def run_of(table: Table) -> Run:
    size_bytes = table.size_bytes + ENTRY_OVERHEAD_BYTES * table.entries
    return Run(table.first, table.first + table.entries - 1, table.number, size_bytes)


class CopiedTables:
    """The tables in the column family for copies.

    Attributes:
        last_generation: The generation of the last table that was ingested.
        orphans: The ledgers and runs of the tables that the index does not have. Their sizes are estimates.
    """

    def __init__(self, family: Any, options: Any, path: Path, extents: Sequence[Extent]) -> None:
        self._family = family
        self._options = options
        self._path = path
        self.last_generation = max(COPIES * FAMILY_BIT, extents[-1].last if extents else 0)
        self.orphans: list[tuple[int, Run]] = []
        self.discard()
        self._find_orphans()

    def _find_orphans(self) -> None:
        iterator = self._family.iter()
        while found := next(records(iterator, keys.first_key(self.last_generation + 1)), None):
            self.last_generation, ledger_id, first = ENTRY_KEY.unpack(found[0])
            iterator.seek_for_prev(keys.marker_key(self.last_generation))
            iterator.status()
            last = ENTRY_KEY.unpack(iterator.key())[2]
            self.orphans.append((ledger_id, Run(first, last, self.last_generation, (last + 1 - first) * len(found[1]))))

    def write(self, ledger_id: int, first: int, entries: Sequence[bytes]) -> Table | None:
        """Performs step 1. Returns None if that fails, which leaves the database intact."""
        generation = self.last_generation + 1
        try:
            writer = rocksdict.SstFileWriter(self._options)
            writer.open(str(self._path))
            with self._path.open("rb", buffering=0) as file:
                unsynced_bytes = 0
                for entry_id, data in enumerate(entries, first):
                    writer[ENTRY_KEY.pack(generation, ledger_id, entry_id)] = data
                    if (unsynced_bytes := unsynced_bytes + len(data)) >= SYNC_BYTES:
                        os.fsync(file.fileno())  # Unlike the fsync in `finish`, this one releases the GIL.
                        unsynced_bytes = 0
                os.fsync(file.fileno())
            writer.finish()
        except Exception:  # rocksdict raises a bare Exception, for example if the disk is full.
            return None
        return Table(ledger_id, first, len(entries), sum(map(len, entries)), generation)

    def ingest(self, table: Table) -> None:
        """Performs step 2, unless an earlier attempt to commit the group has done so."""
        if table.number > self.last_generation:
            options = rocksdict.IngestExternalFileOptions()
            options.set_move_files(True)
            sequence = self._family.latest_sequence_number()
            self._family.ingest_external_file([str(self._path)], options)
            # RocksDB takes a gap in the sequence numbers of a recycled log for its end, and would drop later groups.
            assert self._family.latest_sequence_number() == sequence, "an ingested table must overlap no other key"
            self.last_generation = table.number

    def discard(self) -> None:
        """Removes the file of a table that was not ingested."""
        with suppress(FileNotFoundError):
            self._path.unlink()
