"""An object store for tests."""

from collections.abc import AsyncIterator, Callable, Sequence

from magnetar.runtime.clock import wall_clock_us
from magnetar.tier.store import ObjectInfo, ObjectMissing


class MemoryStore:
    """An object store in memory. `objects` maps each name to the content and the creation time."""

    def __init__(self, now_us: Callable[[], int] = wall_clock_us) -> None:
        self.objects: dict[str, tuple[bytes, int]] = {}
        self._now_us = now_us

    async def create(self, name: str, data: bytes) -> bool:
        if name in self.objects:
            return False
        self.objects[name] = data, self._now_us()
        return True

    async def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
        if name not in self.objects:
            raise ObjectMissing(name)
        return self.objects[name][0][start : None if length is None else start + length]

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        for name in sorted(name for name in self.objects if name.startswith(prefix)):
            if (found := self.objects.get(name)) is not None:
                yield ObjectInfo(name, len(found[0]), found[1])

    async def delete(self, name: str) -> None:
        self.objects.pop(name, None)

    async def folders(self, prefix: str) -> Sequence[str]:
        below = (name.removeprefix(prefix) for name in self.objects if name.startswith(prefix))
        return sorted({name.partition("/")[0] for name in below if "/" in name})
