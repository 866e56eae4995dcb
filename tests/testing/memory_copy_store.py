"""A bookie's copy of the metadata, in memory."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

from magnetar.bookie.metadata_copy.store import Table

T = TypeVar("T")


class MemoryCopyStore:
    """A `CopyStore` that lasts as long as the object does. It is its own table."""

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []

    async def run(self, work: Callable[[Table], T]) -> T:
        return work(self)

    async def clear(self) -> None:
        self._rows, self._keys = {}, []

    async def purge(self) -> None:
        pass

    async def close(self) -> None:
        pass

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for index in range(bisect_left(self._keys, start), bisect_left(self._keys, end)):
            yield self._keys[index], self._rows[self._keys[index]]

    def write(self, rows: Mapping[bytes, bytes | None]) -> None:
        for key, value in rows.items():
            if value is not None:
                if key not in self._rows:
                    insort(self._keys, key)
                self._rows[key] = value
            elif self._rows.pop(key, None) is not None:
                del self._keys[bisect_left(self._keys, key)]
