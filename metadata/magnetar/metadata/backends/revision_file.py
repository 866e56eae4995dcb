"""Detects commits that the SQLite database has lost after a crash.

SQLite opens a database whose write-ahead log is missing, and silently drops a damaged log from the first invalid page
on. The metadata would then lack the newest ledgers, and the bookies would delete them.

After each commit is synced, and before it is confirmed, its revision is therefore synced to a file next to the
database. The file is never ahead of a healthy database. It is created when the database is opened and then overwritten
in place, so most file systems need no more space for it. A clean stop removes both the log and the file.

The format is `cluster_id u64 | revision u64 | crc32 u32`, big-endian.
"""

import errno
import fcntl
import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

import structlog

from magnetar.metadata.backends.disk_reserve import DiskReserve
from magnetar.metadata.store import MetadataError
from magnetar.runtime.files import sync_directory

_FIELDS = struct.Struct(">QQ")

log = structlog.get_logger("magnetar.metadata.revision_file")


class RevisionFile:
    """The last durable revision of one database. A missing or damaged file only disables the check."""

    def __init__(self, database: Path, reserve: DiskReserve) -> None:
        self._reserve = reserve
        self._path = database.with_name(database.name + ".revision")
        self._log = database.with_name(database.name + "-wal")
        self._descriptor: int | None = None
        self._is_name_durable = False
        self._is_behind = False

    def check(self, cluster_id: int, revision: int) -> None:
        """Raises MetadataError if the same database once had a later revision, or OSError if that is unknown."""
        try:
            data = self._path.read_bytes()
            _, durable = _FIELDS.unpack_from(data)
        except FileNotFoundError, struct.error:
            return
        if durable > revision and data == _encode(cluster_id, durable):
            raise MetadataError(
                f"the metadata database has lost confirmed changes, because {self._log.name} was missing or damaged: "
                "move the database away and run `magnetar cluster restore` with --from-bookies or a backup, or delete "
                f"{self._path} to accept the loss of the newest topics and messages "
                f"(revision=`{revision}` expected=`{durable}`)"
            )

    def write(self, cluster_id: int, revision: int) -> None:
        """Stores the revision durably. Raises OSError.

        A full disk only causes a warning, because freeing space needs changes to the metadata.
        """
        data = _encode(cluster_id, revision)
        is_stored = self._store(data) or (self._reserve.release() and self._store(data))
        if not is_stored and not self._is_behind:
            log.warning(
                "the disk is full, so damage to the newest metadata would not be detected: free disk space",
                path=str(self._path),
            )
        self._is_behind = not is_stored

    def _store(self, data: bytes) -> bool:
        """Returns False if there is no space."""
        try:
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            written = os.pwrite(self._descriptor, data, 0)
            _sync(self._descriptor)
            if not self._is_name_durable:
                sync_directory(self._path.parent)
                self._is_name_durable = True
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            return False
        return written == len(data)

    def close(self) -> None:
        """Removes the file if the closed database no longer depends on a log."""
        with suppress(OSError):
            if self._descriptor is not None:
                os.close(self._descriptor)
            if not self._log.exists():
                self._path.unlink()


def _sync(descriptor: int) -> None:
    if hasattr(fcntl, "F_FULLFSYNC"):  # On macOS, fsync leaves the data in the drive's cache.
        with suppress(OSError):  # Some file systems do not support it.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
    getattr(os, "fdatasync", os.fsync)(descriptor)


def _encode(cluster_id: int, revision: int) -> bytes:
    fields = _FIELDS.pack(cluster_id, revision)
    return fields + zlib.crc32(fields).to_bytes(4)
