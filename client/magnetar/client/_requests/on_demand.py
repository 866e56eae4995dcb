"""Opens producers and readers on their first use, shares them among calls, and closes them once they are idle."""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from magnetar.client.errors import ClientClosed, MagnetarError, TopicNotFound
from magnetar.runtime.tasks import TaskSet

IDLE_S = 300.0
OPEN_MAX = 256
"""Beyond this number, the object that was used least recently is closed as soon as no call uses it."""


class _Entry[T]:
    def __init__(self) -> None:
        self.outcome: tuple[T] | MagnetarError | None = None
        self.has_outcome = asyncio.Event()
        self.is_released = asyncio.Event()
        self.users = 0
        self.timer: asyncio.TimerHandle | None = None


class OnDemand[T]:
    """Holds at most one open object for each key. It replaces an object that has failed, or whose topic is deleted."""

    def __init__(self, is_usable: Callable[[T], bool]) -> None:
        self._is_usable = is_usable
        self._entries: dict[Hashable, _Entry[T]] = {}
        self._tasks = TaskSet()
        self._is_closed = False

    @asynccontextmanager
    async def using(self, key: Hashable, create: Callable[[], AbstractAsyncContextManager[T]]) -> AsyncIterator[T]:
        """Yields the key's object. Simultaneous calls share one attempt to open it. Raises MagnetarError."""
        entry = self._entry(key, create)
        entry.users += 1
        try:
            await entry.has_outcome.wait()
            if not isinstance(entry.outcome, tuple):
                raise (entry.outcome or _closed()).again()
            yield entry.outcome[0]
        except TopicNotFound:
            self._retire(key, entry)
            raise
        finally:
            entry.users -= 1
            if self._entries.get(key) is not entry:
                self._retire(key, entry)
            elif not entry.users:
                entry.timer = asyncio.get_running_loop().call_later(IDLE_S, self._retire, key, entry)

    def _entry(self, key: Hashable, create: Callable[[], AbstractAsyncContextManager[T]]) -> _Entry[T]:
        if self._is_closed:
            raise _closed()
        entry = self._entries.pop(key, None)
        if entry is not None and self._has_failed(entry):
            self._retire(key, entry)
            entry = None
        if entry is None:
            entry = new = _Entry[T]()
            holder = self._tasks.spawn(self._hold(new, create()), name="open on demand")
            holder.add_done_callback(lambda _: new.has_outcome.set())
            if len(self._entries) >= OPEN_MAX:
                self._retire(*next(iter(self._entries.items())))
        if entry.timer is not None:
            entry.timer.cancel()
        self._entries[key] = entry
        return entry

    def _has_failed(self, entry: _Entry[T]) -> bool:
        return not self._is_usable(entry.outcome[0]) if isinstance(entry.outcome, tuple) else entry.has_outcome.is_set()

    async def _hold(self, entry: _Entry[T], context: AbstractAsyncContextManager[T]) -> None:
        try:
            async with context as opened:
                entry.outcome = (opened,)
                entry.has_outcome.set()
                await entry.is_released.wait()
        except MagnetarError as error:
            entry.outcome = error

    def _retire(self, key: Hashable, entry: _Entry[T]) -> None:
        if self._entries.get(key) is entry:
            del self._entries[key]
        if entry.timer is not None:
            entry.timer.cancel()
        if not entry.users:
            entry.is_released.set()

    async def close(self) -> None:
        self._is_closed = True
        for key, entry in list(self._entries.items()):
            self._retire(key, entry)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _closed() -> ClientClosed:
    return ClientClosed("this client is closed: connect again")
