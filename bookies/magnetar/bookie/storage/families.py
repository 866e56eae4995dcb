"""Operations on one of RocksDB's column families, which both layouts of entries use."""

import struct
import time
from collections.abc import Iterator
from typing import Any

import rocksdict

from magnetar.bookie.storage.entry_store import NO_SPACE, Damaged, StoreFailed, Value

FLUSH_VISIBLE_S = 10.0
"""The longest wait until compactions can find a flushed table. It usually takes under a millisecond."""
BLOB_BYTES_MIN = 4096
"""Envelopes of at least this size are stored in blob files rather than in RocksDB's sorted tables (SST files).

A compaction has to read a table in order to drop it, but it drops a blob file unread.
"""
GENERATION_BLOCK_BYTES = 16 << 10
NUMBER = struct.Struct(">Q")
"""The stored form of a commit group's number."""
STALLED = "Result incomplete"
"""The error of a write that would have to wait."""


def get(family: Any, keys: list[bytes]) -> list[Value]:
    """Reads several keys with one multi-get, which releases the GIL.

    One damaged value fails the whole multi-get. In that case, each key is read separately.
    """
    try:
        values: list[Value] = family.get(keys)
        return values
    except Exception as error:
        if len(keys) == 1:
            return [Damaged(f"the value cannot be read: error=`{error}`")]
    return [get(family, [key])[0] for key in keys]


def get_all(family: Any, start: bytes, end: bytes, count: int, samples: list[bytes]) -> list[Value] | None:
    """Reads the `count` values from key `start` up to but excluding `end` with one iterator, which is twice as fast.

    Returns None unless there are exactly that many. The iterator ends silently at damage, so the caller must then use
    `get`, which tells a damaged value from an absent one.

    The iterator holds the GIL, and would stop the bookie's commits while it waits for the disk. A multi-get of
    `samples`, which must have a key in each block, therefore first loads the blocks into the cache.
    """
    options = rocksdict.ReadOptions()
    options.set_iterate_upper_bound(end)
    try:
        family.get(samples)
        values: list[Value] = list(family.values(from_key=start, read_opt=options))
    except Exception:  # rocksdict raises a bare Exception for damage.
        return None
    return values if len(values) == count else None


def records(iterator: Any, start: bytes, end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys and values from `start` up to but excluding `end`.

    An iterator that meets damage ends early, and reports that only in its status. This function then raises.
    """
    iterator.seek(start)
    while iterator.valid():
        key = iterator.key()
        if end is not None and key >= end:
            return
        yield key, iterator.value()
        iterator.next()
    iterator.status()


def flush(*families: Any) -> None:
    try:
        for family in families:
            family.flush(True)
            deadline = time.monotonic() + FLUSH_VISIBLE_S
            while _may_use_flushed_memtables(family) and time.monotonic() < deadline:
                time.sleep(0.001)
    except Exception as error:
        raise StoreFailed(f"a flush failed: error=`{error}`") from error


def _may_use_flushed_memtables(family: Any) -> bool:
    """RocksDB reports a flush as finished shortly before the flush replaces the memtable with its table for readers.

    A compaction that is requested in between does not find the table, and does nothing.
    """
    names = "cur-size-all-mem-tables", "size-all-mem-tables", "num-running-flushes"
    unflushed_bytes, all_bytes, flushes = (family.property_int_value(f"rocksdb.{name}") for name in names)
    return bool(flushes and all_bytes > unflushed_bytes)


def compact(family: Any, first: bytes, last: bytes, *, rewrites_last_level: bool = False) -> None:
    """Compacts the keys first..last (inclusive) into the last level. Only `has_failed` reports a failure."""
    bottommost = rocksdict.BottommostLevelCompaction
    options = rocksdict.CompactOptions()
    options.set_bottommost_level_compaction(bottommost.force() if rewrites_last_level else bottommost.skip())
    options.set_exclusive_manual_compaction(False)
    family.compact_range(first, last, options)


def has_failed(db: Any) -> bool:
    """Returns whether a flush or a compaction has failed. Only the default family counts these errors."""
    return bool(db.property_int_value("rocksdb.background-errors"))


def background_error(db: Any) -> str:
    """Returns the reason for `has_failed`, which RocksDB reports only to a writer.

    A lack of space is the only failure after which RocksDB may accept writes.
    """
    options = rocksdict.WriteOptions()
    options.no_slowdown = True
    try:
        db.write(rocksdict.WriteBatch(raw_mode=True), options)
    except Exception as error:
        if STALLED not in str(error):
            return str(error)
    return NO_SPACE


def full_memtables(family: Any) -> int:
    """Returns the number of memtables that wait for a flush or are being flushed."""
    return int(family.property_int_value("rocksdb.num-immutable-mem-table") or 0)


def level_0_tables(family: Any) -> int:
    return int(family.property_value("rocksdb.num-files-at-level0"))


def file_bytes(family: Any) -> int:
    """Returns the size of the family's tables and blob files."""
    names = "rocksdb.live-sst-files-size", "rocksdb.live-blob-file-size"
    return sum(family.property_int_value(name) or 0 for name in names)
