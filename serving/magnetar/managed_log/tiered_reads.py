"""Reads a log from the bookies if possible, and otherwise from the object store."""

import asyncio
from collections.abc import Callable

from magnetar.managed_log.appender import Appender
from magnetar.managed_log.errors import (
    OffsetTrimmed,
    ReadFailed,
)
from magnetar.managed_log.offloading_task import Offloader
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads, SegmentSource
from magnetar.managed_log.segments.cache import ReadCache
from magnetar.managed_log.segments.chain import Chain
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.model.records import (
    Segment,
)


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

    async def read(self, offset: int, *, max_bytes: int | None = None) -> Span:
        if not self._is_evicted(offset):
            try:
                return await self._bookies.read(offset, max_bytes=max_bytes)
            except OffsetTrimmed, ReadFailed:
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


class LogArchive:
    """A log's access to the object store. It creates the Offloader only for a log that needs one."""

    def __init__(
        self,
        shard: OwnedShard,
        chain: Chain,
        cache: ReadCache,
        appender: Appender,
        reads: SegmentReads,
        trimmer: Trimmer,
    ) -> None:
        self._shard = shard
        self._chain = chain
        self._cache = cache
        self._appender = appender
        self._reads = reads
        self._trimmer = trimmer
        self._offloader: Offloader | None = None

    def offloader(self) -> Offloader:
        if self._offloader is None:
            assert self._shard.tier is not None
            self._offloader = Offloader(self._shard, self._shard.tier, self._cache, self._reads, self._trimmer)
        return self._offloader

    @property
    def has_evicted(self) -> bool:
        """Whether some messages are only in the object store."""
        return self._chain.log_start < self._chain.start_offset

    @property
    def is_offloading(self) -> bool:
        """Whether an upload is in progress or was requested."""
        return self._offloader is not None and self._offloader.is_busy

    @property
    def _has_gaps(self) -> bool:
        """Whether the log has segments that compaction rewrote. Such segments cannot be archived."""
        return self._shard.record.compaction.rewritten_to > self._shard.record.start_offset

    def tick(self) -> None:
        """Starts the uploads and evictions that are due."""
        is_tiered = self._offloader is not None or self._trimmer.rules.offload_after_us is not None
        if (is_tiered or self._shard.record.archive) and self._shard.released is None and not self._has_gaps:
            self.offloader().tick()

    def offload_below(self, offset: int) -> str:
        """Starts to upload the messages below the offset. Returns why the last upload failed, or ""."""
        self._shard.check_served()
        if self._has_gaps:
            return "the shard has compacted segments, which cannot be archived: wait until retention has deleted them"
        offloader, last = self.offloader(), self._chain.listed_at(offset - 1)
        if last is not None and not last.messages:
            self._appender.end_segment()
        offloader.requested_below = max(offloader.requested_below, offset)
        offloader.tick()
        return offloader.problem

    def is_cold(self, offset: int) -> bool:
        """Returns whether a read of the offset has to wait for the object store."""
        return self._is_evicted(offset) and not self._cache.has(self._shard.shard_id, offset)

    def is_cold_time(self, time_us: int) -> bool:
        """Returns whether `offset_at` may have to wait for the object store."""
        archive = self._shard.record.archive
        is_archived = self.has_evicted and archive.start_time_us < time_us <= archive.end_time_us
        return is_archived and not isinstance(self._chain.segment_before(time_us), Segment)

    def has_fetch(self, offset: int) -> bool:
        """Returns whether a `fetch` of the offset has begun, and no caller has taken its result."""
        return self._is_evicted(offset) and self.offloader().reads.has_fetch(offset)

    def fetch(self, offset: int, max_bytes: int | None = None) -> asyncio.Future[Span]:
        """Starts a background read of an offset that is only in the object store.

        Call this again for the result once the future is done.
        """
        return self.offloader().reads.fetch(offset, max_bytes)

    async def skip_older(self, offset: int, timestamp_ms: int) -> int:
        """Skips the evicted messages whose timestamps are known to be too small, and returns the next offset.

        Raises the same errors as `ManagedLog.read`.
        """
        if self._is_evicted(offset):
            return await self.offloader().reads.skip_older(offset, timestamp_ms)
        return offset

    def _is_evicted(self, offset: int) -> bool:
        return self._chain.log_start <= offset < self._chain.start_offset
