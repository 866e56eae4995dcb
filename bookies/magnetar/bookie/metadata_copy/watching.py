"""One watch of the cluster's prefix, which delivers only changes that continue a copy."""

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import Change, Changes, MetadataStore, MetadataUnavailable

GROUP_S = 0.5
"""How long changes are collected while nobody waits for them."""
PENDING_BYTES_MAX = 1 << 20
CHANGE_BYTES = 200


class Interrupted(Exception):
    """The watch has ended. The follower must check the store before it continues."""

    def __init__(self, *, needs_listing: bool) -> None:
        super().__init__()
        self.needs_listing = needs_listing


class Diverged(Exception):
    """The store does not have the history that led to the copy."""


def digest_of(changes: Sequence[Change], revision: int) -> int:
    """Returns a checksum of the changes that one revision has made."""
    digest = 0
    for change in changes:
        if change.revision == revision:
            value = b"-" if change.current is None else b"+" + change.current.value
            digest += zlib.crc32(change.key.encode(errors="surrogateescape") + value)
    return digest & 0xFFFFFFFF


class CopyWatch:
    """Collects changes in the background until they are taken.

    Args:
        digest: If the copy already has the revision `first`, the checksum that this revision must have.

    Attributes:
        revision: The revision up to which changes have arrived.
    """

    def __init__(self, metadata: MetadataStore, keyspace: Keyspace, first: int, digest: int | None) -> None:
        self.revision = 0
        self._watch = metadata.watch(keyspace.root, from_revision=first)
        self._identity = keyspace.instance(), keyspace.restore_id()
        self._first = first
        self._digest = digest
        self._taken = 0
        self._pending: list[Change] = []
        self._pending_bytes = 0
        self._end: Exception | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._arrived = asyncio.Event()
        self._urgent = asyncio.Event()
        self._has_room = asyncio.Event()

    def start(self, check: Callable[[], Awaitable[None]]) -> None:
        """Starts to collect changes. `check` runs alongside, and ends the watch by raising an exception."""
        self._tasks = [asyncio.create_task(self._run(work), name="copy the metadata") for work in (self._read, check)]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._watch.close()

    def hurry(self) -> None:
        self._urgent.set()

    def end(self, reason: Exception) -> None:
        """Makes `take` raise the reason after it has returned the changes that have arrived."""
        self._end = self._end or reason
        self._arrived.set()
        self._urgent.set()

    async def take(self, is_awaited: Callable[[], bool]) -> tuple[list[Change], int]:
        """Returns the next changes and their revision. After the last ones, raises the reason why the watch ended."""
        while self.revision == self._taken:
            if self._end is not None:
                raise self._end
            self._arrived.clear()
            await self._arrived.wait()
        if self._taken and self._end is None and self._pending_bytes < PENDING_BYTES_MAX and not is_awaited():
            self._urgent.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(GROUP_S):
                    await self._urgent.wait()
        changes, self._pending, self._pending_bytes, self._taken = self._pending, [], 0, self.revision
        self._has_room.set()
        return changes, self.revision

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:
            self.end(error)

    async def _read(self) -> None:
        async for event in self._watch:
            if self._end is not None:
                return
            if not isinstance(event, Changes) or event.after_reconnect:
                raise Interrupted(needs_listing=not isinstance(event, Changes))
            self._accept(event)
            while self._pending_bytes >= PENDING_BYTES_MAX:
                self._urgent.set()
                self._has_room.clear()
                await self._has_room.wait()
        raise MetadataUnavailable("the watch was closed")

    def _accept(self, event: Changes) -> None:
        changes, revision = event.changes, event.revision
        if self._digest is not None:
            if changes[0].revision != self._first or digest_of(changes, self._first) != self._digest:
                raise Diverged
            changes, self._digest = tuple(one for one in changes if one.revision > self._first), None
        ending = next((one.revision for one in changes if one.key in self._identity), 0)
        if ending:
            changes = tuple(one for one in changes if one.revision < ending)
            revision = changes[-1].revision if changes else self.revision
        self._pending += changes
        self._pending_bytes += sum(CHANGE_BYTES + (len(one.current.value) if one.current else 0) for one in changes)
        self.revision = revision
        self._arrived.set()
        if ending:
            # The check of the store decides. It passes only if somebody has written the same values again.
            raise Interrupted(needs_listing=True)
