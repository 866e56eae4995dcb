"""Handles ListOffsets, which returns a partition's start offset, its end offset, or the offset for a timestamp.

For a timestamp, the result is the first message with that timestamp or a later one:

1. The broker first searches the messages that were published at or after that time. If it finds no match within
   LOOKED_BYTES_MAX, the result is the offset that the search reached. A consumer that starts there receives some extra
   messages but misses none.
2. The broker then searches earlier messages, because a producer's clock may be ahead of the broker's clock. This search
   goes back by up to AHEAD_MS and reads at most EARLIER_BYTES_MAX. It starts with the newest messages, since most
   clocks differ only slightly.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import responses_for
from magnetar.managed_log.errors import LogError
from magnetar.managed_log.segments.cache import StoredEntry
from magnetar.metadata.model.records import Anchor
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.wire.batch import BatchBody, MalformedBatch, kafka_records_of, parse_header
from magnetar.wire.entry import EntryBatch
from magnetar.wire.kafka_records import parse_records_header

LATEST = -1
EARLIEST = -2
LOOKED_BYTES_MAX = 16 << 20
EARLIER_BYTES_MAX = 4 << 20
AHEAD_MS = (1_000, 60_000, 3_600_000)
SEARCH_S = 10.0
"""The time limit for all partitions of a request. Clients retry the partitions that were not reached."""

SEARCHES_AT_ONCE = 16
"""The number of concurrent searches per request. Each search holds the data that it has read in memory."""


class FoundOffset(NamedTuple):
    """An offset, with its message's timestamp in milliseconds UTC. Both are -1 if there is no such message."""

    offset: int = -1
    timestamp: int = -1


class OffsetRequests:
    def __init__(self, partitions: ReadablePartitions) -> None:
        self._partitions = partitions

    def handlers(self) -> Handlers:
        return {ApiKey.LIST_OFFSETS: self._list_offsets}

    async def _list_offsets(self, request: KafkaRequest) -> Response:
        slots, due_s = asyncio.Semaphore(SEARCHES_AT_ONCE), asyncio.get_running_loop().time() + SEARCH_S

        async def of_topic(topic: Message) -> Message:
            return await self._of_topic(request, topic, slots, due_s)

        return {"topics": await responses_for(request.body["topics"], of_topic)}

    async def _of_topic(self, request: KafkaRequest, topic: Message, slots: asyncio.Semaphore, due_s: float) -> Message:
        asked = topic["partitions"]
        numbers = [one["partition_index"] for one in asked]
        shards = await self._partitions.open(request, topic["name"], numbers, uses=False, due_s=due_s)

        async def response(one: Message) -> Message:
            return await _response(one, shards[one["partition_index"]], slots, due_s)

        return {"name": topic["name"], "partitions": await responses_for(asked, response)}


async def _response(
    asked: Message, shard: ServedShard | ErrorCode, slots: asyncio.Semaphore, due_s: float
) -> dict[str, Any]:
    number = asked["partition_index"]
    if asked["timestamp"] < EARLIEST:  # Such as MAX_TIMESTAMP. Without an error, no message would seem to exist.
        return {"partition_index": number, "error_code": ErrorCode.UNSUPPORTED_VERSION}
    if isinstance(shard, ErrorCode):
        return {"partition_index": number, "error_code": shard}
    try:
        async with asyncio.timeout_at(due_s), slots:
            found = await _find(shard, asked["timestamp"])
    except (LogError, RpcError, TimeoutError):
        return {"partition_index": number, "error_code": ErrorCode.NOT_LEADER_OR_FOLLOWER}
    return {"partition_index": number, "offset": found.offset, "timestamp": found.timestamp}


async def _find(shard: ServedShard, timestamp: int) -> FoundOffset:
    """Returns the offset for a timestamp, LATEST or EARLIEST. Raises LogError or RpcError."""
    if timestamp == LATEST:
        return FoundOffset(await shard.position(Anchor.LATEST))
    if timestamp == EARLIEST:
        return FoundOffset(shard.log.kept_from)
    begin = await _published_at(shard, timestamp)
    search, end = TimeSearch(shard, timestamp, LOOKED_BYTES_MAX), shard.log.end_offset
    found = await search.first(begin, end)
    if found is None and search.reached < end:
        found = FoundOffset(search.reached, timestamp)
    earlier = await _from_clock_ahead(shard, timestamp, begin)
    if earlier is not None:
        return earlier
    if found is None:
        await shard.check_end()  # Another broker may have taken over, and know newer messages.
    return found or FoundOffset()


async def _from_clock_ahead(shard: ServedShard, timestamp: int, end: int) -> FoundOffset | None:
    """Returns the first message with this timestamp or a later one among those published before that time."""
    found, search = None, TimeSearch(shard, timestamp, EARLIER_BYTES_MAX)
    for ahead_ms in AHEAD_MS:
        begin = await _published_at(shard, timestamp - ahead_ms)
        found = await search.first(begin, end) or found
        if search.capacity_bytes <= 0:
            break
        end = begin
    return found


async def _published_at(shard: ServedShard, timestamp: int) -> int:
    return max(await shard.log.offset_at(max(timestamp, 0) * 1000), shard.log.kept_from)


class TimeSearch:
    """Searches at most `size_bytes_max` for the first message with this timestamp or a later one.

    `reached` is the offset up to which the search has read.
    """

    def __init__(self, shard: ServedShard, timestamp: int, size_bytes_max: int) -> None:
        self.capacity_bytes = size_bytes_max
        self.reached = 0
        self._shard = shard
        self._timestamp = timestamp

    async def first(self, begin: int, end: int) -> FoundOffset | None:
        """Returns the first match between the offsets `begin` and `end`, or None if none is found."""
        self.reached = begin
        while self.reached < end and self.capacity_bytes > 0:
            entries = [entry for entry in await self._shard.log.read(self.reached) if entry.first_offset < end]
            found = await asyncio.to_thread(_first_of, entries, self.reached, self._timestamp)
            if found is not None:
                return found if found.offset < end else None
            self.reached = entries[-1].end_offset
            self.capacity_bytes -= sum(entry.size for entry in entries)
        return None


def _first_of(entries: Sequence[StoredEntry], start: int, timestamp: int) -> FoundOffset | None:
    """Returns the first message in the entries, at or after offset `start`, with this timestamp or a later one.

    The timestamps are the ones that Kafka clients see.
    """
    for entry in entries:
        for batch in entry.batches:
            if batch.end_offset > start:
                found = _first_at(batch, max(start, batch.first_offset), timestamp, entry.publish_time_us // 1000)
                if found is not None:
                    return found
    return None


def _first_at(batch: EntryBatch, start: int, timestamp: int, publish_time_ms: int) -> FoundOffset | None:
    records = kafka_records_of(batch.batch)
    if records is not None:
        header = parse_records_header(records, check=False)
        if header.max_timestamp < timestamp:
            return None
        if header.has_append_time or batch.count == 1:
            return FoundOffset(start, header.max_timestamp)
    try:
        times = _event_times(batch)
    except MalformedBatch:
        return FoundOffset(start, timestamp)  # The consumer that fetches the batch will get the error.
    for offset in range(start, batch.end_offset):
        time_us = None if times is None else times[offset - batch.first_offset]
        time_ms = publish_time_ms if time_us is None else time_us // 1000
        if time_ms >= timestamp:
            return FoundOffset(offset, time_ms)
    return None


def _event_times(batch: EntryBatch) -> list[int | None] | None:
    return BatchBody(batch.batch, parse_header(batch.batch, check=False), selection=batch.selection).event_times
