"""Finds the batches that the TTL must spare because their age counts from a later due time.

Pulsar's producers delay a message in its own topic, with the extension DELIVER_AT. Only the batch has the due time, so
the old messages of a topic that they use are read once before they are dropped.
"""

import asyncio

from magnetar.managed_log.log import ManagedLog
from magnetar.wire.pulsar.extension import deliver_at_us

SPARED_MAX = 20_000
"""With this many spared batches, the later messages do not expire until some of those have expired."""

READS_MAX = 256
"""The number of reads of the log in one round of expiry."""


class DueTimes:
    """Remembers the delayed batches among the messages that it has read. It is valid for one TTL."""

    def __init__(self, shard_log: ManagedLog, first_offset: int) -> None:
        self._log = shard_log
        self.ttl_us = shard_log.keeping.ttl_us
        self.first_offset = self._read_to = first_offset
        self._spared: list[tuple[int, int, int]] = []
        """The first offset, the end offset and the due time of each batch, in ascending order."""

    async def expired(self, floor: int, end: int, before_us: int) -> list[tuple[int, int]]:
        """Returns the ranges from `floor` to `end` that are known to have been due before this time.

        Raises the same errors as `ManagedLog.read`.
        """
        self.first_offset, self._read_to = floor, max(self._read_to, floor)
        self._spared = [one for one in self._spared if one[1] > floor and one[2] >= before_us]
        for _ in range(READS_MAX):
            if self._read_to >= min(end, self._log.stable_offset) or len(self._spared) >= SPARED_MAX:
                break
            await self._read(before_us)
        end = min(end, self._read_to)
        starts = [self.first_offset, *(one[1] for one in self._spared)]
        ends = [*(min(one[0], end) for one in self._spared), end]
        return [(low, high) for low, high in zip(starts, ends, strict=True) if low < high]

    async def _read(self, before_us: int) -> None:
        for entry in await self._log.read(self._read_to):
            for batch in entry.batches:
                if batch.end_offset > self._read_to and (due_us := deliver_at_us(batch.batch)) >= max(before_us, 1):
                    self._spared.append((batch.first_offset, batch.end_offset, due_us))
            self._read_to = max(self._read_to, entry.end_offset)
        await asyncio.sleep(0)
