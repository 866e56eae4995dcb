"""Connects the ledger layer to a bookie in the same process, using the same handlers but no serialisation.

Adds wait for capacity in the bookie's queue, just as frames would wait in the network. The wait counts towards their
timeout.
"""

import asyncio
from collections import deque
from functools import partial

from magnetar.bookie.admission import unknown_lac, unknown_read
from magnetar.bookie.deadlines import Deadlines
from magnetar.bookie.handlers import BookieHandlers, checked
from magnetar.bookie.table_adds import TableAdds
from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddResult,
    AddStatus,
    LacQuery,
    LacResult,
    ReadGroup,
    ReadResult,
    TableTarget,
)
from magnetar.ledger.transport.copy_rpc import CopyRpc

CALL_TIMEOUT_S = 5.0
WAITING_MAX = 4096
"""The maximum number of add groups that wait for capacity.

Waiting groups use no extra memory, because the writer keeps their entries for resending anyway.
"""


class LocalBookie(TableTarget):
    """Implements `bookie_rpc.BookieRpc` by calling the handlers of a bookie in the same process."""

    def __init__(self, bookie_id: str, handlers: BookieHandlers, *, timeout_s: float = CALL_TIMEOUT_S) -> None:
        self._bookie_id = bookie_id
        self._handlers = handlers
        self.metadata_copy: CopyRpc | None = None
        self.tables: TableAdds | None = None
        self._deadlines = Deadlines(timeout_s)
        self._waiting: deque[tuple[AddGroup, asyncio.Future[AddResult]]] = deque()
        self._feeding: asyncio.Task[None] | None = None

    @property
    def bookie_id(self) -> str:
        return self._bookie_id

    def add(self, group: AddGroup) -> asyncio.Future[AddResult]:
        if not self._waiting and self._handlers.has_capacity:
            return self._deadlines.watch(self._handlers.add(group), _late_add)
        return self._deadlines.watch(self._wait(group), _late_add)

    @property
    def table_bytes(self) -> int:
        return 0 if self.tables is None else self.tables.table_bytes

    async def add_table(self, group: AddGroup) -> bool:
        return self.tables is not None and await self.tables.add(checked(group))

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        return self._deadlines.watch(self._handlers.read(group), _late_read)

    def read_lac(self, query: LacQuery) -> asyncio.Future[LacResult]:
        return self._deadlines.watch(self._handlers.read_lac(query), _late_lac)

    def close(self) -> None:
        """Completes the pending calls without a response."""
        if self._feeding is not None:
            self._feeding.cancel()
        self._deadlines.close()

    def _wait(self, group: AddGroup) -> asyncio.Future[AddResult]:
        future: asyncio.Future[AddResult] = asyncio.get_running_loop().create_future()
        if len(self._waiting) >= WAITING_MAX:
            future.set_result(AddResult(AddStatus.BUSY, "the queue is full"))
            return future
        self._waiting.append((group, future))
        if self._feeding is None or self._feeding.done():
            self._feeding = asyncio.create_task(self._feed(), name=f"adds of {self._bookie_id}")
        return future

    async def _feed(self) -> None:
        while self._waiting:
            await self._handlers.capacity()
            group, future = self._waiting.popleft()
            self._handlers.add(group).add_done_callback(partial(_forward_result, future))


def _forward_result(future: asyncio.Future[AddResult], done: asyncio.Future[AddResult]) -> None:
    if not future.done():
        future.set_result(done.result())


def _late_add() -> AddResult:
    return AddResult(AddStatus.NO_ANSWER, "the bookie did not respond in time")


def _late_read() -> ReadResult:
    return unknown_read("the bookie did not respond in time")


def _late_lac() -> LacResult:
    return unknown_lac("the bookie did not respond in time")
