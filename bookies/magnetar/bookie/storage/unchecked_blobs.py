"""Reads large entries without the checksum that RocksDB keeps for each blob.

The rocksdict wheel computes that checksum in software, which takes five times as long as the rest of the read. The
bookie verifies the envelope's own checksum, ledger id and entry id anyway, so it never serves a damaged entry.

RocksDB has only one option for the checksums of blobs and of tables, and the tables must stay verified. A read that
opens a table keeps its index, filter and range deletions for all later reads and compactions. If they were damaged,
stored entries would appear to be absent, and a recovery could end a ledger too early. A read therefore has three steps:

1. A verifying iterator seeks each key. This opens and verifies the tables that may hold the key. The iterator reads no
   blob, because every key is beyond its upper bound.
2. The values are read without verification, and nothing that this step reads is cached.
3. The result is used only if every entry was found. Otherwise the caller repeats the read with verification, which
   tells an absent entry from a damaged one.
"""

from typing import Any

import rocksdict

from magnetar.bookie.storage.families import BLOB_BYTES_MIN

ENTRY_BYTES_MIN = BLOB_BYTES_MIN
"""Smaller entries are not blobs. Even for the smallest blob, the seek costs less than the checksum that it saves."""

_BEFORE_ALL_ENTRIES = bytes(16)


class UncheckedBlobs:
    """Reads from one column family. The database stays locked for as long as this object exists."""

    def __init__(self, db: Any, family: str) -> None:
        self._seek_options = rocksdict.ReadOptions()
        self._seek_options.set_iterate_upper_bound(_BEFORE_ALL_ENTRIES)
        unchecked = rocksdict.ReadOptions()
        unchecked.set_verify_checksums(False)
        unchecked.fill_cache(False)  # type: ignore[call-arg]  # The stub of rocksdict omits the argument.
        # A multi-get ignores the options that are passed to it, and uses those of its column family object.
        self._family = db.get_column_family(family)
        self._family.set_read_options(unchecked)

    def get(self, keys: list[bytes]) -> list[bytes] | None:
        """Returns the values of all keys, which may be damaged, or None if any value is absent or unreadable."""
        try:
            iterator = self._family.iter(self._seek_options)
            for key in keys:
                iterator.seek(key)
                iterator.status()
            values: list[bytes] = self._family.get(keys)
        except Exception:  # rocksdict raises a bare Exception for damage.
            return None
        return None if None in values else values
