"""Follows a prefix of the metadata store: its keys, then every change, through resets and outages.

The result is a hint, as old as the store's last answer. It proves nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import structlog

from magnetar.metadata.listing import pages
from magnetar.metadata.store import Change, KeyValue, MetadataError, MetadataStore, Reset

RETRY_S = 0.2
"""Pause after the store did not answer."""

UNREADABLE_MAX_S = 10.0
"""The longest pause after a record that cannot be decoded: each new attempt lists all of them."""

LISTED_AGAIN_S = 300.0
"""Some versions of etcd drop an event now and then. A listing shows what a watch has missed for so long."""

log = structlog.get_logger("magnetar.follow")


class Follower:
    """Calls `listed` with all keys under the prefix, at first and after each gap, and `changed` with the changes
    between.

    With `list_keys=False` the keys are not read, and `listed` is called without any: enough to invalidate a cache.
    Changes may repeat what a listing showed. The changes of one key come in order.

    parse      what `listed` gets for each key; None: the key itself. It is called as the pages arrive, so that others
               are served between them: there may be hundred thousands of keys, which are listed again and again
    revision   `listed` has shown all changes up to this one
    """

    def __init__(
        self,
        store: MetadataStore,
        prefix: str,
        listed: Callable[[Sequence[Any]], None],
        changed: Callable[[Sequence[Change]], None],
        *,
        list_keys: bool = True,
        parse: Callable[[KeyValue], Any] | None = None,
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._listed = listed
        self._changed = changed
        self._list_keys = list_keys
        self._parse = parse
        self.revision = 0
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Returns after the first listing. Raises MetadataUnavailable."""
        revision = await self._list()
        self._task = asyncio.create_task(self._run(revision), name=f"follow {self._prefix}")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _list(self) -> int:
        """Returns the revision after which changes must be watched: that of the first page, so that none is missed."""
        if not self._list_keys:
            revision = (await self._store.range(self._prefix, limit=1)).revision
            self._listed(())
            return revision
        revision, found = 0, list[Any]()
        async for page in pages(self._store, self._prefix):
            revision = revision or page.revision
            found += page.items if self._parse is None else map(self._parse, page.items)
        self.revision = revision
        self._listed(found)
        return revision

    async def _run(self, listed_at: int | None) -> None:
        pause_s = RETRY_S
        while True:
            try:
                revision = await self._list() if listed_at is None else listed_at
                listed_at = None  # Whatever ends the watch: a change that it has shown may not have been applied.
                pause_s = RETRY_S
                await self._watch(revision)
            except MetadataError:
                await asyncio.sleep(RETRY_S)
            except Exception:
                # A record that cannot be decoded must not stop the changes of all others: list again, a little later.
                log.exception("following a metadata prefix failed: listing it again", prefix=self._prefix)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, UNREADABLE_MAX_S)

    async def _watch(self, revision: int) -> None:
        """Delivers the changes after this revision until the watch ends, or it is time to list again."""
        watch = self._store.watch(self._prefix, from_revision=revision + 1)
        try:
            async with asyncio.timeout(LISTED_AGAIN_S if self._list_keys else None):
                async for event in watch:
                    if isinstance(event, Reset):
                        break
                    self._changed(event.changes)
        except TimeoutError:
            pass
        finally:
            await watch.close()
