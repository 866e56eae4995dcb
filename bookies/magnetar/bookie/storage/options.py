"""The options of a bookie's RocksDB database and its column families."""

import os
import random
from pathlib import Path
from typing import Any

import rocksdict

from magnetar.bookie.storage.families import BLOB_BYTES_MIN, GENERATION_BLOCK_BYTES
from magnetar.bookie.storage.generations.keys import ENTRY_FAMILIES, INDEX_FAMILY
from magnetar.bookie.storage.generations.runs import COPIES

WAL_BYTES_MAX = 256 << 20
"""The usual maximum size of the write-ahead log, which is also limited to the size of four memtables.

The small column families keep old log files alive until they are flushed. Those files are then deleted all at once
while adds wait, and the limit keeps that wait short.
"""
WAL_ALLOWANCE = 2
"""RocksDB itself flushes the families in the oldest log only when the log has grown by this factor.

The store flushes the small families earlier. If RocksDB chose the families, it would sometimes flush a part of a
generation. The two tables of that generation would overlap, and be rewritten together with their neighbours.
"""
LOGS_RECYCLED_MAX = 4
"""The number of write-ahead log files kept for reuse, each as large as a memtable.

An fsync is faster in a reused file, because overwriting existing blocks does not involve the file system's journal.
"""
FLUSH_BYTES_PER_S_MIN = 125 << 20
"""The lowest rate limit for flushes and compactions. There is no limit if the write-ahead log is on another disk.

Without a limit, a memtable is written as fast as the disk allows, and fsyncs of the write-ahead log have to wait.
RocksDB adjusts the limit to the load. Every 100 steps, it raises the limit by 5 % if more than 90 of them were used up,
and lowers it if fewer than 50 were.
"""
FLUSH_BYTES_PER_S_MAX = 20 * FLUSH_BYTES_PER_S_MIN
"""RocksDB takes only the highest limit as an option, and never goes below a twentieth of it."""
FLUSH_STEP_US = 1000
"""The interval at which the rate limit lets a flush write its next step. At the lowest limit, a step is 128 KiB.

The write-ahead log's next fsync thus waits behind one small step instead of 1 MiB. A step must be a whole number of
pages, or the disk would read pages back and write them a second time.
"""
FLUSH_FAIRNESS = 10
"""RocksDB's own default."""
BACKGROUND_JOBS = 8
"""The number of background jobs, of which RocksDB uses a quarter for flushes.

With a single flush job, memtables pile up at full load and adds have to wait.
"""
COMPACTION_THREADS = 1
"""More threads would compact in parallel whenever adds arrive quickly, which would delay log writes."""
MANIFEST_BYTES_MAX = 32 << 20
"""RocksDB starts a new manifest at this size. Each flush adds to the manifest, and each start reads all of it."""
FILE_BYTES_MIN = 8 << 20
"""The minimum size of the blob files in `entries`, which are kept small.

A flush writes one ledger after another, so a small file contains few ledgers and can be deleted along with them. A
large file would usually also contain ledgers that are still needed, and would have to be rewritten to free space.
"""
TABLE_BYTES = 1 << 20
"""The size of a table of keys and blob references in `entries`.

`rewrite_oldest` rewrites one table at a time, so small tables keep its steps short.
"""
SMALL_FAMILY_BYTES = 1 << 20
OPEN_FILES_MAX = 128
MEMTABLES_MAX = 4
MEMTABLE_SHARE = 8
"""A memtable of entries gets at most the store's memory divided by this number."""
MEMTABLE_FULL_MIN = 0.7
"""Each store picks a random memtable size between this fraction of the maximum and the maximum.

Bookies store the same entries, so memtables of equal size would be flushed at the same moment. If the bookies share a
disk, that would stall all of their write-ahead logs at once.
"""
GENERATION_FULL_MAX = 0.9
"""A generation ends at this fraction of a memtable at the latest, so that RocksDB never flushes a part of one."""
ARENA_ALLOWANCE = 1.25
"""RocksDB may let a memtable of generations grow by this factor, because it also counts the unused ends of its blocks.

Entries of about 210 kB leave a fifth of each block unused.
"""
UNSPLIT_BYTES = 4 << 30
"""A file size that no rewrite reaches. Each extent thus has one table, and no two tables share a blob file."""
INDEX_SHARE = 32
"""A memtable of the index gets the store's memory divided by this number."""
INDEX_LEVEL_BYTES = 8 << 20
"""The size of the first level and of the tables of the index and the marks.

Each of their flushes overlaps the whole first level, because it has the group's number as well as the newest ledgers.
"""


def _has_direct_io(directory: Path) -> bool:
    """Whether the directory's file system can write without the page cache."""
    direct = getattr(os, "O_DIRECT", 0)
    probe = directory / "direct-io"
    try:
        os.close(os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | direct, 0o644))
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)
    return direct != 0


