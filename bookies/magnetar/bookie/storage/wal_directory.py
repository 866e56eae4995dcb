"""Pairs a store with the directory of its write-ahead log, which may be on another disk.

RocksDB opens a database without complaint if its log files are gone, and replays any log files that it finds, even
those of another database. A log directory outside the store therefore holds a random id, and the store holds a pointer
with that id and the directory's last path. A store without a pointer keeps its log beside its tables.

| The store's log | Result |
|---|---|
| is in the configured directory | The store opens. |
| is in its previous directory | It is replayed and flushed there, and a new log starts in the configured directory. |
| is in neither, after a normal stop | A new log starts, because that stop flushed the old one. |
| is in neither, after a crash | Startup fails, unless the log was declared lost. The store is then incomplete. |

Startup also fails if the configured directory holds the log of another store, or if the commit groups in the log do not
continue those in the tables without a gap. Groups that are missing at the end of the log make the store incomplete (see
`database.py`).

A release without `wal_dir` ignores the pointer, and would open the store without its log. While a separate log may hold
unflushed groups, the side file is therefore renamed, and a directory takes its place, which such a release cannot open.

Replacing the pointer completes a move. The earlier steps can be repeated after a crash.
"""

import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from magnetar.bookie.storage.directory import DirectoryInUse, DirectoryLock
from magnetar.bookie.storage.wal_records import BLOCK_BYTES, record_endings
from magnetar.runtime.files import sync_directory

ID_FILE = "wal-id"
POINTER_FILE = "wal-location"
LOST_FILE = "wal-lost"
SIDE_FILE = "last-group"
RENAMED_SIDE_FILE = "wal-last-group"

_BEFORE_NUMBER = b"\x08" + bytes(8) + b"\x08"
"""A group's write batch ends with the key of ledger 0 and the group's number, each preceded by its length."""


class WalUnusable(Exception):
    """The store must not be opened with this log directory. The message gives the cause and the remedy."""


class WalLost(WalUnusable):
    """The log is missing or incomplete. The store can be opened once an operator has declared the log lost."""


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
        self._side_file = database.parent / SIDE_FILE
        self._renamed_side_file = database.parent / RENAMED_SIDE_FILE
        self._locks: dict[Path, DirectoryLock] = {}
        self.is_separate = configured is not None
        self.path = database if configured is None else configured.resolve()
        self.is_lost = self._lost_file.exists()
        store = database.parent.resolve()
        if configured is not None and (self.path.is_relative_to(store) or self.path == store.parent):
            raise WalUnusable(
                f"wal_dir overlaps the data directory: choose another directory, or unset it (wal_dir=`{configured}`)"
            )

    @property
    def side_file(self) -> Path:
        """The current path of the file that holds the number of the last durable group."""
        is_renamed = self._side_file.is_dir() or (self._renamed_side_file.exists() and not self._side_file.exists())
        return self._renamed_side_file if is_renamed else self._side_file

    def prepare(self, flush: Callable[[Path], object], flushed: Callable[[], int], durable: int) -> None:
        """Makes `path` the store's log directory. Raises WalUnusable or OSError.

        Args:
            flush: Opens the database with the log in the given directory, writes that log to tables, and closes it.
            flushed: Returns the last group that is completely in the tables.
            durable: The number in the side file.
        """
        if self._pointer.exists() and _logs(self._database):
            self._follow_downgrade()
        current = self._find(flushed, durable)
        self._take_lock(self.path)
        if current is not None and current != self._database:
            self._take_lock(current)
            self._check_groups(current, flushed(), durable)
        if current != self.path:
            self._move(current, flush)
        elif self.is_separate:
            self._point_to(_read(self.path / ID_FILE))
        if self.is_separate:
            self._prevent_downgrade()
        else:
            self.allow_downgrade()

    def _follow_downgrade(self) -> None:
        """Abandons the separate log, because an older release has since started a log beside the tables."""
        if self.is_separate and self._is_own(self.path):
            self._take_lock(self.path)
            _remove_logs(self.path)
        self._remove_pointer()

    def _check_groups(self, directory: Path, last: int, durable: int) -> None:
        """Raises WalUnusable if replaying the log would hide a loss, or cause one. `last` is the last flushed group."""
        if self.is_lost:
            return
        for number in _group_numbers(directory):
            if number > last + 1:
                raise WalLost(
                    "the write-ahead log does not continue the data directory, because a log file is missing or "
                    "damaged, or the data directory is an older copy: restore the right files; if they are lost, "
                    f"{self._last_resort} (wal_dir=`{directory}` expected=`{last + 1}` found=`{number}`)"
                )
            last = max(last, number)
        if last < durable and directory != self._last_path:
            raise WalLost(
                "wal_dir holds an outdated copy of the write-ahead log: copy the log again; if the original is lost, "
                f"{self._last_resort} (wal_dir=`{directory}` last_wal_dir=`{self._last_path}`)"
            )

    def _move(self, current: Path | None, flush: Callable[[Path], object]) -> None:
        if self.is_separate and _logs(self.path):
            raise WalUnusable(
                "wal_dir holds the write-ahead log of another data directory: use the directories that belong "
                f"together, or empty wal_dir if that data directory is lost (wal_dir=`{self.path}`)"
            )
        if current is not None and _logs(current):
            flush(current)
            _remove_logs(current)
        self._start_log()
        if current in self._locks:
            self._locks.pop(current).close()

    @property
    def _last_resort(self) -> str:
        return "run `magnetar bookies forget-disk ID` and start again, to fetch the missing entries from other bookies"

    @property
    def _last_path(self) -> Path:
        return Path(_read(self._pointer).partition("\n")[2])

    def _is_own(self, directory: Path) -> bool:
        wal_id = _read(self._pointer).partition("\n")[0]
        return bool(wal_id) and _read(directory / ID_FILE) == wal_id

    def _find(self, flushed: Callable[[], int], durable: int) -> Path | None:
        """Returns the directory that holds the store's log, or None if the log was declared lost or is not needed.

        The side file has its usual name only while no group depends on a separate log.
        """
        if not self._pointer.exists():
            return self._database
        for directory in (self.path, self._last_path):
            if self._is_own(directory):
                return directory
        if self.is_lost or (self._side_file.is_file() and flushed() >= durable > 0):
            return None
        raise WalLost(
            "the write-ahead log is missing, so acknowledged entries may be lost: mount its disk and set wal_dir; if "
            f"the disk is lost, {self._last_resort} (last_wal_dir=`{self._last_path}`)"
        )

    def _take_lock(self, directory: Path) -> None:
        if directory == self._database or directory in self._locks:
            return
        try:
            self._locks[directory] = DirectoryLock(directory)
        except DirectoryInUse as error:
            raise WalUnusable(f"another bookie uses wal_dir: give each bookie its own directory ({error})") from None

    def _remove_pointer(self) -> None:
        self._pointer.unlink()
        sync_directory(self._pointer.parent)

    def _start_log(self) -> None:
        if not self.is_separate:
            self._remove_pointer()
            return
        wal_id = uuid.uuid4().hex
        _write(self.path / ID_FILE, wal_id)
        sync_directory(self.path.parent)
        self._point_to(wal_id)

    def _point_to(self, wal_id: str) -> None:
        if _read(self._pointer) != (text := f"{wal_id}\n{self.path}"):
            _write(self._pointer, text)

    def _prevent_downgrade(self) -> None:
        self.side_file.replace(self._renamed_side_file)
        self._side_file.mkdir(exist_ok=True)
        sync_directory(self._side_file.parent)

    def allow_downgrade(self) -> None:
        """Lets older releases open the store. Call it only when no group depends on a separate log."""
        if self.side_file == self._renamed_side_file:
            with suppress(FileNotFoundError):
                self._side_file.rmdir()
            self._renamed_side_file.replace(self._side_file)
            sync_directory(self._side_file.parent)

    def loss_recorded(self) -> None:
        """Removes the operator's declaration, so that it does not cover a later loss."""
        if self.is_lost:
            self._lost_file.unlink(missing_ok=True)
            self.is_lost = False

    def close(self) -> None:
        for lock in self._locks.values():
            lock.close()


