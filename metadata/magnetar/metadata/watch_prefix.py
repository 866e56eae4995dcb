"""Tracks a prefix of the metadata store: lists its keys, then reports every change, across resets and outages.

The result is only a hint, because it is no more recent than the store's last response.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Any

import structlog

from magnetar.metadata.listing import pages
from magnetar.metadata.store import Change, KeyValue, MetadataError, MetadataStore, Reset
from magnetar.runtime.supervisor import Supervisor

RETRY_S = 0.2
"""The delay before a retry after the store did not respond."""

UNREADABLE_MAX_S = 10.0
"""The maximum retry delay after a record could not be decoded. Each retry lists all records again."""

LISTED_AGAIN_S = 300.0
"""The interval between full listings, which pick up the events that some versions of etcd occasionally drop."""

log = structlog.get_logger("magnetar.follow")


class Follower:
    """Reports the keys under a prefix, and the changes to them, to two callbacks.

    `listed` is called with all keys at the start and after each gap in the watch. `changed` is called with the changes
    between listings. A change may repeat what a listing has already shown. The changes to one key arrive in order.

    Args:
        list_keys: If false, the keys are not read and `listed` is called with no keys, which is enough to invalidate a
            cache.
        parse: Converts each key into the value passed to `listed`; None passes the key itself. It is called as the
            pages arrive, so that other tasks can run between pages. This matters because there may be hundreds of
            thousands of keys, and they are listed repeatedly.

    Attributes:
        revision: The revision up to which `listed` has reported all changes.
        listed_at_s: The event loop time at which the last complete listing began.
        interval_s_max: Shortens the interval between listings.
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
        self.listed_at_s = -math.inf
        self.interval_s_max = math.inf
        self._task: asyncio.Task[None] | None = None

    async def start(self, tasks: Supervisor | None = None, *, page_pause_s: float = 0.0) -> None:
        """Returns after the first listing, which pauses for `page_pause_s` between pages.

        Later failures are reported to `tasks`. Raises MetadataUnavailable.
        """
        revision = await self._list(page_pause_s)
        self._task = asyncio.create_task(self._run(revision, tasks or Supervisor(log)), name=f"follow {self._prefix}")

    def cancel(self) -> None:
        """Stops following without waiting. Unlike `close`, this may be called from a callback."""
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _list(self, page_pause_s: float = 0.0) -> int:
        """Lists the keys and returns the revision after which to watch for changes.

        Later pages are read at later revisions. The watch starts after the revision of the first page, so that it
        misses no change to a key that was already listed.
        """
        if not self._list_keys:
            revision = (await self._store.range(self._prefix, limit=1)).revision
            self._listed(())
            return revision
        revision, found = 0, list[Any]()
        began_s = asyncio.get_running_loop().time()
        async for page in pages(self._store, self._prefix):
            revision = revision or page.revision
            found += page.items if self._parse is None else map(self._parse, page.items)
            if page_pause_s and page.more:
                await asyncio.sleep(page_pause_s)
        self.revision = revision
        self._listed(found)
        self.listed_at_s = began_s
        return revision

    async def _run(self, listed_at: int | None, tasks: Supervisor) -> None:
        pause_s = RETRY_S
        while True:
            try:
                revision = await self._list() if listed_at is None else listed_at
                # Whatever ends the watch, list the keys again, because the callback may have failed to apply a change.
                listed_at = None
                pause_s = RETRY_S
                tasks.forget(self)
                await self._watch(revision)
            except MetadataError:
                await asyncio.sleep(RETRY_S)
            except Exception as error:
                # One undecodable record must not block changes to all the others, so list again after a delay.
                tasks.report_bug(error, "follow the metadata", self, prefix=self._prefix)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, UNREADABLE_MAX_S)

    async def _watch(self, revision: int) -> None:
        """Delivers the changes after this revision until the watch ends, or it is time to list again."""
        watch = self._store.watch(self._prefix, from_revision=revision + 1)
        try:
            async with asyncio.timeout(min(LISTED_AGAIN_S, self.interval_s_max) if self._list_keys else None):
                async for event in watch:
                    if isinstance(event, Reset):
                        break
                    self._changed(event.changes)
        except TimeoutError:
            pass
        finally:
            await watch.close()
