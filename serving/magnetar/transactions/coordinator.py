"""Finds the coordinator of a transaction id, and loads the ids that this broker coordinates.

Ids are stored in an internal topic. The slot of an id (the number in its first two bytes) selects a shard of that
topic, and the broker that owns the shard is the id's coordinator. The coordinator responds only after it has loaded the
whole shard, because it would otherwise mistake an id that it has not read yet for an id that has expired.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from magnetar.catalog.errors import RETRY_AFTER_MS
from magnetar.catalog.internal_topics import TRANSACTION_IDS
from magnetar.catalog.topics import TopicCatalog
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.transactions.id_shard import CoordinatorParts, IdShard
from magnetar.transactions.records import TransactionRecord
from magnetar.v1 import common_pb2

SHARDS = 16
"""The number of shards of the internal topic. It never changes."""

LOAD_S = 4.0
"""How long a request waits for a shard to be opened and its ids to be loaded."""

LATE_COMMITS_MAX = 10
LATE_COMMIT_REPORTED_S = 3_600.0


class IdsLoading(RpcError):
    """The transaction ids are still being loaded. The client should retry."""

    def __init__(self, shard_id: int) -> None:
        super().__init__(
            common_pb2.ERROR_REASON_UNAVAILABLE,
            f"the transaction coordinator is still loading: try again (shard=`{shard_id}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )


class Coordinator:
    """Maps slots to shards of the internal topic, and loads the shards that this broker owns."""

    def __init__(
        self,
        topics: TopicCatalog,
        open_shard: Callable[[str, int], Awaitable[ServedShard]],
        parts: CoordinatorParts,
    ) -> None:
        self._topics = topics
        self._open_shard = open_shard
        self._parts = parts
        self._shards: dict[int, IdShard] = {}
        self._late_commits = deque[tuple[float, str]](maxlen=LATE_COMMITS_MAX)

    async def shard_id(self, slot: int) -> int:
        """Returns the shard that holds the ids of this slot, and creates the internal topic if necessary.

        Raises RpcError or MetadataUnavailable.
        """
        record = await self._topics.get_or_create_internal(TRANSACTION_IDS, SHARDS)
        return next(shard.shard_id for shard in record.shards if shard.first_slot <= slot <= shard.last_slot)

    async def shard_ids(self) -> list[int]:
        """Returns all shards of the internal topic, which does not exist until a client uses transactions."""
        stored = await self._topics.find(TRANSACTION_IDS)
        return [] if stored is None else [shard.shard_id for shard in stored.record.shards]

    async def ids(self, slot: int) -> IdShard:
        """Returns the loaded shard of this slot. Raises IdsLoading, or RpcError if another broker owns the shard."""
        return await self.loaded(await self.shard_id(slot))

    async def all_here(self) -> list[IdShard]:
        """Returns every shard that this broker owns or would open on the first request. Raises IdsLoading."""
        found = []
        for shard_id in await self.shard_ids():
            try:
                found.append(await self.loaded(shard_id))
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                    raise
        return found

    async def loaded(self, shard_id: int) -> IdShard:
        """Like `ids`, for a shard id. Also raises LogError if the shard cannot be read."""
        try:
            async with asyncio.timeout(LOAD_S):
                ids = self._ids_of(await self._open_shard(TRANSACTION_IDS, shard_id))
                if not ids.loading.done():
                    await asyncio.wait({ids.loading})
        except TimeoutError:
            raise IdsLoading(shard_id) from None
        ids.shard.check_served()
        ids.loading.result()
        return ids

    def _ids_of(self, shard: ServedShard) -> IdShard:
        shard.check_served()  # A released shard would never call the callback below.
        known = self._shards.get(shard.shard_id)
        if known is not None and known.shard is shard:
            if not known.loading.done() or known.loading.exception() is None:
                return known
        else:
            shard.on_released.append(partial(self._released, shard))
        if known is not None:
            known.end()
        ids = self._shards[shard.shard_id] = IdShard(shard, self._parts)
        return ids

    def _released(self, shard: ServedShard) -> None:
        if (known := self._shards.get(shard.shard_id)) is not None and known.shard is shard:
            self._shards.pop(shard.shard_id).end()

    @property
    def busy_count(self) -> int:
        """The number of open or unsettled transactions in the loaded shards."""
        return sum(len(ids.busy()) for ids in self._shards.values())

    def note_late_commit(self, record: TransactionRecord) -> None:
        """Notes that a commit was refused because the transaction had timed out, for `magnetar cluster health`."""
        self._late_commits.append((asyncio.get_running_loop().time(), record.name or record.id.hex()))

    def notices(self) -> list[str]:
        """Returns a notice for each recent commit that came too late."""
        since = asyncio.get_running_loop().time() - LATE_COMMIT_REPORTED_S
        return [
            f"transaction {name!r} timed out before its client committed it, so its messages were discarded: raise the "
            "client's transaction timeout, and check that the client has sent the messages again"
            for name in dict.fromkeys(name for at, name in self._late_commits if at >= since)
        ]

    def stop(self) -> None:
        for ids in self._shards.values():
            ids.end()