def database_options(path: Path, wal_dir: Path, memory_bytes: int) -> Any:
    """Returns the options of the database in `path`."""
    options = rocksdict.Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    # A recycled log ends with the remains of an older log, so RocksDB cannot tell a torn tail from damage in the
    # middle. This recovery mode silently drops the log from the first invalid record on. The group numbers (see
    # `database.py`) show whether durable groups were lost.
    options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.point_in_time())
    options.set_recycle_log_file_num(LOGS_RECYCLED_MAX)
    options.set_paranoid_checks(True)
    options.set_max_total_wal_size(WAL_ALLOWANCE * _wal_bytes(memory_bytes))
    # The unused default family would otherwise decide how much space RocksDB allocates for the first log.
    options.set_write_buffer_size(SMALL_FAMILY_BYTES)
    options.set_db_write_buffer_size(memory_bytes // 2)
    options.set_max_background_jobs(BACKGROUND_JOBS)
    options.set_max_open_files(OPEN_FILES_MAX)
    # Flushed data is read much later or never, so caching it would cost a copy and memory that others could use.
    options.set_use_direct_io_for_flush_and_compaction(_has_direct_io(path.parent))
    # Ledgers are read in order, so let the kernel read ahead.
    options.set_advise_random_on_open(False)
    # These two options smooth out flushes that go through the page cache. Without them, the log's next fsync waits for
    # the dirty pages of a whole memtable.
    options.set_bytes_per_sync(1 << 20)
    options.set_wal_bytes_per_sync(512 << 10)
    options.set_skip_stats_update_on_db_open(True)
    options.set_stats_dump_period_sec(0)
    options.set_keep_log_file_num(3)
    options.set_max_log_file_size(4 << 20)
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    if wal_dir != path:
        options.set_wal_dir(str(wal_dir))
    if wal_dir == path or wal_dir.stat().st_dev == path.parent.stat().st_dev:
        options.set_auto_tuned_ratelimiter(FLUSH_BYTES_PER_S_MAX, FLUSH_STEP_US, FLUSH_FAIRNESS)
    return options


def _wal_bytes(memory_bytes: int) -> int:
    return min(WAL_BYTES_MAX, memory_bytes // MEMTABLE_SHARE * MEMTABLES_MAX)


def generation_bytes(memory_bytes: int) -> int:
    """Picks the size at which a generation ends."""
    return int(_wal_bytes(memory_bytes) // MEMTABLES_MAX * random.uniform(MEMTABLE_FULL_MIN, GENERATION_FULL_MAX))


def family_options(memory_bytes: int) -> dict[str, Any]:
    """Returns the options of every column family that a store can have, by name."""
    cache = rocksdict.Cache(memory_bytes // 8)
    return {
        "entries": _entries_options(memory_bytes, cache),
        "ledgers": _index_options(SMALL_FAMILY_BYTES, _table_options(cache)),
        "meta": _options(SMALL_FAMILY_BYTES, _table_options(cache)),
        INDEX_FAMILY: _index_options(memory_bytes // INDEX_SHARE, _table_options(cache, has_filter=False)),
        **{name: _generations_options(memory_bytes, cache) for name in ENTRY_FAMILIES[:COPIES]},
        ENTRY_FAMILIES[COPIES]: _generations_options(memory_bytes, cache, has_blobs=False),
    }


def _table_options(cache: Any, *, has_filter: bool = True) -> Any:
    tables = rocksdict.BlockBasedOptions()
    tables.set_block_cache(cache)
    tables.set_cache_index_and_filter_blocks(True)
    if has_filter:
        tables.set_bloom_filter(10, False)
    return tables


def _options(memtable_bytes: int, tables: Any) -> Any:
    options = rocksdict.Options(raw_mode=True)
    options.set_compression_type(rocksdict.DBCompressionType.none())
    options.set_write_buffer_size(memtable_bytes)
    options.set_max_write_buffer_number(MEMTABLES_MAX)
    options.set_block_based_table_factory(tables)
    return options


def _index_options(memtable_bytes: int, tables: Any) -> Any:
    options = _options(memtable_bytes, tables)
    options.set_max_bytes_for_level_base(INDEX_LEVEL_BYTES)
    options.set_target_file_size_base(INDEX_LEVEL_BYTES)
    return options


def _use_blobs(options: Any, file_bytes: int, age_cutoff: float) -> None:
    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES_MIN)
    options.set_blob_file_size(file_bytes)
    options.set_blob_compression_type(rocksdict.DBCompressionType.none())
    options.set_enable_blob_gc(True)
    options.set_blob_gc_age_cutoff(age_cutoff)


def _entries_options(memory_bytes: int, cache: Any) -> Any:
    memtable_bytes = int(memory_bytes // MEMTABLE_SHARE * random.uniform(MEMTABLE_FULL_MIN, 1.0))
    options = _options(memtable_bytes, _table_options(cache))
    options.set_target_file_size_base(TABLE_BYTES)
    _use_blobs(options, FILE_BYTES_MIN, 0.0)
    return options


def _generations_options(memory_bytes: int, cache: Any, *, has_blobs: bool = True) -> Any:
    """RocksDB never compacts these families by itself, and every compaction also rewrites the live blobs."""
    tables = _table_options(cache, has_filter=False)  # Only keys that the index has are looked up.
    tables.set_block_size(GENERATION_BLOCK_BYTES)
    tables.set_index_type(rocksdict.BlockBasedIndexType.two_level_index_search())
    options = _options(int(_wal_bytes(memory_bytes) // MEMTABLES_MAX * ARENA_ALLOWANCE), tables)
    # A requested flush waits while it would leave room for only one more memtable.
    options.set_max_write_buffer_number(MEMTABLES_MAX + 1)
    options.set_num_levels(2)
    options.set_disable_auto_compactions(True)
    options.set_target_file_size_base(UNSPLIT_BYTES)
    if has_blobs:
        _use_blobs(options, UNSPLIT_BYTES, 1.0)
    return options
