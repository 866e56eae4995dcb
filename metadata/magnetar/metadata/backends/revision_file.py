"""Detects commits that the SQLite database has lost after a crash.

SQLite opens a database whose write-ahead log is missing, and silently drops a damaged log from the first invalid page
on. The metadata would then lack the newest ledgers, and the bookies would delete them.

After each commit is synced, its revision is therefore written to a file next to the database. The file is not synced,
so it may be behind a healthy database, but never ahead of it. A clean stop removes both the log and the file.

The format is `cluster_id u64 | revision u64 | crc32 u32`, big-endian.
"""

from __future__ import annotations

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

from magnetar.metadata.store import MetadataError

_FIELDS = struct.Struct(">QQ")


class RevisionFile:
    """The last durable revision of one database. A file that cannot be read or written only disables the check."""

    def __init__(self, database: Path) -> None:
        self._path = database.with_name(database.name + ".revision")
        self._log = database.with_name(database.name + "-wal")
        self._descriptor: int | None = None

    def check(self, cluster_id: int, revision: int) -> None:
        """Raises MetadataError if the same database once had a later revision."""
        try:
            data = self._path.read_bytes()
            _, durable = _FIELDS.unpack_from(data)
        except (OSError, struct.error):
            return
        if durable > revision and data == _encode(cluster_id, durable):
            raise MetadataError(
                f"the metadata database has lost confirmed changes, because {self._log.name} was missing or damaged: "
                f"restore a backup into an empty directory, or delete {self._path} to accept the loss of the newest "
                f"topics and messages (revision=`{revision}` expected=`{durable}`)"
            )

    def write(self, cluster_id: int, revision: int) -> None:
        with suppress(OSError):
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            os.pwrite(self._descriptor, _encode(cluster_id, revision), 0)

    def close(self) -> None:
        """Removes the file if the closed database no longer depends on a log."""
        with suppress(OSError):
            if self._descriptor is not None:
                os.close(self._descriptor)
            if not self._log.exists():
                self._path.unlink()


def _encode(cluster_id: int, revision: int) -> bytes:
    fields = _FIELDS.pack(cluster_id, revision)
    return fields + zlib.crc32(fields).to_bytes(4)
