"""Keeps clients, producers and consumers open between requests, because opening one takes several round trips."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TypeAlias, TypeVar

from magnetar.client import InvalidArgument, MagnetarError, MessageTooLarge, RetriableError
from magnetar.gateway.core.errors import Overloaded, Stopping

T = TypeVar("T")
Opener: TypeAlias = Callable[[], AbstractAsyncContextManager[T]]

log = logging.getLogger("magnetar.gateway")


def is_fatal(error: MagnetarError) -> bool:
    """Returns whether the producer or consumer that raised the error must be replaced."""
    return not isinstance(error, RetriableError | InvalidArgument | MessageTooLarge)


class _Entry[T]:
    def __init__(self) -> None:
        self.opened: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self.users = 0
        self.used_s = 0.0
        """When the last request finished, in event loop time."""
        self.changed = asyncio.Event()


class Pool[T]:
    """Shares open objects by key. Each object has a task that opens it, waits until it is unused, and closes it.

    An object is closed after it has been unused for `idle_s`, or earlier if the pool is full and another object must be
    opened.

    Args:
        what: The plural name of the objects, for error messages.
        is_busy: Returns whether an object must stay open even though no request is using it.
        is_broken: Returns whether an error means that the object must not be used again.
    """

    def __init__(
        self,
        what: str,
        size_max: int,
        idle_s: float,
        *,
        is_busy: Callable[[T], bool] = lambda _: False,
        is_broken: Callable[[MagnetarError], bool] = is_fatal,
    ) -> None:
        self._what = what
        self._size_max = size_max
        self._idle_s = idle_s
        self._is_busy = is_busy
        self._is_broken = is_broken
        self._entries: dict[Hashable, _Entry[T]] = {}
        """The least recently used entry comes first."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: Hashable) -> bool:
        return key in self._entries

    @asynccontextmanager
    async def use(self, key: Hashable, opener: Opener[T]) -> AsyncIterator[T]:
        """Provides the object with this key. Raises Overloaded, or the error with which opening it failed."""
        entry = self._entries.pop(key) if key in self._entries else self._start(key, opener)
        self._entries[key] = entry
        entry.users += 1
        try:
            yield await asyncio.shield(entry.opened)
        except MagnetarError as error:
            if self._is_broken(error):
                self._retire(key, entry)
            raise
        finally:
            entry.users -= 1
            entry.used_s = entry.opened.get_loop().time()
            if self._entries.get(key) is not entry:
                entry.changed.set()

    async def close(self, timeout_s: float) -> None:
        """Closes all objects. Those that have not closed within the timeout are abandoned."""
        self._is_closed = True
        for key, entry in list(self._entries.items()):
            self._retire(key, entry)
        if self._tasks:
            for task in (await asyncio.wait(self._tasks, timeout=timeout_s))[1]:
                task.cancel()

    def _start(self, key: Hashable, opener: Opener[T]) -> _Entry[T]:
        if self._is_closed:
            raise Stopping
        if len(self._entries) >= self._size_max:
            unused = next((item for item in self._entries.items() if self._is_unused(item[1])), None)
            if unused is None:
                raise Overloaded(
                    f"the gateway has too many {self._what} in use: try again, or add gateways "
                    f"(limit=`{self._size_max}`)"
                )
            self._retire(*unused)
        entry: _Entry[T] = _Entry()
        task = asyncio.create_task(self._keep(key, entry, opener))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return entry

    def _is_unused(self, entry: _Entry[T]) -> bool:
        return not entry.users and entry.opened.done() and not self._is_busy(entry.opened.result())

    def _retire(self, key: Hashable, entry: _Entry[T]) -> None:
        """Removes an entry from the pool. Its object is closed when the last request has finished with it."""
        if self._entries.get(key) is entry:
            del self._entries[key]
            entry.changed.set()

    async def _until_retired(self, key: Hashable, entry: _Entry[T]) -> None:
        """Returns once the entry has left the pool and has no users. A request that finishes does not wake this up."""
        now = asyncio.get_running_loop().time
        since_s = now()
        while entry.users or self._entries.get(key) is entry:
            entry.changed.clear()
            try:
                async with asyncio.timeout_at(since_s + self._idle_s):
                    await entry.changed.wait()
            except TimeoutError:
                was_used = entry.used_s > since_s
                since_s = entry.used_s if was_used else now()
                if not was_used and self._is_unused(entry):
                    self._retire(key, entry)

    async def _keep(self, key: Hashable, entry: _Entry[T], opener: Opener[T]) -> None:
        try:
            async with opener() as value:
                entry.opened.set_result(value)
                await self._until_retired(key, entry)
        except Exception as error:
            if entry.opened.done():
                log.info("one of the gateway's %s did not close cleanly: %s", self._what, error)
            else:
                entry.opened.set_exception(error)
                entry.opened.exception()  # Keeps asyncio from logging the error if all requests were cancelled.
        finally:
            self._retire(key, entry)
            entry.opened.cancel()
