"""Adds the chunks of all copies to their target bookie, so that producers wait behind at most one of them."""

import asyncio
from collections import deque
from dataclasses import dataclass

from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddResult, BookieRpc, PendingResult

IDLE_CHUNKS = 2
"""Without live traffic, one commit may hold this many chunks."""


@dataclass(slots=True, eq=False)
class _Chunk:
    group: AddGroup
    size_bytes: int
    result: PendingResult[AddResult] | None = None


class ChunkWriter:
    """Adds one chunk at a time. Small chunks that wait together count as one, and share a turn and an fsync."""

    def __init__(self, priority: Priority) -> None:
        self._priority = priority
        self._lock = asyncio.Lock()
        self._waiting: deque[_Chunk] = deque()

    async def add(self, target: BookieRpc, group: AddGroup, chunk_bytes: int) -> AddResult:
        """Adds the group to the target, which is the same in all calls. `chunk_bytes` is the size of a full chunk."""
        chunk = _Chunk(group, sum(map(len, group.entries)))
        self._waiting.append(chunk)
        try:
            async with self._lock:
                if chunk.result is None:
                    async with self._priority.turn():
                        return await self._send_with_others(target, chunk, chunk_bytes)
            return await chunk.result
        finally:
            if chunk.result is None:
                self._waiting.remove(chunk)

    def _send_with_others(self, target: BookieRpc, chunk: _Chunk, chunk_bytes: int) -> PendingResult[AddResult]:
        self._waiting.remove(chunk)
        chunk.result = target.add(chunk.group)
        room_bytes = chunk_bytes * (1 if self._priority.has_live_traffic else IDLE_CHUNKS) - chunk.size_bytes
        while self._waiting and self._waiting[0].size_bytes <= room_bytes:
            other = self._waiting.popleft()
            other.result = target.add(other.group)
            room_bytes -= other.size_bytes
        return chunk.result
