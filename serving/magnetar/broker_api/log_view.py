"""Reads a shard for a protocol whose clients keep their own positions, at the client's isolation level."""

from typing import NamedTuple

from magnetar.managed_log.segments.span import Span
from magnetar.shard.shard import ServedShard


class LogView(NamedTuple):
    """A shard's messages: all of them if `uncommitted` is true, or else the committed ones below the stable offset."""

    shard: ServedShard
    uncommitted: bool

    @property
    def end_offset(self) -> int:
        log = self.shard.log
        return log.end_offset if self.uncommitted else max(log.kept_from, log.stable_offset)

    async def read(self, offset: int, max_bytes: int = 1 << 20, *, reads_ahead: bool = True) -> Span:
        """Returns entries, starting with the one that holds the offset, or [] at the end. Raises LogError."""
        return await self.shard.log.read(
            offset, max_bytes=max_bytes, tail=not reads_ahead, uncommitted=self.uncommitted
        )
