"""The recent changes of the in-process store, and the watches that read them.

A watch does not buffer changes; it stores only the revision that it has reached. Memory use is therefore bounded by the
history, however slow a reader is. A watch that falls behind the oldest retained revision receives a Reset and ends. The
position of an up-to-date watch also advances on changes outside its prefix, so a watch does not fall behind merely
because its own keys never change.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from itertools import islice

from magnetar.metadata.store import Change, Changes, Reset, WatchEvent

HISTORY_CHANGES_MAX = 10_000
HISTORY_BYTES_MAX = 32 << 20
REVISIONS_PER_EVENT_MAX = 256
_KEY_BEGINS = "\n"
"""The separator before each key in the text that `HistoryWatch.on_append` searches.

If a key contains the separator, a watch may be woken needlessly, which is harmless.
"""


class History:
    """Changes of the revisions `oldest` to `revision`, in order, at most one entry for each revision."""

    def __init__(self, revision: int, *, oldest: int = 0, changes_max: int = HISTORY_CHANGES_MAX) -> None:
        self.revision = revision
        self.oldest = oldest
        self._changes_max = changes_max
        self._kept: deque[Changes] = deque()
        self._kept_changes = 0
        self._kept_bytes = 0
        self._watches: dict[HistoryWatch, None] = {}
        self._closed = False

    def append(self, changes: Changes) -> None:
        """Adds the changes of the next revision, and wakes the watches for them."""
        assert changes.revision == self.revision + 1 or not self._kept, "revisions must have no gaps"
        self.revision = changes.revision
        self._kept.append(changes)
        self._kept_changes += len(changes.changes)
        self._kept_bytes += _size_bytes(changes)
        while self._kept_changes > self._changes_max or self._kept_bytes > HISTORY_BYTES_MAX:
            dropped = self._kept.popleft()
            self._kept_changes -= len(dropped.changes)
            self._kept_bytes -= _size_bytes(dropped)
            self.oldest = dropped.revision + 1
        keys = "".join([_KEY_BEGINS + change.key for change in changes.changes])
        for watch in self._watches:
            watch.on_append(changes.revision, keys)

    def since(self, revision: int) -> list[Changes]:
        """Returns the changes of at most REVISIONS_PER_EVENT_MAX revisions, starting at `revision`."""
        start = max(0, revision - self._kept[0].revision) if self._kept else 0
        return list(islice(self._kept, start, start + REVISIONS_PER_EVENT_MAX))

    def watch(self, prefix: str, from_revision: int) -> HistoryWatch:
        watch = HistoryWatch(self, prefix, from_revision)
        if self._closed:
            watch.end()
        else:
            self._watches[watch] = None
        return watch

    def forget(self, watch: HistoryWatch) -> None:
        self._watches.pop(watch, None)

    def close(self) -> None:
        """Ends all watches."""
        self._closed = True
        for watch in list(self._watches):
            watch.end()


class HistoryWatch:
    """A `store.Watch` that reads from a History. Only one task at a time may iterate over it."""

    def __init__(self, history: History, prefix: str, from_revision: int) -> None:
        self._history = history
        self._prefix = prefix
        self._sought = _KEY_BEGINS + prefix
        self._next_revision = from_revision
        self._ended = False
        self._wake: asyncio.Future[None] | None = None

    def __aiter__(self) -> AsyncIterator[WatchEvent]:
        return self

    async def __anext__(self) -> WatchEvent:
        while not self._ended:
            event = self._take()
            if event is not None:
                return event
            assert self._wake is None, "one task at a time may iterate a watch"
            self._wake = asyncio.get_running_loop().create_future()
            try:
                await self._wake
            finally:
                self._wake = None
        raise StopAsyncIteration

    async def close(self) -> None:
        self.end()

    def end(self) -> None:
        self._ended = True
        self._history.forget(self)
        self._notify()

    def on_append(self, revision: int, keys: str) -> None:
        """Wakes the watch, or advances its position if it is up to date and no changed key matches.

        `keys` holds the changed keys, each preceded by _KEY_BEGINS. Each watch then needs only one substring search,
        which stays cheap with many watches.
        """
        if self._next_revision == revision and self._sought not in keys:
            self._next_revision += 1
        else:
            self._notify()

    def _notify(self) -> None:
        if self._wake is not None and not self._wake.done():
            self._wake.set_result(None)

    def _matching(self, revisions: list[Changes]) -> tuple[Change, ...]:
        return tuple(c for revision in revisions for c in revision.changes if c.key.startswith(self._prefix))

    def _take(self) -> WatchEvent | None:
        """Returns the next event, or None if there is nothing new."""
        if self._next_revision < self._history.oldest:
            self.end()
            return Reset()
        while self._next_revision <= self._history.revision:
            revisions = self._history.since(self._next_revision)
            if not revisions:
                self._next_revision = self._history.revision + 1
                break
            changes = self._matching(revisions)
            self._next_revision = revisions[-1].revision + 1
            if changes:
                return Changes(changes, revisions[-1].revision)
        return None


def _size_bytes(changes: Changes) -> int:
    return sum(len(c.key) + (len(c.current.value) if c.current is not None else 0) for c in changes.changes)
