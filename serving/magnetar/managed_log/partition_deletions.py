"""Delays a deletion in a partition until the other partitions have recorded the values that its messages supersede.

`broker/compaction/other_partitions.py` makes that comparison. It must never fill the disks, so the messages are deleted
without it if it takes too long, if bookies are short of space, or if they are only in the archive. The shard then first
records their time, from which the reader of a table knows which values may be outdated.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial

from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed
from magnetar.managed_log.owned_shard import LogRead, OwnedShard
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import ShardRecord

WAIT_S = 2.0
"""How long a trim or a request waits for a comparison."""
DELAY_S_MAX = 120.0
COMPACTED_DELAY_S_MAX = 3600.0


class PartitionDeletions:
    """The methods raise LogReleased. `size_bytes` is the size of the messages, or None in a compacted topic."""

    def __init__(self, shard: OwnedShard, read: LogRead) -> None:
        self._shard = shard
        self._read = read
        self._allowed_to = 0
        self._task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def _first(self) -> int:
        record = self._shard.record
        return max(self._allowed_to, record.log_start, record.kept_from)

    def _is_allowed(self, offset: int) -> bool:
        parts = self._shard.compaction
        return offset <= self._first or parts is None or not parts.older.partitions.may_exist(self._shard.record)

    async def prepare(self, offset: int, size_bytes: int | None) -> int:
        """Returns how far, up to the offset, messages may be deleted now. The work continues in the background."""
        if self._is_allowed(offset):
            return offset
        if self._shard.client.lacks_space(self._shard.placement):
            await self.skip(offset, self._shard.now_us())
        elif not self.is_busy:
            self._task = self._shard.spawn(partial(self._compare, offset, size_bytes))
            await asyncio.wait([self._task], timeout=WAIT_S)
        return min(offset, self._first)

    async def _compare(self, offset: int, size_bytes: int | None) -> None:
        parts, record = self._shard.compaction, self._shard.record
        assert parts is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(COMPACTED_DELAY_S_MAX if size_bytes is None else DELAY_S_MAX):
                if await parts.older.partitions.supersede(record, self._read, range(self._first, offset), size_bytes):
                    self._allowed_to = max(self._allowed_to, offset)
        await self.skip(offset)

    async def skip(self, offset: int, time_us: int = 0) -> None:
        """Allows the deletion of all messages below the offset. If `time_us` is set, none of them is newer."""
        if self._is_allowed(offset):
            return
        time_us = time_us or await self._time_of(offset - 1)

        def build(record: ShardRecord) -> ShardChange | None:
            if time_us <= record.compaction.uncompared_us:
                return None
            return ShardChange(replace(record, compaction=replace(record.compaction, uncompared_us=time_us)))

        await self._shard.change(build)
        self._allowed_to = max(self._allowed_to, offset)

    async def _time_of(self, offset: int) -> int:
        with suppress(OffsetTrimmed, ReadFailed, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                if offset >= self._shard.record.start_offset and (entries := await self._read(offset)):
                    return entries[0].publish_time_us
        return self._shard.now_us()
