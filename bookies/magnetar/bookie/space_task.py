"""Removes deleted entries from a bookie's disk, beside the garbage collector that deletes their ledgers."""

import asyncio
import time
from collections.abc import Awaitable, Callable

import structlog

from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.space import due_until_us, rewrite_goal
from magnetar.bookie.storage.disk import DiskGauge
from magnetar.bookie.storage.entry_store import EntryStore, RewriteGoal, StillOnDisk, StoreFull, StoreStalled
from magnetar.ledger.pacing.pacer import Pacer, Work
from magnetar.metadata.model.codec import decode_counter, encode_counter

PURGED = "purged"
"""The bookie's record of when it last began a purge of its logs and of the entries from before generations."""

log = structlog.get_logger("magnetar.bookie")


class Space:
    """Frees the space of one bookie.

    Args:
        save: Durably stores one of the bookie's records, and returns whether it did.
    """

    def __init__(
        self,
        store: EntryStore,
        gauge: DiskGauge,
        save: Callable[[str, bytes], Awaitable[bool]],
        metrics: BookieMetrics,
        now_us: Callable[[], int],
        purge_deleted_s: float,
        pacer: Pacer,
    ) -> None:
        self._pacer = pacer
        self._store = store
        self._gauge = gauge
        self._save = save
        self._metrics = metrics
        self._now_us = now_us
        self._purge_deleted_s = purge_deleted_s
        self._collected = asyncio.Event()
        self._is_moving = False
        self._after_moves = False
        self._overdue = ""

    def collected(self, *, moved: bool) -> None:
        """Reports a garbage collection. `moved` says whether it deleted ledgers that are now on other bookies.

        The lower limit applies only when the moves have ended, or the same files would be rewritten after each of them.
        """
        self._after_moves = not moved and (self._after_moves or self._is_moving)
        self._is_moving = moved
        self._collected.set()

    async def run(self) -> None:
        while True:
            await self._collected.wait()
            self._collected.clear()
            await self.recover()

    async def recover(self) -> None:
        """Rewrites files until the garbage is within its limits. Raises StoreFailed."""
        try:
            while await self._timed(self._store.rewrite(self._goal())):
                await self._purge_if_due()  # Under constant load, the loop may never end.
            self._after_moves = False
            await self._purge_if_due()
        except StoreFull:
            pass  # The bookie is read-only, and the next garbage collection tries again.
        except StoreStalled as stall:
            log.warning("cannot free space while the store is busy, trying again later", reason=str(stall))

    async def purge(self) -> None:
        """Returns once no file of the store has an entry of a ledger that was deleted before the call.

        Raises:
            StillOnDisk: Some entries remain. The call can be repeated.
            StoreFailed: The store cannot be used any more.
        """
        try:
            await self._timed(self._store.purge(self._goal, everything=True))
        except StoreFull as full:
            raise StillOnDisk(f"{full}: free some space") from None
        except StoreStalled as stall:
            raise StillOnDisk(f"the store is too busy to remove deleted entries: try again ({stall})") from None

    def notices(self) -> tuple[str, ...]:
        notices = [self._overdue] if self._overdue else []
        usage = self._store.usage()
        if usage.damaged_tables:
            notices.append(
                "a file of the store is damaged, so deleted entries may stay on the disk: drain the bookie and replace "
                f"its disk (files=`{usage.damaged_tables}`)"
            )
        elif usage.stuck_bytes:
            notices.append(
                "a file of the store cannot be rewritten, so it keeps deleted entries: free space if the disk is "
                f"full; otherwise the file is damaged, so drain the bookie (bytes=`{usage.stuck_bytes}`)"
            )
        return tuple(notices)

    async def _purge_if_due(self) -> None:
        now_us, stored = self._now_us(), self._store.meta.get(PURGED)
        if stored is not None:
            if due_until_us(now_us, self._purge_deleted_s) < decode_counter(stored) <= now_us:
                return
            try:
                await self._timed(self._store.purge(self._goal, everything=False))
            except StillOnDisk as reason:
                self._overdue = f"deleted entries stay longer than purge_deleted_s, because {reason}"
                return
        self._overdue = ""
        await self._save(PURGED, encode_counter(now_us))

    def _goal(self) -> RewriteGoal:
        due_us = due_until_us(self._now_us(), self._purge_deleted_s)
        usage, pause_factor = self._store.usage(), self._pacer.rewriting_pause_factor()
        return rewrite_goal(usage, self._gauge(), due_us, after_moves=self._after_moves, pause_factor=pause_factor)

    async def _timed(self, work: Awaitable[bool | None]) -> bool:
        started = time.monotonic()
        try:
            with self._pacer.doing(Work.REWRITE):
                return bool(await work)
        finally:
            self._metrics.rewriting.inc(time.monotonic() - started)
