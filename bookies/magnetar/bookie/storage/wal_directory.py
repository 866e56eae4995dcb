"""Pairs a store with the directory of its write-ahead log, which may be on another disk.

RocksDB opens a database without complaint if its log files are gone, and replays any log files that it finds, even
those of another database. A log directory outside the store therefore holds a random id, and the store holds a pointer
with that id and the directory's last path. A store without a pointer keeps its log beside its tables.

| The store's log | Result |
|---|---|
| is in the configured directory | The store opens. |
| is in its previous directory | It is replayed and flushed there, and a new log starts in the configured directory. |
| is in neither | Startup fails, unless an operator has declared the log lost. The store is then incomplete. |

Startup also fails if the configured directory holds the log of another store. A directory with the right id whose log
files are missing or outdated is detected by the group numbers (see `rocksdb.py`).

Replacing the pointer completes a move. The earlier steps can be repeated after a crash.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.runtime.files import sync_directory

ID_FILE = "wal-id"
POINTER_FILE = "wal-location"
LOST_FILE = "wal-lost"


class WalUnusable(Exception):
    """The store must not be opened with this log directory. The message gives the cause and the remedy."""


class WalDirectory:
    """The log directory of the RocksDB database in `database`.

    Attributes:
        path: The directory that holds the log once `prepare` has returned.
        is_lost: Whether an operator has declared the log lost, and the store has not recorded that yet.
    """

    def __init__(self, database: Path, configured: Path | None) -> None:
        self._database = database
        self._pointer = database.parent / POINTER_FILE
        self._lost_file = database.parent / LOST_FILE
        self._lock: DirectoryLock | None = None
        self.path = database if configured is None else configured.resolve()
        self.is_lost = self._lost_file.exists()
        store = database.parent.resolve()
        if configured is not None and (self.path.is_relative_to(store) or self.path == store.parent):
            raise WalUnusable(
                f"wal_dir overlaps the data directory: choose another directory, or unset it (wal_dir=`{configured}`)"
            )

    def prepare(self, flush: Callable[[Path], object]) -> None:
        """Makes `path` the store's log directory. Raises WalUnusable or OSError.

        Args:
            flush: Opens the database with the log in the given directory, writes that log to tables, and closes it.
        """
        current = self._find()
        if self.path != self._database:
            self._take_lock()
        if current == self.path:
            if self.path != self._database:
                self._point_to(_read(self.path / ID_FILE))
            return
        if self.path != self._database and _logs(self.path):
            raise WalUnusable(
                "wal_dir holds the write-ahead log of another data directory: use the directories that belong "
                f"together, or empty wal_dir if that data directory is lost (wal_dir=`{self.path}`)"
            )
        if current is not None and _logs(current):
            flush(current)
            for file in _logs(current):
                file.unlink()
            sync_directory(current)
        self._start_log()

    def _find(self) -> Path | None:
        """Returns the directory that holds the store's log, or None if the log was declared lost."""
        if not self._pointer.exists():
            return self._database
        wal_id, _, last_path = _read(self._pointer).partition("\n")
        for directory in (self.path, Path(last_path)):
            if wal_id and _read(directory / ID_FILE) == wal_id:
                return directory
        if self.is_lost:
            return None
        raise WalUnusable(
            "the write-ahead log is missing, so acknowledged entries may be lost: mount its disk and set wal_dir; if "
            f"the disk is lost, create the file {self._lost_file}, and the bookie will fetch the missing entries from "
            f"other bookies (last_wal_dir=`{last_path}`)"
        )

    def _take_lock(self) -> None:
        try:
            self._lock = DirectoryLock(self.path)
        except DirectoryInUse as error:
            raise WalUnusable(f"another bookie uses wal_dir: give each bookie its own directory ({error})") from None

    def _start_log(self) -> None:
        if self.path == self._database:
            self._pointer.unlink()
            sync_directory(self._pointer.parent)
            return
        wal_id = uuid.uuid4().hex
        _write(self.path / ID_FILE, wal_id)
        sync_directory(self.path.parent)
        self._point_to(wal_id)

    def _point_to(self, wal_id: str) -> None:
        if _read(self._pointer) != (text := f"{wal_id}\n{self.path}"):
            _write(self._pointer, text)

    def loss_recorded(self) -> None:
        """Removes the operator's declaration, so that it does not cover a later loss."""
        if self.is_lost:
            self._lost_file.unlink(missing_ok=True)
            self.is_lost = False

    def close(self) -> None:
        if self._lock is not None:
            self._lock.close()


def log_bytes(directory: Path) -> int:
    """Returns the size of the log files in the directory."""
    size_bytes = 0
    with suppress(OSError):  # RocksDB renames a file when it reuses it.
        for file in _logs(directory):
            size_bytes += file.stat().st_size
    return size_bytes


def _logs(directory: Path) -> list[Path]:
    return [file for file in directory.glob("*.log") if file.stem.isdigit()]


def _read(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes()).replace("\0", "")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def _write(file: Path, text: str) -> None:
    temporary = file.with_suffix(".new")
    with temporary.open("wb") as opened:
        opened.write(os.fsencode(text))
        opened.flush()
        os.fsync(opened.fileno())
    temporary.replace(file)
    sync_directory(file.parent)
