"""Delays a deletion in a partition until the other partitions have recorded the values that its messages supersede.

`broker/compaction/other_partitions.py` makes that comparison. It must never fill the disks, so the messages are deleted
without it if it takes too long or if bookies are short of space. A policy can also turn it off. The shard then first
records their time, from which the reader of a table knows which values may be outdated.

A request to delete messages cannot wait that long. It records their time and hides them. They stay stored while the
comparison continues, and the time is withdrawn if that succeeds.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from magnetar.managed_log.errors import OffsetTrimmed, ReadFailed
from magnetar.managed_log.owned_shard import LogRead, OwnedShard, PartitionSearch
from magnetar.metadata.cluster.shards import ShardChange
from magnetar.metadata.model.records import ShardRecord

WAIT_S = 2.0
"""How long a trim or a request waits for a comparison."""
DELAY_S_MAX = 120.0
COMPACTED_DELAY_S_MAX = 3600.0


class _Deletion(NamedTuple):
    offset: int
    size_bytes: int | None
    time_us: int = 0
    """If this is set, no message below the offset is newer."""


class PartitionDeletions:
    """The methods raise LogReleased. `size_bytes` is the size of the messages, or None in a compacted topic."""

    def __init__(self, shard: OwnedShard, read: LogRead) -> None:
        self._shard = shard
        self._read = read
        self._allowed_to = shard.record.kept_from
        self._skipped_us = shard.record.compaction.uncompared_us
        """The time of the last message that will never be compared."""
        self._wanted = _Deletion(0, 0)
        self._task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def _first(self) -> int:
        return max(self._allowed_to, self._shard.record.log_start)

    def _is_allowed(self, offset: int) -> bool:
        parts = self._shard.compaction
        return offset <= self._first or parts is None or not parts.older.partitions.may_exist(self._shard.record)

    async def prepare(self, offset: int, size_bytes: int | None) -> int:
        """Returns how far, up to the offset, messages may be deleted now. The work continues in the background."""
        if self._is_allowed(offset):
            return offset
        if self._shard.client.lacks_space(self._shard.placement):
            await self._skip(offset, self._shard.now_us())
        elif not self.is_busy:
            # The trims of other topics queue behind this one.
            await self._wait(_Deletion(offset, size_bytes), 0 if self._search.has_backlog else WAIT_S)
        return min(offset, self._first)

    async def prepare_archived(self, offset: int, size_bytes: int, time_us: int) -> None:
        """Waits until the messages below the offset may be deleted. None of them is newer than `time_us`."""
        if not self._is_allowed(offset):
            await self._wait(_Deletion(offset, size_bytes, time_us), DELAY_S_MAX)
            await self._skip(offset, time_us)

    async def prepare_hiding(self, offset: int, size_bytes: int | None, wait_s: float) -> None:
        """Lets a request hide the messages below the offset, after waiting up to `wait_s` for the comparison."""
        if not self._is_allowed(offset):
            await self._wait(_Deletion(offset, size_bytes), min(wait_s, WAIT_S))
        if not self._is_allowed(offset):
            await self._record_time(offset, self._shard.now_us())

    @property
    def _search(self) -> PartitionSearch:
        assert self._shard.compaction is not None
        return self._shard.compaction.older.partitions

    async def _wait(self, deletion: _Deletion, wait_s: float) -> None:
        if deletion.offset > self._wanted.offset:
            self._wanted = deletion
        if self._task is None or self._task.done():
            self._task = self._shard.spawn(self._compare)
        await asyncio.wait([self._task], timeout=max(0, wait_s))

    async def _compare(self) -> None:
        def withdraw(record: ShardRecord) -> ShardChange | None:
            return _with_time(record, self._skipped_us) if self._wanted.offset <= self._first else None

        while self._first < self._wanted.offset:
            offset, size_bytes, time_us = self._wanted
            offsets = range(self._first, offset)
            with suppress(TimeoutError):
                async with asyncio.timeout(COMPACTED_DELAY_S_MAX if size_bytes is None else DELAY_S_MAX):
                    if await self._search.supersede(self._shard.record, self._read, offsets, size_bytes):
                        self._allowed_to = max(self._allowed_to, offset)
            await self._skip(offset, time_us)
            await self._shard.change(withdraw)

    async def _skip(self, offset: int, time_us: int) -> None:
        """Gives up comparing the messages below the offset."""
        if not self._is_allowed(offset):
            time_us = time_us or await self._time_of(offset - 1)
            self._skipped_us = max(self._skipped_us, time_us)
            await self._record_time(offset, time_us)
        self._allowed_to = max(self._allowed_to, offset)

    async def _record_time(self, offset: int, time_us: int) -> None:
        def build(record: ShardRecord) -> ShardChange | None:
            return _with_time(record, max(time_us, record.compaction.uncompared_us)) if offset > self._first else None

        await self._shard.change(build)

    async def _time_of(self, offset: int) -> int:
        with suppress(OffsetTrimmed, ReadFailed, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                if offset >= self._shard.record.start_offset and (entries := await self._read(offset)):
                    return entries[0].publish_time_us
        return self._shard.now_us()


def _with_time(record: ShardRecord, time_us: int) -> ShardChange | None:
    if time_us == record.compaction.uncompared_us:
        return None
    return ShardChange(replace(record, compaction=replace(record.compaction, uncompared_us=time_us)))
