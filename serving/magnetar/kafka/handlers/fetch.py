"""What Kafka clients read: Fetch.

1. Each partition is read from the cache, or from bookies, until the answer has `min_bytes`. Else the request waits for
   new messages, at most `max_wait_ms`.
2. What cannot be read now gets an error of its own, and the others are served. A client that asks again at once, as
   some do for hours, waits for its next answer without messages.
3. A shard that moves away ends the wait: its clients look for the new owner at once.
4. An answer has at least one batch, however large, and else at most what `network/response_memory.py` says: clients
   come again.

Sessions, by which clients need not repeat all partitions in each request, are not offered.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from magnetar.kafka.network.response_memory import UnreadResponses
from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

WAIT_S_MAX = 60.0
LARGE_WAIT_S = 1.0
"""The same for a large request: while it waits, it keeps memory that others need."""
OPEN_ALL_S = 2.0
"""How long a request waits for topics to be found and shards to be opened. Then the openings go on without it, all at
once, and the client gets what others have."""
READ_S = 5.0
"""How long a partition may take to be read from bookies."""
READ_ALL_S = 10.0
"""After this time a request reads no further partitions. Clients begin with others when they come again."""
SLICE = 200
"""Topics, or partitions of one, after which others run: it takes some 10 ms. Most consumers have fewer."""
GATHER_S = 0.02
"""Between two reads for a client that waits for more than the next message: not one for each message."""
ERROR_PAUSE_S = 0.1
"""Between two answers to a client that have errors and no messages."""
READ_AT_ONCE = 8
"""Partitions. More would read much that does not fit into the answer."""


class FetchRequests:
    """See the module's rules."""

    def __init__(
        self, broker: Broker, partitions: ReadablePartitions, converted: ConvertedBatches, unread: UnreadResponses
    ) -> None:
        self._broker = broker
        self._partitions = partitions
        self._converted = converted
        self._unread = unread
        self._failed_s: WeakKeyDictionary[KafkaConnection, float] = WeakKeyDictionary()
        """The loop's time when a client got an error and no messages."""

    def handlers(self) -> Handlers:
        return {ApiKey.FETCH: self._fetch}

    async def _fetch(self, request: KafkaRequest) -> Response:
        body = request.body
        if body.get("session_id", 0):
            return {"error_code": ErrorCode.FETCH_SESSION_ID_NOT_FOUND, "responses": []}
        loop, connection = asyncio.get_running_loop(), request.connection
        wait_s_max, begin_s = LARGE_WAIT_S if request.is_large else WAIT_S_MAX, loop.time()
        until_s = begin_s + min(max(body["max_wait_ms"], 0) / 1000, wait_s_max)
        topics = [
            (topic["topic"], await self._open(request, topic, begin_s + OPEN_ALL_S))
            async for topic in in_slices(body["topics"], SLICE)
        ]
        reads = [read for _, partitions in topics for read in partitions]
        capacity_bytes = min(max(body["max_bytes"], 1), self._unread.next_bytes_max)
        errors_from_s = self._failed_s.get(connection, -inf) + ERROR_PAUSE_S
        while True:
            await self._read(reads, capacity_bytes)
            size_bytes = sum(read.size_bytes for read in reads)
            has_errors = any(read.error is not ErrorCode.NONE for read in reads)
            is_ready = (
                size_bytes >= min(body["min_bytes"], capacity_bytes)
                or any(read.is_full for read in reads)
                or (has_errors and loop.time() >= errors_from_s)
            )
            if is_ready or not await _changed(reads, min(until_s, errors_from_s) if has_errors else until_s):
                break
            if body["min_bytes"] > 1:
                await asyncio.sleep(GATHER_S)
            self._check_permissions(request, topics)
        if has_errors and not size_bytes:
            self._failed_s[connection] = loop.time()
        self._count(reads)
        return {
            "responses": [
                {"topic": name, "partitions": [read.response() async for read in in_slices(partitions, SLICE)]}
                for name, partitions in topics
            ]
        }

    def _check_permissions(self, request: KafkaRequest, topics: list[tuple[str, list[PartitionRead]]]) -> None:
        """They may have changed during the wait."""
        for name, partitions in topics:
            if not request.allows(f"{self._broker.settings.kafka_namespace}/{name}"):
                for read in partitions:
                    read.fail(ErrorCode.TOPIC_AUTHORIZATION_FAILED)

    async def _open(self, request: KafkaRequest, topic: dict[str, object], due_s: float) -> list[PartitionRead]:
        name, asked = topic["topic"], topic["partitions"]
        assert isinstance(name, str)
        assert isinstance(asked, list)
        numbers = [one["partition"] for one in asked]
        shards = await self._partitions.open(request, name, numbers, uses=True, due_s=due_s)
        return [
            PartitionRead(one["partition"], shards[one["partition"]], one["fetch_offset"], one["partition_max_bytes"])
            async for one in in_slices(asked, SLICE)
        ]

    async def _read(self, reads: list[PartitionRead], capacity_bytes: int) -> None:
        waiting = [read for read in reads if read.has_more]
        left_bytes = capacity_bytes - sum(read.size_bytes for read in reads)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + READ_ALL_S
        for start in range(0, len(waiting), READ_AT_ONCE):
            if left_bytes <= 0 or (start and loop.time() >= until_s):
                return
            needs_one = left_bytes == capacity_bytes
            together = waiting[start : start + READ_AT_ONCE]
            before_bytes = sum(read.size_bytes for read in together)
            first, *others = together
            share_bytes = left_bytes // (len(others) + 1)
            reading = self._read_one(first, share_bytes, needs_one)
            if others:
                await asyncio.gather(reading, *(self._read_one(read, share_bytes, False) for read in others))
            else:
                await reading
            left_bytes -= sum(read.size_bytes for read in together) - before_bytes

    async def _read_one(self, read: PartitionRead, capacity_bytes: int, needs_one: bool) -> None:
        try:
            async with asyncio.timeout(READ_S):
                await read.read(capacity_bytes, self._converted, needs_one=needs_one)
        except TimeoutError:
            read.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)

    def _count(self, reads: list[PartitionRead]) -> None:
        metrics = self._broker.metrics
        for read in reads:
            if read.shard is not None and read.size_bytes:
                metrics.delivered_messages.inc(read.messages)
                metrics.delivered_bytes.inc(read.size_bytes)
                read.shard.delivered_bytes += read.size_bytes


async def _changed(reads: list[PartitionRead], until_s: float) -> bool:
    """Waits until there is something to read in a shard, or one is released. False: the time is over."""
    changed = asyncio.Event()
    shards = {read.shard for read in reads if read.shard is not None}
    for shard in shards:
        shard.log.on_end.append(changed.set)
        shard.on_released.append(changed.set)
        shard.readers += 1
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                while not any(read.has_more for read in reads):
                    changed.clear()
                    await changed.wait()
                return True
        return False
    finally:
        for shard in shards:
            shard.log.on_end.remove(changed.set)
            shard.on_released.remove(changed.set)
            shard.readers -= 1
