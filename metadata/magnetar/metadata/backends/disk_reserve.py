"""Reserves disk space so that the metadata database still works when the disk is full.

Even deleting records needs disk space: deletions are first written to SQLite's log, and opening the database creates
that log. A small file next to the database therefore holds space in reserve while the disk has enough free space. The
file is deleted when a write runs out of space, and recreated when the disk has space again.
"""

import os
import time
from contextlib import suppress
from pathlib import Path

import structlog

RESERVE_BYTES = 4 << 20
FREE_BYTES_MIN = 8 * RESERVE_BYTES
"""The reserve is not created with less free space than this, because the reserve itself could fill the disk."""
CHECK_S = 10.0

log = structlog.get_logger("magnetar.metadata.disk_reserve")


class DiskReserve:
    """The reserve file of one database. Only one thread may use it.

    Failures are ignored, because the database works without a reserve until the disk is full.
    """

    def __init__(self, database: Path) -> None:
        self._path = database.with_name(database.name + ".reserve")
        self._check_at = 0.0

    def keep(self) -> None:
        """Creates the reserve if it is missing and the disk has enough space. Cheap enough to call after each write."""
        now = time.monotonic()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        with suppress(OSError):
            status = os.statvfs(self._path.parent)
            if not self._path.exists() and status.f_bavail * status.f_frsize >= FREE_BYTES_MIN:
                self._allocate()

    def _allocate(self) -> None:
        with self._path.open("wb") as file:
            try:
                if hasattr(os, "posix_fallocate"):
                    os.posix_fallocate(file.fileno(), 0, RESERVE_BYTES)
                else:  # macOS has no posix_fallocate.
                    os.write(file.fileno(), bytes(RESERVE_BYTES))
            except OSError:
                self._path.unlink()

    def release(self) -> bool:
        """Frees the reserved space. Returns False if there was no reserve, in which case a retry is pointless."""
        try:
            self._path.unlink()
        except OSError:
            return False
        log.warning(
            "the disk is full: the metadata database is using its reserved space; free disk space",
            path=str(self._path.parent),
        )
        return True
