"""Spills the rows of a state that has outgrown memory to a temporary SQLite file.

The file need not be durable, because each run rebuilds it from the changelog. It is deleted when its connection closes.
"""

import sqlite3
from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any

from magnetar.client.errors import MagnetarError
from magnetar.pipelines._state.checkpoint import Change, StateRow

CACHE_KIB = 64 << 10
PAGE_KEYS = 1000

_SETUP = f"""
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    PRAGMA cache_size = -{CACHE_KIB};
    CREATE TABLE rows (
        space TEXT, key TEXT, value BLOB, message_key BLOB, event_time INTEGER, properties TEXT, age INTEGER,
        PRIMARY KEY (space, key)
    ) WITHOUT ROWID;
    CREATE INDEX ages ON rows (age, space, key) WHERE age IS NOT NULL;
"""


class StateFull(MagnetarError):
    """The state of a pipeline exceeds its size limit or the available temporary space."""


def _no_capacity(error: sqlite3.OperationalError) -> StateFull:
    return StateFull(
        "cannot write the state to the folder for temporary files: free up space or set TMPDIR to another folder "
        f"({error})"
    )


class StateFile:
    """Rows by space and key, each with its age: the offset at which it was committed last."""

    def __init__(self) -> None:
        # SQLite creates an unnamed database in TMPDIR and deletes it automatically.
        self._connection = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        self._connection.executescript(_SETUP)
        self.run("BEGIN")  # Never committed, because only this process reads the file.

    def __del__(self) -> None:
        self._connection.close()

    def run(self, statement: str, *values: object) -> sqlite3.Cursor:
        """Executes a statement. Raises StateFull."""
        try:
            return self._connection.execute(statement, values)
        except sqlite3.OperationalError as error:
            raise _no_capacity(error) from None

    def fill(self, space: str, rows: Iterable[tuple[str, StateRow, int | None]]) -> None:
        """Inserts new rows, given as (key, row, age) in key order. Raises StateFull."""
        values = ((space, key, *row, age) for key, row, age in rows)
        try:
            self._connection.executemany("INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, ?)", values)
        except sqlite3.OperationalError as error:
            raise _no_capacity(error) from None

    def empty(self, space: str) -> None:
        self.run("DELETE FROM rows WHERE space = ?", space)

    def rename(self, space: str, name: str) -> None:
        self.run("UPDATE rows SET space = ? WHERE space = ?", name, space)

    @property
    def oldest(self) -> int | None:
        """The lowest age, or None if no row has been committed."""
        [[age]] = self.run("SELECT min(age) FROM rows WHERE age IS NOT NULL")
        return None if age is None else int(age)

    def by_age(self) -> Iterator[tuple[int, tuple[str, str]]]:
        """Yields the age, space and key of each committed row, oldest first."""
        for age, space, key in self.run("SELECT age, space, key FROM rows WHERE age IS NOT NULL ORDER BY age"):
            yield age, (space, key)

    def committed(self, changes: Iterable[Change], age: int) -> None:
        for space, key, row in changes:
            if row is not None:
                self.run("UPDATE rows SET age = ? WHERE space = ? AND key = ?", age, space, key)


class RowsInFile(MutableMapping[str, StateRow]):
    """One space of a file, as a dict."""

    def __init__(self, file: StateFile, space: str) -> None:
        self._file, self._space = file, space

    def __getitem__(self, key: str) -> StateRow:
        columns = "value, message_key, event_time, properties"
        found: Any = self._file.run(
            f"SELECT {columns} FROM rows WHERE space = ? AND key = ?", self._space, key
        ).fetchone()
        if found is None:
            raise KeyError(key)
        return StateRow(*found)

    def __setitem__(self, key: str, row: StateRow) -> None:
        self._file.run(
            "INSERT INTO rows VALUES (?, ?, ?, ?, ?, ?, NULL) ON CONFLICT DO UPDATE SET value = excluded.value, "
            "message_key = excluded.message_key, event_time = excluded.event_time, properties = excluded.properties",
            self._space, key, *row,
        )  # fmt: skip

    def __delitem__(self, key: str) -> None:
        if not self._file.run("DELETE FROM rows WHERE space = ? AND key = ?", self._space, key).rowcount:
            raise KeyError(key)

    def __iter__(self) -> Iterator[str]:
        """Iterates over the keys in pages, so that rows may change during iteration."""
        last, page = "", self._page("", ">=")
        while page:
            yield from page
            last = page[-1]
            page = self._page(last, ">")

    def _page(self, last: str, comparison: str, count: int = PAGE_KEYS) -> list[str]:
        statement = f"SELECT key FROM rows WHERE space = ? AND key {comparison} ? ORDER BY key LIMIT {count}"
        return [key for (key,) in self._file.run(statement, self._space, last)]

    def __bool__(self) -> bool:
        return bool(self._page("", ">=", 1))

    def __len__(self) -> int:
        [[count]] = self._file.run("SELECT count(*) FROM rows WHERE space = ?", self._space)
        return int(count)
