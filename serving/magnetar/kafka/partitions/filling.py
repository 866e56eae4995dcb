"""Fills a Fetch response from the partitions in their order, and reads only what is expected to fit.

An entry that is read and not sent is usually read again, because other partitions evict it from the cache before its
partition has the next turn.

1. Partitions are read in rounds. Before a round, each of its partitions is allotted a part of the remaining capacity.
2. A partition with a backlog is allotted all that the client accepts from it. If that much is not left, the response is
   full. Only the first partition of an empty response makes do with less.
3. The response is also full after a round in which a partition's first batch did not fit. That partition keeps its
   turn, and the next request finds the batch in the cache.
4. Entries are read ahead only if a single round can have all partitions with a backlog.
5. Reads from the object store continue in the background. Only a few partitions have one, and the others wait.
"""

import asyncio
from collections import deque
from collections.abc import Iterable

from magnetar.kafka.partitions.conversion import ConvertedBatches
from magnetar.kafka.partitions.reader import PartitionRead
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.managed_log.segments.span import Span

READ_S = 5.0
"""The timeout for reading one partition from bookies."""
READ_ALL_S = 10.0
"""After this time a request reads no further partitions. The next request starts with those."""
READ_AT_ONCE = 8
"""The maximum number of partitions in a round, which are read concurrently."""
TAIL_READS_MAX = 32
"""Up to this many partitions are read one after another if the client has nearly caught up with each of them.

Such reads do not wait for bookies. Concurrent reads would take several iterations of the event loop, each of which may
be long on a busy broker.
"""
COLD_READS_MAX = 8
"""The number of pending reads from the object store at which further rounds start no more of them."""
ESTIMATE_MARGIN = 2
"""The factor by which the size of a backlog may exceed its estimate."""


async def fill(reads: list[PartitionRead], capacity_bytes: int, converted: ConvertedBatches) -> None:
    """Adds available batches to the reads, up to a total of `capacity_bytes` but at least one batch."""
    if waiting := deque(read for read in reads if read.has_more):
        await _Filling(reads, waiting, capacity_bytes, converted).run()


class _Filling:
    def __init__(
        self,
        reads: list[PartitionRead],
        waiting: deque[PartitionRead],
        capacity_bytes: int,
        converted: ConvertedBatches,
    ) -> None:
        self._waiting = waiting
        self._converted = converted
        self._capacity_bytes = capacity_bytes
        self._left_bytes = capacity_bytes - sum(read.size_bytes for read in reads)
        cold_reads = _pending_cold_reads(reads)
        self._cold_reads = dict.fromkeys(cold_reads)
        behind = sum(not read.is_at_tail for read in waiting)
        self._is_at_tail = len(waiting) <= TAIL_READS_MAX and not behind
        self._reads_ahead = behind + len(cold_reads) <= READ_AT_ONCE

    @property
    def _is_empty(self) -> bool:
        return self._left_bytes == self._capacity_bytes

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        until_s = loop.time() + READ_ALL_S
        while self._left_bytes > 0 and (allotted := self._next_round()):
            if refused := await self._read_round(allotted):
                if not self._is_empty or refused[0] is next(iter(allotted)):
                    return
                # The first partition had nothing to add, so the exception for one batch of any size passes on.
                refused[0].is_full = False
                self._waiting.appendleft(refused[0])
            if loop.time() >= until_s:
                return

    def _next_round(self) -> dict[PartitionRead, int]:
        """Takes the next partitions, and returns the bytes allotted to each. Returns none if the response is full."""
        waiting, free_bytes = self._waiting, self._left_bytes
        if self._is_at_tail:
            return {waiting.popleft(): free_bytes} if waiting else {}
        allotted: dict[PartitionRead, int] = {}
        while waiting and len(allotted) < READ_AT_ONCE:
            read = waiting[0]
            if len(self._cold_reads) >= COLD_READS_MAX and read.is_cold:
                waiting.popleft().cold_read = next(iter(self._cold_reads))
                continue
            expected_bytes = ESTIMATE_MARGIN * read.expected_bytes(self._converted)
            wanted_bytes = max(min(read.room_bytes, max(expected_bytes, self._left_bytes // READ_AT_ONCE)), 0)
            if wanted_bytes > free_bytes and (allotted or not self._is_empty):
                read.is_full = not allotted
                break
            allotted[waiting.popleft()] = min(wanted_bytes, free_bytes)
            free_bytes -= allotted[read]
        return allotted

    async def _read_round(self, allotted: dict[PartitionRead, int]) -> list[PartitionRead]:
        """Reads the partitions. Returns those whose first batch did not fit."""
        before_bytes = sum(read.size_bytes for read in allotted)
        (first, first_bytes), *others = allotted.items()
        reading = self._read_one(first, first_bytes, self._is_empty)
        if others:
            await asyncio.gather(reading, *(self._read_one(read, size_bytes, False) for read, size_bytes in others))
        else:
            await reading
        self._left_bytes -= sum(read.size_bytes for read in allotted) - before_bytes
        self._cold_reads |= dict.fromkeys(_pending_cold_reads(allotted))
        return [read for read in allotted if read.is_full and not read.size_bytes]

    async def _read_one(self, read: PartitionRead, capacity_bytes: int, needs_one: bool) -> None:
        read.reads_ahead = self._reads_ahead
        try:
            async with asyncio.timeout(READ_S):
                await read.read(capacity_bytes, self._converted, needs_one=needs_one)
        except TimeoutError:
            read.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER)


def _pending_cold_reads(reads: Iterable[PartitionRead]) -> list[asyncio.Future[Span]]:
    return [read.cold_read for read in reads if read.cold_read is not None and not read.cold_read.done()]
