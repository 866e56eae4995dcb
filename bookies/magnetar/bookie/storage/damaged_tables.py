"""Remembers the tables in which RocksDB has found damage, so that the store does not compact them.

A compaction that meets the damage ends the bookie. Repair cannot prevent that, because it stores the intact entries in
other files. Each such table has an empty file of the same name in a folder beside the database.
"""

import re
from contextlib import suppress
from pathlib import Path

FOLDER = "damaged-tables"

_DAMAGE = re.compile(r"Corruption.*/(\d+\.sst)")


class DamagedTables:
    """The damaged tables of the database in `path`. Any thread may use it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder = path.with_name(FOLDER)
        self._names = {file.name for file in self._folder.glob("*.sst")}

    def existing(self) -> set[str]:
        """Returns the names of the files."""
        return {name for name in self._names.copy() if (self._path / name).exists()}

    def note(self, error: str) -> bool:
        """Returns whether the text of the error names a damaged table that was not known yet."""
        if (found := _DAMAGE.search(error)) is None or found[1] in self._names:
            return False
        self._names.add(found[1])
        with suppress(OSError):  # The next process then finds the damage again.
            self._folder.mkdir(exist_ok=True)
            (self._folder / found[1]).touch()
        return True
