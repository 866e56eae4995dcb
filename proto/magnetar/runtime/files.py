"""Makes changes to the file system durable."""

import os
from pathlib import Path


def sync_directory(directory: Path) -> None:
    """Makes the creation, renaming and deletion of files in a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
