"""The files of the project, found without git so that the tests also run in a source archive."""

import os
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def project_files() -> Iterator[Path]:
    """Yields all files outside of hidden folders and of the folders in `.gitignore`."""
    ignored = [".*", *(line.removesuffix("/") for line in (ROOT / ".gitignore").read_text().split())]
    for folder, children, files in os.walk(ROOT):
        children[:] = sorted(name for name in children if not any(fnmatch(name, pattern) for pattern in ignored))
        yield from (Path(folder, name) for name in sorted(files))
