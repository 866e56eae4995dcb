"""The interface of the ordered table that holds a copy of the metadata."""

from collections.abc import Callable, Iterator, Mapping
from typing import Protocol, TypeVar

T = TypeVar("T")


class CopyFailed(Exception):
    """The copy cannot be read or written. It may be damaged, so nothing that was read from it may be used."""


class Table(Protocol):
    """An ordered table. Every method raises CopyFailed."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows from `start` up to, but not including, `end`. Do not write during a scan."""
        ...

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Stores the rows atomically and durably. A value of None deletes its row."""
        ...


class CopyStore(Protocol):
    """Gives one function at a time access to the table, in the order of the calls."""

    async def run(self, work: Callable[[Table], T]) -> T:
        """Returns the result of `work`, which may run in another thread. Raises CopyFailed."""
        ...

    async def clear(self) -> None:
        """Deletes all rows, even if they are damaged. Raises CopyFailed."""
        ...

    async def purge(self) -> None:
        """Removes the deleted rows from all files. Other calls may run meanwhile. Raises CopyFailed."""
        ...

    async def close(self) -> None: ...
