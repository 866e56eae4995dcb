"""Archives that tests unpack."""

import tarfile
from pathlib import Path


def unpack(archive: tarfile.TarFile, folder: Path) -> None:
    """Nothing is written outside of the folder."""
    archive.extractall(folder, filter="data")
