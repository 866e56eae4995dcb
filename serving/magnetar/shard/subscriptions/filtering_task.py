"""Applies the filters of a shard's subscriptions by acknowledging the messages that they reject.

A dispatcher applies its filter to every batch that it reads. A subscription whose consumers are absent or ask for
nothing reads no batches, and would hold up retention and splits with messages that it will never deliver. The *sweep*
therefore advances each filtered subscription to its first matching message.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from magnetar.managed_log.cursors.cursor import Cursor, CursorNotFound, joined
from magnetar.managed_log.errors import LogReleased, OffsetTrimmed, ReadFailed
from magnetar.managed_log.log import ManagedLog
from magnetar.shard.dispatch.dispatcher_task import READ_BYTES_MAX
from magnetar.shard.dispatch.loaded import LoadedBatch, loaded_batches
from magnetar.shard.subscriptions.filtering import ShardFilters
from magnetar.wire.filters import Filter

Range = tuple[int, int]

STEP_MESSAGES = 5_000
"""Other tasks run after this many messages have been examined. A batch counts as at least BATCH_MESSAGES."""

BATCH_MESSAGES = 20


class FilteringTask:
    """Evaluates filters for dispatchers, and runs the sweep.

    Args:
        acknowledge: Acknowledges ranges of offsets that the consumers of a subscription may hold.
        is_served: Returns whether this cluster serves the consumers of a subscription now.
        on_rejected: Called with a subscription, and the ranges and number of messages that its filter has acknowledged.

    Attributes:
        skipped: How many messages the filter of each subscription has acknowledged since the shard was opened.
    """

    def __init__(
        self,
        shard_log: ManagedLog,
        acknowledge: Callable[[str, Sequence[Range]], object],
        is_served: Callable[[str], bool],
        on_rejected: Callable[[str, Sequence[Range], int], None],
    ) -> None:
        self.filters = ShardFilters()
        self.skipped: dict[str, int] = {}
        self._log = shard_log
        self._acknowledge = acknowledge
        self._is_served = is_served
        self._on_rejected = on_rejected
        self._stopped_at: dict[str, int] = {}
        """For each subscription, the offset at which the sweep last found a message that passes."""
        self._task: asyncio.Task[None] | None = None

    def set(self, name: str, conditions: Filter) -> None:
        """Sets a subscription's filter. The empty filter removes it."""
        if conditions != self.filters.by_subscription.get(name, ()):
            self.filters.set(name, conditions)
            self.skipped.pop(name, None)
            self._stopped_at.pop(name, None)

    async def apply(self, name: str, batches: Sequence[LoadedBatch]) -> None:
        """Acknowledges the messages of these batches that the subscription's filter rejects. Raises LogReleased."""
        cursor, conditions = self._log.cursors.get(name), self.filters.by_subscription.get(name)
        ranges: list[Range] = []
        examined = 0
        for batch in (one for loaded in batches for one in loaded.each()):
            ranges += self.filters.rejected(name, batch)
            examined += max(batch.count, BATCH_MESSAGES)
            if examined >= STEP_MESSAGES:
                examined = 0
                await asyncio.sleep(0)
        # The filter may have been replaced meanwhile, or the subscription deleted and created again.
        is_same = self._log.cursors.get(name) is cursor and self.filters.by_subscription.get(name) == conditions
        if ranges and cursor is not None and is_same:
            before = cursor.backlog(self._log.end_offset)
            self._log.ack(name, ranges=joined(ranges), deferrable=True)
            if messages := before - cursor.backlog(self._log.end_offset):
                self.skipped[name] = self.skipped.get(name, 0) + messages
                self._on_rejected(name, ranges, messages)

    def sweep(self) -> None:
        """Starts the sweep unless it is running. Call this every few seconds."""
        self.filters.forget_results()
        self._stopped_at = {name: at for name, at in self._stopped_at.items() if name in self.filters.by_subscription}
        if self.filters.by_subscription and (self._task is None or self._task.done()) and self._unswept():
            self._task = self._log.tasks.spawn(self._run, "apply filters", shard=self._log.shard_id)

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _unswept(self) -> list[Cursor]:
        cursors = [cursor for name in self.filters.by_subscription if (cursor := self._log.cursors.get(name))]
        behind = [one for one in cursors if self._stopped_at.get(one.name) != one.floor < self._log.stable_offset]
        return [one for one in behind if self._is_served(one.name)]

    async def _run(self) -> None:
        # The subscriptions take turns, so that they share decoded batches. A fixed end makes the sweep finish.
        end, cursors = self._log.stable_offset, self._unswept()
        with suppress(LogReleased):
            while cursors:
                cursors = [cursor for cursor in cursors if await self._advance(cursor) and cursor.floor < end]

    async def _advance(self, cursor: Cursor) -> bool:
        """Examines the messages at the cursor's floor. Returns whether the floor has passed all of them."""
        floor, name = cursor.floor, cursor.name
        conditions = self.filters.by_subscription.get(name)
        with suppress(ReadFailed, OffsetTrimmed, CursorNotFound):  # The next sweep tries again.
            entries = await self._log.read(floor, max_bytes=READ_BYTES_MAX, tail=True)
            await asyncio.sleep(0)
            if entries and self._log.cursors.get(name) is cursor and self._is_served(name):
                if gaps := entries.gaps():
                    self._acknowledge(name, gaps)
                await self.apply(name, loaded_batches(entries))
                if cursor.floor >= entries[-1].end_offset:
                    return True
                # After a seek, or with a replaced filter, the message at the floor was not examined.
                if cursor.floor >= floor and self.filters.by_subscription.get(name) == conditions:
                    self._stopped_at[name] = cursor.floor
        return False
