"""Finds the first message of a shard that has a given timestamp or a later one.

Producers choose timestamps freely, and the log is in publish order. The search therefore visits the segments from the
oldest on, and uses their timestamp bounds (`managed_log/segments/timestamps.py`):

1. A segment whose largest timestamp is too small is skipped. In the object store, many segments can be skipped at once.
2. In any other segment with bounds, the search starts at the first message that was published late enough to match.
3. A segment without bounds has to be read. Messages that were published before the requested time match only if their
   producer's clock was ahead, so they are searched last, newest first.

The search keeps what it learns in a `TimeIndex`, so that a retry or a later search does not read those messages again.

Step 3 could take hours in a large shard that an older release wrote. If there is too much data without bounds, the
search of the earlier messages therefore ends at a deadline, and the next search continues from there.
"""

import asyncio
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import structlog

from magnetar.broker_api.log_view import LogView
from magnetar.kafka.partitions.time_index import TimeIndex, TimeSpan
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.managed_log.segments.timestamps import batch_timestamps
from magnetar.metadata.model.records import Segment
from magnetar.wire.kafka_records import NO_TIMESTAMP

EARLIER_BYTES_MIN = 4 << 20
AHEAD_MS = (1_000, 60_000, 3_600_000, 1 << 63)
"""How far back each pass of step 3 reaches, in milliseconds before the requested time.

The last pass reaches the start of the shard.
"""

log = structlog.get_logger("magnetar.kafka")


class FoundOffset(NamedTuple):
    """An offset, with its message's timestamp in milliseconds UTC. Both are -1 if there is no such message."""

    offset: int = -1
    timestamp: int = -1


class TimeSearch:
    """One search in one view of a shard, to which `index` must belong. `timestamp` is in milliseconds UTC."""

    def __init__(self, view: LogView, index: TimeIndex, timestamp: int) -> None:
        self._view = view
        self._shard = view.shard
        self._index = index
        self._timestamp = timestamp
        self._read_bytes = 0
        self._is_cut_short = False

    async def find(self, unbounded_bytes_max: int, earlier_due_s: float) -> FoundOffset:
        """Returns the first match. Raises LogError or RpcError.

        Args:
            unbounded_bytes_max: The size up to which earlier segments without bounds are searched completely.
            earlier_due_s: The deadline for searching those segments if they are larger.
        """
        shard_log, found = self._shard.log, None
        published, end = await self._published_at(self._timestamp), self._view.end_offset
        offset = shard_log.kept_from
        unbounded: list[Segment] = []
        while found is None and (offset := await shard_log.archive.skip_older(offset, self._timestamp)) < end:
            segment = await shard_log.segment_at(offset)
            if (bounds := segment.timestamps) is None:
                if offset < published:
                    unbounded.append(segment)
                found = await self._first(segment, published, end)
            elif bounds.max_ms >= self._timestamp:
                found = await self._first(segment, await self._published_at(self._timestamp - bounds.ahead_ms), end)
            offset = segment.end_offset
        due_s = earlier_due_s if sum(segment.bytes for segment in unbounded) > unbounded_bytes_max else inf
        if unbounded:
            found = await self._first_earlier(unbounded, published, due_s) or found
        if found is None:
            await self._shard.check_end()  # Another broker may have taken over the shard and stored newer messages.
        return found or FoundOffset()

    async def _first_earlier(self, segments: Sequence[Segment], end: int, due_s: float) -> FoundOffset | None:
        """Returns the first match below `end` in these segments that is found before the deadline."""
        found, self._read_bytes = None, 0
        for ahead_ms in AHEAD_MS:
            begin = await self._published_at(self._timestamp - ahead_ms)
            for segment in segments:
                if match := await self._first(segment, begin, end, due_s):
                    found = match
                    break
            end = begin
            if self._is_cut_short:
                log.info(
                    "a search by time skipped older messages, which match only if their producer's clock was ahead",
                    topic=self._shard.topic,
                    shard=self._shard.shard_id,
                )
                break
        return found

    async def _published_at(self, timestamp: int) -> int:
        shard_log = self._shard.log
        return max(await shard_log.offset_at(timestamp * 1000) if timestamp > 0 else 0, shard_log.kept_from)

    async def _first(self, segment: Segment, offset: int, end: int, due_s: float = inf) -> FoundOffset | None:
        """Returns the segment's first match from `offset` up to `end`, or None if none is found by the deadline."""
        offset, end = max(offset, segment.first_offset), min(end, segment.end_offset, self._view.end_offset)
        while offset < end and (offset := self._index.skip(offset, self._timestamp)) < end:
            if self._read_bytes >= EARLIER_BYTES_MIN and asyncio.get_running_loop().time() >= due_s:
                self._is_cut_short = True
                return None
            entries = [entry for entry in await self._view.read(offset) if entry.first_offset < end]
            found, span = await asyncio.to_thread(_search, entries, offset, self._timestamp)
            self._index.add(span)
            if found is not None:
                return found if found.offset < end else None
            offset = span.end
            self._read_bytes += sum(entry.size for entry in entries)
        return None


def _search(entries: Sequence[StoredEntry], start: int, timestamp: int) -> tuple[FoundOffset | None, TimeSpan]:
    """Returns the first match at or after offset `start` in the entries, and the range that was searched without a
    match.
    """
    largest = NO_TIMESTAMP
    for entry in entries:
        for batch in entry.batches:
            if batch.end_offset <= start:
                continue
            begin = max(start, batch.first_offset)
            times = batch_timestamps(batch, entry.publish_time_us // 1000, timestamp)[begin - batch.first_offset :]
            if (batch_largest := max(times)) >= timestamp:
                found = next(FoundOffset(offset, time) for offset, time in enumerate(times, begin) if time >= timestamp)
                return found, TimeSpan(start, begin, largest)
            largest = max(largest, batch_largest)
    return None, TimeSpan(start, entries[-1].end_offset, largest)
