"""Reads a log from the bookies if possible, and otherwise from the object store."""

from __future__ import annotations

from collections.abc import Callable

from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentSource
from magnetar.managed_log.segments.cache import StoredEntry
from magnetar.metadata.model.records import Segment


class TieredReads:
    """The `SegmentSource` for both tiers. `archive` is called only if the log has an archive.

    A segment can be *evicted* (deleted from the bookies after its upload) during any read, and the bookie source then
    reports it as trimmed. After each response from the bookie source, the methods therefore check the shard's record,
    and fall back to the archive if the segment was evicted.
    """

    def __init__(self, shard: OwnedShard, bookies: SegmentSource, archive: Callable[[], SegmentSource]) -> None:
        self._shard = shard
        self._bookies = bookies
        self._archive = archive

    def _is_archived(self, offset: int) -> bool:
        return self._shard.record.log_start <= offset < self._shard.record.archived_below

    def _is_evicted(self, offset: int) -> bool:
        record = self._shard.record
        return record.start_offset > offset >= record.log_start

    async def read(self, offset: int, *, max_bytes: int | None = None) -> list[StoredEntry]:
        if not self._is_evicted(offset):
            try:
                return await self._bookies.read(offset, max_bytes=max_bytes)
            except (OffsetTrimmed, ReadFailed):
                if offset < self._shard.record.log_start:
                    raise OffsetTrimmed(offset, self._shard.record.log_start) from None
                if not self._is_archived(offset):
                    raise
        return await self._archive().read(offset, max_bytes=max_bytes)

    def read_ahead(self, offset: int) -> None:
        (self._archive() if self._is_evicted(offset) else self._bookies).read_ahead(offset)

    async def segment_at(self, offset: int) -> Segment | None:
        found = await self._bookies.segment_at(offset)
        return await self._archive().segment_at(offset) if found is None and self._is_archived(offset) else found

    async def offset_at(self, time_us: int) -> int:
        try:
            found = await self._bookies.offset_at(time_us)
        except OffsetTrimmed:
            found = 0
        except ReadFailed:
            archive = self._shard.record.archive
            if not archive or time_us > archive.end_time_us:
                raise
            return await self._archive().offset_at(time_us)
        record = self._shard.record
        if found > record.start_offset or record.log_start == record.start_offset:
            return found
        return await self._archive().offset_at(time_us)

    def published_about_us(self, offset: int) -> int:
        return (self._archive() if self._is_evicted(offset) else self._bookies).published_about_us(offset)