def declare_lost(store: Path) -> None:
    """Durably declares the log of the store in this directory lost. Raises OSError."""
    (store / LOST_FILE).touch()
    sync_directory(store)


def log_bytes(directory: Path) -> int:
    """Returns the size of the log files in the directory."""
    size_bytes = 0
    with suppress(OSError):  # RocksDB renames a file when it reuses it.
        for file in _logs(directory):
            size_bytes += file.stat().st_size
    return size_bytes


def log_inodes(directory: Path) -> set[int]:
    """Returns the inodes of the log files. A file keeps its inode when RocksDB reuses it under a new name."""
    inodes: set[int] = set()
    for file in _logs(directory):
        with suppress(FileNotFoundError):
            inodes.add(file.stat().st_ino)
    return inodes


def empty_unused_logs(directory: Path, first_used: int, inodes: set[int]) -> set[int]:
    """Empties those of the given files that wait for reuse, and returns the inodes of those that are in use.

    The caller must keep RocksDB from starting a new log meanwhile. Raises OSError.
    """
    used: set[int] = set()
    for file in _logs(directory):
        with suppress(FileNotFoundError), file.open("r+b") as opened:
            if (inode := os.fstat(opened.fileno()).st_ino) not in inodes:
                continue
            if int(file.stem) < first_used:
                opened.truncate(0)
                os.fsync(opened.fileno())
            else:
                used.add(inode)
    return used


def last_group_after_gap(directory: Path, flushed: int) -> int:
    """Returns the last group in the directory's log if an earlier one after `flushed` is missing, and otherwise 0."""
    last, has_gap = flushed, False
    for number in _group_numbers(directory):
        has_gap |= number > last + 1
        last = max(last, number)
    return last if has_gap else 0


def _logs(directory: Path) -> list[Path]:
    return [file for file in directory.glob("*.log") if file.stem.isdigit()]


def _remove_logs(directory: Path) -> None:
    for file in _logs(directory):
        file.unlink()
    sync_directory(directory)


def _group_numbers(directory: Path) -> Iterator[int]:
    for file in sorted(_logs(directory), key=lambda file: int(file.stem)):
        with file.open("rb") as opened:
            blocks = iter(partial(opened.read, BLOCK_BYTES), b"")
            for ending in record_endings(blocks, int(file.stem), len(_BEFORE_NUMBER) + 8):
                if ending[:-8] == _BEFORE_NUMBER:  # RocksDB also writes empty batches of its own.
                    yield int.from_bytes(ending[-8:])


def _read(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes()).replace("\0", "")
    except FileNotFoundError, NotADirectoryError:
        return ""


def _write(file: Path, text: str) -> None:
    temporary = file.with_suffix(".new")
    with temporary.open("wb") as opened:
        opened.write(os.fsencode(text))
        opened.flush()
        os.fsync(opened.fileno())
    temporary.replace(file)
    sync_directory(file.parent)
