"""Trimming a shard's log: segments that no subscription needs are unlinked and deleted, oldest first.

1. `segments/retention.py` says up to where the log may be dropped: what all subscriptions have durably acknowledged,
   and was kept as long as the topic's policy says.
2. No segment is deleted that the last durable snapshot of the producers' table does not cover: the next owner rebuilds
   the table from it and the messages after it. If only this prevents a deletion, a snapshot is written first. A sealed
   shard has no such table.
3. Ledgers are deleted in the transaction that unlinks them; bookies delete the entries of ledgers without a record.
4. Cursors move while a trim reads, and the policy may change: both are checked again when the transaction is built, and
   from then on no cursor may begin below `start_offset`. A floor below the log could never be acknowledged.
5. The open segment is deleted, too, once everything in it is acknowledged: it is ended if its size is worth it, or if
   bookies lack space. Then producers may wait with entries that no bookie accepts: the segment is ended before these.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from magnetar.managed_log.appender import Appender
from magnetar.managed_log.cursor_ledger import CursorLedger
from magnetar.managed_log.deletion import fitting
from magnetar.managed_log.errors import ReadFailed
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.chain import Chain, PageNeeded, Trimmed, drop_oldest, trimmable_below
from magnetar.managed_log.segments.retention import DEFAULT_RULES, OldestSegments, RetentionRules, droppable_below
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import LedgerRecord, Segment, ShardRecord, ShardState
from magnetar.metadata.store import MetadataUnavailable


class Trimmer:
    """See the module. One trim at a time; a call meanwhile does nothing.

    start_offset   where the log begins, or will when the transaction under way is applied
    is_held        nothing is deleted: cursors may be missing
    rules          of the topic's policy
    knows_rules    otherwise, nothing is deleted either
    """

    def __init__(
        self,
        shard: OwnedShard,
        chain: Chain,
        appender: Appender,
        cursors: CursorLedger,
        reads: SegmentReads,
        time_us: Callable[[], int],
    ) -> None:
        self._shard = shard
        self._chain = chain
        self._appender = appender
        self._cursors = cursors
        self._reads = reads
        self._time_us = time_us
        self._busy = False
        self.is_held = True
        self.rules = DEFAULT_RULES
        self.knows_rules = False
        self.start_offset = shard.record.start_offset

    @property
    def _may_not_begin(self) -> bool:
        return self._busy or self.is_held or not self.knows_rules

    def due(self) -> bool:
        """A cheap look at whether cursors have moved so far that `trim` would find something."""
        floor = self._cursors.table.safe_floor()
        oldest = self._chain.oldest()
        if self._may_not_begin or floor is None or self.rules.keeps_acknowledged:
            return False
        return isinstance(oldest, PageNeeded) or trimmable_below(oldest, floor) > 0

    async def trim(self) -> int:
        """Returns how many segments it deleted. Raises ReadFailed while the store does not answer, LogReleased."""
        if self._may_not_begin:
            return 0
        self._busy = True
        try:
            self._end_open_segment()
            trimmed = 0
            while count := await self._trim_some():
                trimmed += count
            return trimmed
        finally:
            self._busy = False

    def _end_open_segment(self) -> None:
        if self._appender.open_bytes >= self._shard.settings.trim_open_bytes or self._shard.client.lacks_space():
            self.end_acknowledged()

    def end_acknowledged(self) -> bool:
        """Ends the open segment if all of it is acknowledged, so that a trim deletes it. Returns whether it did."""
        if self.rules.keeps_acknowledged:
            return False
        appender = self._appender
        floor = self._cursors.table.safe_floor()
        if floor is None or floor < appender.end_offset or not appender.open_bytes:
            return False
        if appender.is_idle:
            appender.end_segment()
            return True
        if appender.lacks_space and not self._shard.is_silent:
            appender.end_for_space()
            return True
        return False

    async def _trim_some(self) -> int:
        rules = self.rules
        oldest = await self._oldest()
        boundary = await self._boundary(oldest)
        if trimmable_below(oldest, boundary) > trimmable_below(oldest, self._covered_offset()):
            await asyncio.shield(self._cursors.store_snapshot())  # Acknowledgements share the future.
        count = trimmable_below(oldest, min(boundary, self._covered_offset()))
        if count == 0:
            return 0
        ledgers = await self._ledgers(oldest[:count])
        count = min(count, fitting(ledgers))
        floor_time_us = 0
        if self._is_all(oldest, count):
            floor_time_us = await self._appender.learn_last_time()
        return await self._drop(oldest, count, ledgers[:count], floor_time_us, rules)

    def _covered_offset(self) -> int:
        """No message below it is needed for the table of producers."""
        is_sealed = self._shard.record.state is ShardState.SEALED
        return self._appender.end_offset if is_sealed else self._cursors.covered_offset

    async def _oldest(self) -> tuple[Segment, ...]:
        while isinstance(found := self._chain.oldest(), PageNeeded):
            await self._reads.load_page(found.page)
        return found

    async def _boundary(self, oldest: tuple[Segment, ...]) -> int:
        """Below it messages may be dropped."""
        floor = self._cursors.table.safe_floor()
        if floor is not None and not self.rules.keeps_acknowledged:
            return floor
        next_time_us = await self._next_time_us(oldest)
        if self.rules.retention_bytes:
            await self._reads.learn_sizes(self._chain.start_offset if floor is None else floor)
        found = OldestSegments(oldest, next_time_us, self._spare_bytes(floor), self._shard.record.kept_from)
        unsubscribed_us = self._shard.settings.retention_unsubscribed_us
        return droppable_below(found, floor, self.rules, unsubscribed_us, self._time_us())

    async def _next_time_us(self, oldest: tuple[Segment, ...]) -> int:
        """Bounds from above when the last of these segments was written to; 0 = not known."""
        if not oldest or oldest[-1].messages == 0:
            return 0
        following = await self._reads.segment_at(oldest[-1].end_offset)
        if following is None or following is oldest[-1]:
            return await self._appender.learn_last_time()
        return self._chain.first_time_us(following) or self._appender.last_time_us

    def _spare_bytes(self, floor: int | None) -> int:
        """About how many bytes no subscription needs."""
        log = self._appender.open_bytes, self._appender.end_offset
        needed = 0 if floor is None else self._chain.bytes_above(floor, *log)
        return self._chain.bytes_above(self._chain.start_offset, *log) - needed

    async def _ledgers(self, segments: tuple[Segment, ...]) -> list[LedgerRecord]:
        ids = [segment.ledger_id for segment in segments]
        try:
            found = await self._shard.metadata.closed_ledgers(ids)
        except MetadataUnavailable as error:
            raise ReadFailed(f"records of old ledgers could not be read: {error}") from error
        missing = [ledger_id for ledger_id in ids if ledger_id not in found]
        if missing:
            raise ReadFailed(f"records of old ledgers are missing: ledgers=`{missing}`")
        return [found[ledger_id] for ledger_id in ids]

    def _is_all(self, oldest: tuple[Segment, ...], count: int) -> bool:
        return self._shard.record.pages == 0 and count == len(oldest)

    async def _drop(
        self,
        oldest: tuple[Segment, ...],
        count: int,
        ledgers: list[LedgerRecord],
        floor_time_us: int,
        rules: RetentionRules,
    ) -> int:
        """One transaction. Returns 0 if chain, cursors or rules have changed meanwhile: the next trim tries again."""
        dropped: Trimmed | None = None

        def build(record: ShardRecord) -> ShardChange | None:
            nonlocal dropped
            current = record.segments if record.pages == 0 else self._chain.oldest()
            if isinstance(current, PageNeeded) or current[:count] != oldest[:count] or self.rules != rules:
                return None
            floor = self._cursors.table.safe_floor()
            if floor is not None and floor < oldest[count - 1].end_offset:
                return None
            dropped = drop_oldest(record, current, count)
            after = dropped.record
            self.start_offset = after.start_offset
            if not after.segments and not after.pages:
                # No segment is left that has the time of the last message, and no later one may be older.
                last_us = max(after.floor_time_us, floor_time_us, self._appender.last_time_us)
                after = replace(after, floor_time_us=last_us)
            return ShardChange(
                after, delete_ledgers=tuple(ledgers), put_pages=dropped.put_pages, delete_pages=dropped.delete_pages
            )

        page = self._shard.record.first_page if self._shard.record.pages else None
        if not await self._shard.change(build) or dropped is None:
            return 0
        if page is not None:
            self._chain.drop_page(page)
        self._reads.trimmed(dropped.segments)
        return count
