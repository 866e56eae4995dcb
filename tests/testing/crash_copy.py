"""Copies the files of a running store as a crash would leave them."""

import shutil
from contextlib import suppress
from pathlib import Path

ATTEMPTS = 100


def _versions(folder: Path) -> dict[Path, tuple[int, int]]:
    statuses = {file: file.stat() for file in folder.rglob("*")}
    return {file: (status.st_size, status.st_mtime_ns) for file, status in statuses.items()}


def crash_copy(folder: Path, copy: Path) -> Path:
    """Repeats the copy until no file has changed during it, because RocksDB flushes and compacts in the background."""
    for _ in range(ATTEMPTS):
        with suppress(FileNotFoundError, shutil.Error):
            before = _versions(folder)
            shutil.copytree(folder, copy)
            if _versions(folder) == before:
                return copy
        shutil.rmtree(copy, ignore_errors=True)
    raise AssertionError(f"the files in {folder} keep changing")
