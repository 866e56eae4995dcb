"""Times faults for the moments at which they do the most harm.

These moments are just before and after a broker changes the metadata, and when a consumer nacks a message. The state
between two transactions lasts only milliseconds, so a fault at a random time would hardly ever hit it.
"""

import asyncio
from collections.abc import Iterator, Sequence

from simulation.boundaries import Boundaries

from magnetar.metadata.model.codec import decode_shard
from magnetar.metadata.model.keyspace import KeyKind, Keyspace
from magnetar.metadata.store import Operation, Put

RECORDS = {KeyKind.PRODUCER: "producer", KeyKind.SUBSCRIPTION: "subscription"}
FIELDS = ("owner", "segments", "next_ledger", "cursor_ledger", "next_cursor", "inline_cursors", "start_offset")
CHANGES = (*RECORDS.values(), *FIELDS)
"""What a transaction may write: a record of some kind, or a field of a shard's record."""
OF_CUTS = ("state", "drained")
"""What those write that split or merge shards, and that say how far a subscription is in the old ones."""
OF_COMPACTION = ("compaction",)
"""The changes that link a new ledger, replace segments with it, and finish a round."""
OF_TIERS = ("create object", "read object", "archive", "delete object")
"""The steps of an upload, and the changes that trim an archive and sweep its objects."""


class Moments:
    """The moments that a fault waits for."""

    def __init__(self, keyspace: Keyspace, boundaries: Boundaries) -> None:
        self._keyspace = keyspace
        self._boundaries = boundaries
        self._awaited: dict[tuple[str, bool], asyncio.Future[str]] = {}
        self._nack: asyncio.Future[tuple[str, int]] | None = None
        self.changes: tuple[str, ...] = CHANGES
        """Those at which something may strike in this run."""

    async def next(self, change: str, *, applied: bool) -> str:
        """Who asks for the next change of this kind; with `applied`, whose was applied and is not answered yet."""
        moment = (change, applied)
        if moment not in self._awaited:
            self._awaited[moment] = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._awaited[moment])

    async def next_nack(self) -> tuple[str, int]:
        """The next client that gives a message back, and its shard. The request is not sent yet."""
        if self._nack is None:
            self._nack = asyncio.get_running_loop().create_future()
        return await asyncio.shield(self._nack)

    def gives_back(self, client: str, shard: int) -> None:
        if self._nack is not None:
            self._nack.set_result((client, shard))
            self._nack = None

    def reached(self, by: str, operations: Sequence[Operation], *, applied: bool) -> None:
        """This process asks for these changes, or they are applied now."""
        if self._awaited and by.startswith("broker"):
            for change in self._changes(operations):
                self.passed(by, change, applied=applied)

    def passed(self, by: str, change: str, *, applied: bool) -> None:
        """Like `reached`, but for a single change, which may also be a request to the object store."""
        if by.startswith("broker") and (awaited := self._awaited.pop((change, applied), None)) is not None:
            awaited.set_result(by)

    def _changes(self, operations: Sequence[Operation]) -> Iterator[str]:
        for operation in operations:
            if not isinstance(operation, Put) or not operation.key.startswith(self._keyspace.root):
                continue
            kind, _ = self._keyspace.parse(operation.key)
            if kind in RECORDS:
                yield RECORDS[kind]
            elif kind is KeyKind.DRAINED:
                yield "drained"
            elif kind is KeyKind.SHARD:
                after = decode_shard(operation.value)
                before = self._boundaries.shard(after.shard_id)
                yield from (
                    name
                    for name in (*FIELDS, "state", "archive", "compaction")
                    if getattr(before, name, None) != getattr(after, name)
                )
