"""Finds the *active segment* of a partition: the newest messages, which background compaction leaves alone.

Kafka never compacts the file to which it appends, and frameworks depend on that. Quix Streams, for example, ignores the
end of a changelog after a crash, and needs the values that the ignored messages would supersede.

The active segment is unrelated to the log's ledgers, which also end when a shard moves or becomes idle. As in Kafka, it
ends at an append: before the first batch that was published too long after the segment's first batch, or that makes the
segment too large. Unlike in Kafka, an explicit maximum compaction lag also ends it in an idle partition, because that
setting is a deadline for erasing deleted values.

Nothing is stored. Compaction stops at the end of a segment unless something delays it, so the next owner finds the
same segments by starting at the first dirty message.
"""

from bisect import bisect_left
from collections.abc import Callable

from magnetar.managed_log.appender import Appender
from magnetar.managed_log.segment_reads import SegmentReads
from magnetar.managed_log.segments.compaction import SegmentLimits

SEGMENTS_TRACED = 8
"""A search starts at most this many full segments before the end of the log, which limits its number of reads."""
MEASURED_BYTES_MAX = 16 << 20
"""A segment with at most this limit is read to find its size. An estimate assumes that messages have equal sizes."""


class ActiveSegment:
    """The active segment of one log. `first_offset` only grows, and may be too low until `advance` has returned."""

    def __init__(self, appender: Appender, reads: SegmentReads, bytes_above: Callable[[int], int]) -> None:
        self._appender = appender
        self._reads = reads
        self._bytes_above = bytes_above
        self.first_offset = 0
        self._first_time_us = 0
        self._measured = 0, 0, 0
        """The first offset, the end and the size of the batches that were last measured."""
        self._searched: tuple[int, SegmentLimits] | None = None
        """The end of the log and the limits at the last search."""

    def may_have_ended(self, limits: SegmentLimits, now_us: int) -> bool:
        """Returns whether `advance` might find a later segment. It reads nothing."""
        if self._searched == (self._appender.end_offset, limits):
            return (ends_us := self.ends_us(limits)) is not None and now_us >= ends_us
        is_old = now_us - self._first_time_us > limits.span_us
        is_measured = limits.size_bytes <= MEASURED_BYTES_MAX
        return is_old or is_measured or self._bytes_above(self.first_offset) > limits.size_bytes

    def ends_us(self, limits: SegmentLimits) -> int | None:
        """Returns when the segment that `advance` found ends without a further append, or None if it does not."""
        if limits.age_us is None or self.first_offset >= self._appender.end_offset:
            return None
        return self._first_time_us + limits.age_us

    async def advance(self, limits: SegmentLimits, first_dirty: int, now_us: int) -> None:
        """Moves `first_offset` past the segments that have ended. Raises OffsetTrimmed or ReadFailed."""
        first, end = max(self.first_offset, first_dirty), self._appender.end_offset
        if first < end:
            last_us = (await self._reads.read(end - 1, max_bytes=1))[0].publish_time_us
            recent = await self._reads.offset_at(last_us - SEGMENTS_TRACED * limits.span_us)
            first = max(first, recent, self._first_with_less_after(SEGMENTS_TRACED * limits.size_bytes, first, end))
        while first < end:
            self.first_offset, batch_end, self._first_time_us = await self._batch_at(first)
            first = end
            if last_us - self._first_time_us > limits.span_us:
                first = await self._reads.offset_at(self._first_time_us + limits.span_us + 1)
            if limits.size_bytes <= MEASURED_BYTES_MAX:
                first = await self._measure(limits.size_bytes, first)
            elif (excess_bytes := self._bytes_above(self.first_offset) - limits.size_bytes) > 0:
                first = min(first, self._first_with_less_after(excess_bytes, self.first_offset, end))
            first = max(first, batch_end)
        if (ends_us := self.ends_us(limits)) is not None and now_us >= ends_us:
            self.first_offset = end
        self._searched = end, limits

    async def _measure(self, size_bytes_max: int, end: int) -> int:
        """Returns the offset of the first batch that does not fit into the segment, or `end` if that is lower."""
        first, offset, size_bytes = self._measured
        if first != self.first_offset:
            offset, size_bytes = self.first_offset, 0
        while offset < end:
            entries = await self._reads.read(offset)
            for batch in (batch for entry in entries for batch in entry.batches if batch.first_offset >= offset):
                size_bytes += len(batch.batch)
                if size_bytes > size_bytes_max:
                    return min(batch.first_offset, end)
            offset = entries[-1].end_offset
            self._measured = self.first_offset, offset, size_bytes
        return end

    def _first_with_less_after(self, size_bytes: int, first: int, end: int) -> int:
        """Returns the first of these offsets that is followed by fewer than `size_bytes`, or `end`."""
        return first + bisect_left(range(first, end), True, key=lambda one: self._bytes_above(one + 1) < size_bytes)

    async def _batch_at(self, offset: int) -> tuple[int, int, int]:
        """Returns the first offset, the end and the publish time of the batch or the gap that holds the offset."""
        entry = (await self._reads.read(offset, max_bytes=1))[0]
        bounds = [entry.first_offset, *(batch.first_offset for batch in entry.batches), entry.end_offset]
        first = max(bound for bound in bounds if bound <= offset)
        return first, min(bound for bound in bounds if bound > offset), entry.publish_time_us
