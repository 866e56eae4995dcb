"""Stores a copy of the metadata in a small RocksDB database of its own, beside the entry store.

A failure of this database therefore never stops the bookie. The database is created by the first write. It needs
about 8 MiB of memory, whatever its size.
"""

import asyncio
import shutil
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import rocksdict

from magnetar.bookie.metadata_copy.store import CopyFailed, Table
from magnetar.runtime.files import sync_directory

FOLDER = "metadata-copy"
MEMTABLE_BYTES = 2 << 20
CACHE_BYTES = 4 << 20
TABLE_BYTES = 4 << 20
OPEN_FILES_MAX = 32
FILES_AT_ONCE = 4
"""A purge takes small steps, because brokers may be waiting for the copy to store a change."""
SMALL_FILE_BYTES = 256 << 10

T = TypeVar("T")


class RocksCopyStore:
    """The `CopyStore` in a bookie's data directory. It is its own table, and uses one thread."""

    def __init__(self, data_dir: Path) -> None:
        self._path = data_dir / FOLDER
        self._db: Any = None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="bookie-metadata")

    async def run(self, work: Callable[[Table], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, self)

    async def clear(self) -> None:
        await self.run(lambda _: self._clear())

    async def purge(self) -> None:
        start = await self.run(lambda _: self._compact(None))
        while start is not None:
            start = await self.run(partial(lambda row, _: self._compact(row), start))

    async def close(self) -> None:
        await self.run(lambda _: self._close())
        self._thread.shutdown()

    def get(self, key: bytes) -> bytes | None:
        with _translating_errors():
            value: bytes | None = self._open().get(key) if self._exists() else None
            return value

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        with _translating_errors():
            if not self._exists():
                return
            rows = self._open().iter()
            try:
                rows.seek(start)
                while rows.valid() and (key := rows.key()) < end:
                    yield key, rows.value()
                    rows.next()
                rows.status()  # An iterator that meets damage looks like one that has reached the end.
            finally:
                del rows  # A traceback would keep the iterator, and with it the lock on the database.

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        batch = rocksdict.WriteBatch(raw_mode=True)
        for key, value in rows.items():
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        with _translating_errors():
            self._open().write(batch)
            self._db.flush_wal(True)

    def _compact(self, start: bytes | None) -> bytes | None:
        """Rewrites the files of the next rows, and returns the row to continue with, or None at the end."""
        options = rocksdict.CompactOptions()
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force_optimized())
        with _translating_errors():
            if not self._exists():
                return None
            self._open().flush(True)
            ends = sorted(file["end_key"] for file in self._db.live_files() if start is None or file["end_key"] > start)
            end: bytes | None = ends[FILES_AT_ONCE] if len(ends) > FILES_AT_ONCE + 1 else None
            self._db.compact_range(start, end, options)
            return end

    def _exists(self) -> bool:
        return self._db is not None or self._path.exists()

    def _open(self) -> Any:
        if self._db is None:
            # Only the owner may read the copy, because it contains the hashes of tokens and the grants.
            self._path.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self._path.parent)
            db = rocksdict.Rdict(str(self._path), _options())
            db.flush(True)  # A killed process may have written rows that it never synced.
            self._db = db
        return self._db

    def _close(self) -> None:
        db, self._db = self._db, None
        if db is not None:
            with suppress(Exception):  # Every write has been synced or has reported its failure.
                db.close()

    def _clear(self) -> None:
        self._close()
        discarded = self._path.with_suffix(".discarded")
        with _translating_errors():
            shutil.rmtree(discarded, ignore_errors=True)
            if self._path.exists():
                self._path.rename(discarded)  # A half-deleted database might open with old contents.
                sync_directory(self._path.parent)
                shutil.rmtree(discarded)


@contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # rocksdict raises plain exceptions.
        raise CopyFailed(str(error)) from error


def _options() -> Any:
    table = rocksdict.BlockBasedOptions()
    table.set_block_cache(rocksdict.Cache(CACHE_BYTES))
    table.set_cache_index_and_filter_blocks(True)
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_block_based_table_factory(table)
    options.set_write_buffer_size(MEMTABLE_BYTES)
    options.set_target_file_size_base(TABLE_BYTES)
    options.set_max_bytes_for_level_base(4 * TABLE_BYTES)
    options.set_max_open_files(OPEN_FILES_MAX)
    options.set_max_file_opening_threads(1)
    options.set_manifest_preallocation_size(0)
    options.set_max_manifest_file_size(SMALL_FILE_BYTES)
    options.set_max_log_file_size(SMALL_FILE_BYTES)
    options.set_keep_log_file_num(2)
    options.set_stats_dump_period_sec(0)
    # By default, RocksDB would silently drop everything after a damaged record, and so revisions that were confirmed.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.tolerate_corrupted_tail_records())
    return options
