"""Space that a full disk still has for the metadata database.

Freeing space needs some: deletions are written to SQLite's log first, and opening the database creates that log. So a
file beside the database takes a little space while there is enough. It is deleted when a write finds none, and made
again when the disk has room.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

import structlog

RESERVE_BYTES = 4 << 20
FREE_BYTES_MIN = 8 * RESERVE_BYTES
"""With less free space the reserve is not made: it could be what fills the disk."""
CHECK_S = 10.0

log = structlog.get_logger("magnetar.metadata.disk_reserve")


class DiskReserve:
    """Used by one thread. Its failures are not errors: the database works without a reserve, until the disk is full."""

    def __init__(self, database: Path) -> None:
        self._path = database.with_name(database.name + ".reserve")
        self._check_at = 0.0

    def keep(self) -> None:
        """Makes the reserve if there is none and the disk has room. Cheap to call after each write."""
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
                os.posix_fallocate(file.fileno(), 0, RESERVE_BYTES)
            except OSError:
                self._path.unlink()

    def release(self) -> bool:
        """Frees the space. False if there was none: trying again is of no use."""
        try:
            self._path.unlink()
        except OSError:
            return False
        log.warning("the disk is full: the metadata database uses its reserve, free space", path=str(self._path.parent))
        return True
