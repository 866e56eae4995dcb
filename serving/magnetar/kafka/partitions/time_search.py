"""Finds the first message of a shard that has a given timestamp or a later one.

Producers choose timestamps freely, and the log is indexed only by publish time. The search therefore reads messages,
and keeps what it learns in a `TimeIndex`, so that a retry or a later search does not read them again.

1. The search reads the messages that were published at or after the time, until one matches.
2. It then reads the messages that were published earlier, which can match if a producer's clock was ahead. It begins
   with the newest, because most clocks differ only slightly.
3. Step 2 rarely finds anything, and would take hours in a very large shard. It therefore ends at a deadline, once it
   has read EARLIER_BYTES_MIN. The next search continues from there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

import structlog

from magnetar.kafka.partitions.time_index import TimeIndex, TimeSpan
from magnetar.managed_log.segments.cache import StoredEntry
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import BODY_BYTES_MAX, BatchBody, MalformedBatch, kafka_records_of, parse_header
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_compression import decompress_records
from magnetar.wire.kafka_records import NO_TIMESTAMP, RECORDS_HEADER_SIZE, MalformedRecords, parse_records_header
from magnetar.wire.kafka_validation import largest_timestamp_delta

EARLIER_BYTES_MIN = 4 << 20
AHEAD_MS = (1_000, 60_000, 3_600_000, 1 << 63)
"""How far before the wanted time each pass over earlier messages begins. The last pass covers the whole shard."""

log = structlog.get_logger("magnetar.kafka")


class FoundOffset(NamedTuple):
    """An offset, with its message's timestamp in milliseconds UTC. Both are -1 if there is no such message."""

    offset: int = -1
    timestamp: int = -1


class TimeSearch:
    """One search in one shard. `timestamp` is in milliseconds UTC."""

    def __init__(self, shard: ServedShard, index: TimeIndex, timestamp: int) -> None:
        self._shard = shard
        self._index = index
        self._timestamp = timestamp
        self._read_bytes = 0
        self._is_cut_short = False

    async def find(self, earlier_due_s: float) -> FoundOffset:
        """Returns the first match. Raises LogError or RpcError.

        `earlier_due_s` is the deadline for searching the messages that were published before the wanted time.
        """
        end = await self._published_at(self._timestamp)
        found = await self._first(end, self._shard.log.end_offset, inf)
        self._read_bytes = 0
        for ahead_ms in AHEAD_MS:
            begin = await self._published_at(self._timestamp - ahead_ms)
            found, end = await self._first(begin, end, earlier_due_s) or found, begin
            if self._is_cut_short:
                log.info(
                    "a search by time skipped older messages, which match only if their producer's clock was ahead",
                    topic=self._shard.topic,
                    shard=self._shard.shard_id,
                )
                break
        if found is None:
            await self._shard.check_end()  # Another broker may have taken over, and know newer messages.
        return found or FoundOffset()

    async def _published_at(self, timestamp: int) -> int:
        shard_log = self._shard.log
        return max(await shard_log.offset_at(timestamp * 1000) if timestamp > 0 else 0, shard_log.kept_from)

    async def _first(self, offset: int, end: int, due_s: float) -> FoundOffset | None:
        """Returns the first match from `offset` up to `end`, or None if there is none or the deadline has passed."""
        while (offset := self._index.skip(offset, self._timestamp)) < end:
            if self._read_bytes >= EARLIER_BYTES_MIN and asyncio.get_running_loop().time() >= due_s:
                self._is_cut_short = True
                return None
            entries = [entry for entry in await self._shard.log.read(offset) if entry.first_offset < end]
            found, span = await asyncio.to_thread(_search, entries, offset, self._timestamp)
            self._index.add(span)
            if found is not None:
                return found if found.offset < end else None
            offset = span.end
            self._read_bytes += sum(entry.size for entry in entries)
        return None


def _search(entries: Sequence[StoredEntry], start: int, timestamp: int) -> tuple[FoundOffset | None, TimeSpan]:
    """Returns the first match in the entries at or after offset `start`, and the range before it, which has none."""
    largest = NO_TIMESTAMP
    for entry in entries:
        for batch in entry.batches:
            if batch.end_offset <= start:
                continue
            begin = max(start, batch.first_offset)
            times = _timestamps(batch, entry.publish_time_us // 1000, timestamp)[begin - batch.first_offset :]
            if (batch_largest := max(times)) >= timestamp:
                found = next(FoundOffset(offset, time) for offset, time in enumerate(times, begin) if time >= timestamp)
                return found, TimeSpan(start, begin, largest)
            largest = max(largest, batch_largest)
    return None, TimeSpan(start, entries[-1].end_offset, largest)


def _timestamps(batch: EntryBatch, publish_time_ms: int, wanted: int) -> list[int]:
    """Returns the timestamps that Kafka clients see in a batch, or an upper bound for each if none reaches `wanted`.

    The maximum timestamp in a Kafka header is used only if the records cannot be decoded, because earlier releases
    stored whatever the client put there.
    """
    fallback = publish_time_ms
    try:
        if (records := kafka_records_of(batch.batch)) is not None:
            header = parse_records_header(records, check=False)
            fallback = header.max_timestamp
            if header.has_append_time:
                return [header.max_timestamp] * batch.count
            with suppress(MalformedRecords):  # Earlier releases stored records that only native clients can decode.
                data = decompress_records(header.codec, records[RECORDS_HEADER_SIZE:], BODY_BYTES_MAX)
                if (largest := header.first_timestamp + largest_timestamp_delta(data, header.count)) < wanted:
                    return [largest] * batch.count
        times = BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection).event_times
    except MalformedBatch:
        return [fallback] * batch.count  # The consumer that fetches the batch will get the error.
    if times is None:
        return [publish_time_ms] * batch.count
    return [publish_time_ms if time_us is None else time_us // 1000 for time_us in times]
