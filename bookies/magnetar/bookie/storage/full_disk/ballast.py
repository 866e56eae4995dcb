"""The ballast, a file that holds disk space for the store while other programs fill the disk.

Freeing space needs space, because a deletion flushes a memtable and a rewrite writes files before it removes others.
The store *borrows* the ballast only for such work, or the program that has filled the disk would take that space too.

The file has no name. It thus appears in no backup, and a process that ends leaves the space to the next start.
"""

import os
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO

BALLAST_BYTES_MIN = 32 << 20
BALLAST_BYTES_MAX = 512 << 20
"""No store has more than this in its memtables."""
DISK_SHARE_MAX = 0.125
STEP_BYTES = 4 << 20
INODES_MIN = 32


def free_bytes(directory: Path) -> int:
    """Returns the space for new files, which is 0 if the file system has hardly any inodes left."""
    status = os.statvfs(directory)
    return 0 if status.f_files and status.f_favail < INODES_MIN else status.f_bavail * status.f_frsize


class Ballast:
    """The ballast of one store. It stays empty on a system that cannot allocate space in advance.

    Attributes:
        size_bytes: The size that the file has if the disk allows it.
    """

    def __init__(self, directory: Path, memory_bytes: int) -> None:
        status = os.statvfs(directory)
        share_bytes = int(DISK_SHARE_MAX * status.f_blocks * status.f_frsize)
        self.size_bytes = min(max(memory_bytes, BALLAST_BYTES_MIN), BALLAST_BYTES_MAX, share_bytes)
        self.held_bytes = self.borrowed_bytes = 0
        self._directory = directory
        self._file: BinaryIO | None = None
        self.refill()

    def is_needed(self) -> bool:
        return free_bytes(self._directory) < self.size_bytes

    def available_bytes(self) -> int:
        """Returns the space that would be free after `borrow`."""
        return free_bytes(self._directory) + self.held_bytes

    def borrow(self) -> None:
        if self._file is not None and self.held_bytes:
            with suppress(OSError):
                self._file.truncate(0)
                self.borrowed_bytes, self.held_bytes = self.held_bytes, 0
                os.fsync(self._file.fileno())  # A file system reuses the blocks only after committing its journal.

    def refill(self) -> None:
        """Takes back what is left of the borrowed space. It takes more only while that leaves the disk enough."""
        if self.held_bytes >= self.size_bytes or not hasattr(os, "posix_fallocate"):
            return
        wanted_bytes, self.borrowed_bytes = self.borrowed_bytes, 0
        with suppress(OSError):
            available_bytes = self.available_bytes()
            wanted_bytes = min(max(wanted_bytes, available_bytes - self.size_bytes), self.size_bytes, available_bytes)
            if self._file is None:
                self._file = TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115
            while (step_bytes := min(STEP_BYTES, wanted_bytes - self.held_bytes)) > 0:
                os.posix_fallocate(self._file.fileno(), self.held_bytes, step_bytes)
                self.held_bytes += step_bytes

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        self._file, self.held_bytes = None, 0
