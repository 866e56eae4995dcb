"""Adds long runs of copied entries as whole tables, so that they are written once and delay no other add.

The table is written first. It then passes through the commit queue, with the same checks as any add from repair.
"""

import asyncio
from collections.abc import Callable

from magnetar.bookie.admission import Add, MalformedAdd
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.storage.entry_store import ITEM_OVERHEAD_BYTES, EntryStore
from magnetar.ledger.transport.bookie_rpc import STORED
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet

TABLE_BYTES_MAX = 8 << 20
TABLE_SHARE = 16
"""A table holds at most the bookie's memory divided by this number, because a copy collects its entries in memory."""


class TableAdds:
    """Adds one table at a time. `has_room` returns whether the disk is far from making the bookie read-only."""

    def __init__(
        self, store: EntryStore, commits: GroupCommit, memory_bytes: int, has_room: Callable[[], bool]
    ) -> None:
        self._store = store
        self._commits = commits
        self._table_bytes = min(TABLE_BYTES_MAX, memory_bytes // TABLE_SHARE)
        self._has_room = has_room
        self._lock = asyncio.Lock()
        self._tasks = TaskSet()

    @property
    def table_bytes(self) -> int:
        """The size of a full table, or 0 if no tables can be added at present."""
        return self._table_bytes if self._store.has_generations and self._has_room() else 0

    async def add(self, add: Add | MalformedAdd) -> bool:
        """Returns whether the entries are durable. If not, none was stored, and an ordinary add may succeed."""
        if not isinstance(add, Add) or add.envelopes[-1].entry_id - add.envelopes[0].entry_id >= len(add.envelopes):
            return False
        # The next table must not begin before the file of this one is ingested or removed, even if the caller leaves.
        return await shield(self._tasks.spawn(self._add(add)))

    async def close(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def _add(self, add: Add) -> bool:
        async with self._lock:
            if not self.table_bytes:
                return False
            try:
                table = await self._store.write_table(add.ledger_id, add.envelopes[0].entry_id, add.group.entries)
                queued = add._replace(table=table, size_bytes=ITEM_OVERHEAD_BYTES)
                return table is not None and await self._commits.add([queued]) == [STORED]
            finally:
                await self._store.discard_table()
