"""Makes the files of a data lake on a local disk durable. The libraries of Delta and Iceberg do not sync them."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path


def sync_files(files: Iterable[Path], table: Path) -> None:
    """Syncs files in this order, and then their folders up to the one that contains the table. Raises OSError."""
    folders = {table.parent}
    for file in files:
        folders.update(folder for folder in file.parents if folder.is_relative_to(table))
        with suppress(FileNotFoundError):  # Another program has cleaned up the table.
            _sync(file, os.O_RDWR if os.name == "nt" else os.O_RDONLY)
    for folder in folders:
        with suppress(PermissionError, FileNotFoundError):  # Windows cannot open a folder.
            _sync(folder, os.O_RDONLY)


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
