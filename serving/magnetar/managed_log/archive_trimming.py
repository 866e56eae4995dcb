"""Evicts archived segments from the bookies, and trims the archive.

The *archive* is the part of a log that was uploaded to the object store. To *evict* a segment is to delete it from the
bookies once it is archived.

This module does the work that needs the object store. `Trimmer` then checks the conditions again and commits the
changes. A trim changes only the shard's record. The sweeper deletes the objects later (`broker/tier/sweep.py`).
"""

from magnetar.managed_log.archive_reads import ArchiveReads
from magnetar.managed_log.offloading import Header
from magnetar.managed_log.owned_shard import OwnedShard
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.retention import OldestSegments, droppable_below
from magnetar.managed_log.tier_access import TierAccess
from magnetar.managed_log.trimming import Trimmer
from magnetar.metadata.model.records import Archive, Segment


class ArchiveTrimmer:
    """Evicts and trims in one log. The methods raise LogError or MetadataError."""

    def __init__(
        self,
        shard: OwnedShard,
        tier: TierAccess,
        local: SegmentReads,
        reads: ArchiveReads,
        trimmer: Trimmer,
    ) -> None:
        self._shard = shard
        self._tier = tier
        self._local = local
        self._reads = reads
        self._trimmer = trimmer

    async def evict(self) -> None:
        """Evicts the segments that are due, each after checking that its objects are intact.

        Hours may have passed since the upload. The store may have damaged an object, a lifecycle rule may have removed
        it, or an operator may have moved the archive to another store and left it behind.
        """
        while self._tier.may_write and (segments := await self._trimmer.evictable()):
            location = self._tier.location
            await self._reads.check_intact(segments[0].first_offset, segments[0].end_offset)
            if not await self._trimmer.evictable():
                return  # The policy has changed while the objects were being read.
            await self._tier.confirm()
            if not self._tier.may_write or self._tier.location != location:
                return
            if not await self._trimmer.evict(segments[0].end_offset):
                return

    async def trim(self) -> None:
        """Drops the oldest objects, if the retention rules allow it.

        An object is kept while its segment is still on the bookies.
        """
        record, rules, floor = self._shard.record, self._trimmer.rules, self._trimmer.floor
        archive, now_us = record.archive, self._trimmer.time_us()
        default_us, by_default = self._shard.settings.default_retention_us, self._trimmer.by_default
        if record.log_start == record.start_offset or not self._trimmer.may_trim:
            return
        own_bytes = await self._spare_bytes(archive, floor) if rules.retention_bytes else 0
        spare_bytes = own_bytes + self._trimmer.following_bytes

        def may_drop(offset: int, end_bytes: int, last_time_us: int) -> bool:
            """Returns whether the retention rules allow dropping all messages below the offset, treated as one
            segment.
            """
            start = archive.start_offset
            below = Segment(0, start, archive.start_time_us, offset - start, end_bytes - archive.start_bytes)
            oldest = OldestSegments([below], last_time_us, spare_bytes, record.kept_from)
            boundary = droppable_below(oldest, floor, rules, default_us, now_us, by_default=by_default)
            return offset <= min(boundary, record.start_offset)

        async def drop_before(kept: Header | None) -> None:
            offset = archive.end_offset if kept is None else kept.first_offset
            if await self._trimmer.with_ancestors(offset, own_bytes) == offset:
                end_bytes = archive.end_bytes if kept is None else kept.bytes_before
                time_us = archive.end_time_us if kept is None else kept.first_time_us
                await self._trimmer.partition.prepare_archived(offset, end_bytes - archive.start_bytes, time_us)
                await self._trimmer.trim_archive(archive, kept, rules)

        if may_drop(archive.end_offset, archive.end_bytes, archive.end_time_us):
            await drop_before(None)
        elif may_drop(archive.start_offset + 1, archive.start_bytes + 1, archive.start_time_us):
            kept = await self._reads.first_where(
                lambda one: not may_drop(one.end_offset, one.bytes_before + one.payload_bytes, one.last_time_us),
                lambda one: may_drop(one.first_offset, one.bytes_before, one.first_time_us),
                archive.first,
            )
            if kept is not None and kept.header.number > archive.first:
                await drop_before(kept.header)

    async def _spare_bytes(self, archive: Archive, floor: int | None) -> int:
        """Returns the bytes on bookies and in the archive that no subscription needs.

        A partly needed object is not counted.
        """
        if floor is not None and floor < archive.end_offset:
            if floor <= archive.start_offset:
                return 0
            return (await self._reads.head_at(floor)).header.bytes_before - archive.start_bytes
        await self._local.learn_sizes(archive.end_offset if floor is None else floor)
        segment, offset = await self._local.segment_at(archive.end_offset), archive.end_offset
        if segment is not None and segment.first_offset < offset:
            offset = segment.end_offset  # The size of the rest of a partly uploaded segment is not known.
        return archive.size_bytes + max(0, self._trimmer.spare_bytes(offset, floor))
