"""Finds the messages from another cluster that have outlived the TTL.

A copied message is as old as its original, so it can expire long before the messages around it. Its batch header has
the original publish time. Copies arrive roughly in the order of these times, so the search waits at the first copy
that has not expired, and reads each entry about once.
"""

import asyncio

from pyroaring import BitMap64

from magnetar.managed_log.log import ManagedLog
from magnetar.wire.replicated import is_replicated, source_of

READS_PER_CHECK = 64
"""The maximum number of reads, of about 1 MiB each, in one check."""


class CopiedAges:
    """The search in one shard, for one value of the TTL. It has examined the offsets from `first_offset` on."""

    def __init__(self, shard_log: ManagedLog, first_offset: int) -> None:
        self.first_offset = self._next_offset = first_offset
        self.ttl_us = shard_log.keeping.ttl_us
        self._log = shard_log
        self._next_time_us = 0
        self._expired = BitMap64()

    async def expired(self, first_offset: int, end_offset: int, before_us: int) -> BitMap64:
        """Returns the copies between two offsets that were published before a time. Raises the errors of `read`."""
        self.first_offset = first_offset
        self._expired.remove_range(0, first_offset)
        if self._next_offset < first_offset:
            self._next_offset, self._next_time_us = first_offset, 0
        for _ in range(READS_PER_CHECK):
            if self._next_offset >= end_offset or self._next_time_us >= before_us:
                break
            await self._read(before_us)
            await asyncio.sleep(0)
        return self._expired

    async def _read(self, before_us: int) -> None:
        waiting: list[tuple[int, int]] = []
        entries = await self._log.read(self._next_offset, tail=True, uncommitted=True)
        for batch in (batch for entry in entries for batch in entry.batches if is_replicated(batch.batch)):
            if (time_us := source_of(batch.batch).publish_time_us) < before_us:
                self._expired.add_range(batch.first_offset, batch.end_offset)
            else:
                waiting.append((batch.first_offset, time_us))
        self._next_offset = waiting[0][0] if waiting else entries[-1].end_offset
        self._next_time_us = min((time_us for _, time_us in waiting), default=0)
