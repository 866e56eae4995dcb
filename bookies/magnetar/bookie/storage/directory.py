"""The lock that restricts a data directory to one process at a time."""

import fcntl
import os
from pathlib import Path


class DirectoryInUse(Exception):
    """Another process has locked the directory. The message includes its process id."""


class DirectoryLock:
    """A lock that is held from its creation until it is closed or the process exits."""

    def __init__(self, directory: Path) -> None:
        """Creates the directory if necessary. Raises DirectoryInUse, OSError."""
        directory.mkdir(parents=True, exist_ok=True)
        self._descriptor = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(self._descriptor, 20, 0).decode(errors="replace").strip()
            os.close(self._descriptor)
            if not isinstance(error, BlockingIOError):
                raise
            raise DirectoryInUse(f"directory=`{directory}` pid=`{holder}`") from None
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, str(os.getpid()).encode(), 0)

    def close(self) -> None:
        os.close(self._descriptor)
