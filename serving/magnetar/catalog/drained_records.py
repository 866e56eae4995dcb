"""Stores which sealed shards each subscription has fully consumed, in the records under `drained/` in the metadata
store.

A shard is *sealed* when a split or merge replaces it. To preserve key order, the shards that replace it (its
descendants) deliver messages to a subscription only after that subscription has consumed the sealed shard. The owner of
a sealed shard writes these records, and the owners of its descendant shards watch them.
`shard/subscriptions/lineage.py` explains what the records mean.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, Protocol

from magnetar.catalog.errors import too_many_changes
from magnetar.catalog.topic_cache import CAS_ATTEMPTS
from magnetar.metadata.model.codec import decode_drained
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import Drained, LayoutShard
from magnetar.metadata.store import Change, KeyValue, MetadataStore
from magnetar.metadata.txns.subscriptions import drained_txn

RETIRED_KEPT = 100
"""Number of records kept in memory for shards that have been removed from the topic's layout.

A stale layout that still lists such a shard may arrive late. Without its record, the shard would appear unconsumed and
would block its descendants.
"""


class StoredDrained(NamedTuple):
    record: Drained
    mod_revision: int


class AncestorState(NamedTuple):
    """A subscription's active consumer and remaining backlog in a sealed shard, as reported by the shard's owner."""

    consumer: str
    backlog_messages: int
    has_open_transaction: bool = False


AskOwner = Callable[[str, int, str, str], Awaitable[AncestorState]]
"""A function that asks the owner of a sealed shard for a subscription's progress.

Its arguments are the topic, the sealed shard, the subscription, and the consumer to make active ("" for none).
"""


class OwnedLog(Protocol):
    """The log of a sealed shard, as seen by its owner."""

    shard_id: int

    @property
    def record_revision(self) -> int: ...
    async def check_owned(self) -> None: ...


class DrainedListener(Protocol):
    """Receives changes to the records of one subscription."""

    def drained_changed(self, shard_id: int, record: Drained) -> None: ...


class RecentRequests:
    """Tracks which shard most recently made each request, and when."""

    def __init__(self) -> None:
        self._last: OrderedDict[Hashable, tuple[int, float]] = OrderedDict()

    def note(self, request: Hashable, shard_id: int, now_s: float) -> None:
        self._last[request] = shard_id, now_s
        self._last.move_to_end(request)

    def is_of_another(self, request: Hashable, shard_id: int, since_s: float) -> bool:
        """Returns whether a different shard has made the request since `since_s`. Forgets older requests."""
        while self._last and next(iter(self._last.values()))[1] < since_s:
            self._last.popitem(last=False)
        return request in self._last and self._last[request][0] != shard_id


class FollowedSubscription:
    """The known state of one subscription, shared by all of this broker's shards that are waiting for their ancestors.

    The state is shared because a topic may have hundreds of such shards, each with hundreds of ancestors.

    Attributes:
        records: The subscription's record for each sealed shard.
        responses: The latest response from the owner of each sealed shard.
        requests: Recent reads and queries that other shards need not repeat.
        reading: A lock that is held while a record is being read.
    """

    def __init__(self, subscription_id: int) -> None:
        self.subscription_id = subscription_id
        self.records: dict[int, Drained] = {}
        self.responses: dict[int, AncestorState] = {}
        self.requests = RecentRequests()
        self.listeners: dict[DrainedListener, None] = {}
        self.reading = asyncio.Lock()
        self._revisions: dict[int, int] = {}

    def learn(self, shard_id: int, stored: StoredDrained) -> None:
        """Stores the record unless a newer one is known. A read may return an older record than the watch did."""
        if self._revisions.get(shard_id, 0) < stored.mod_revision:
            self._revisions[shard_id] = stored.mod_revision
            self.records[shard_id] = stored.record

    def forget_retired(self, layout: Sequence[LayoutShard]) -> None:
        """Forgets the state of shards that are not in `layout`, except for the last RETIRED_KEPT records."""
        if len(self.records) > len(layout) + RETIRED_KEPT:
            left = {shard.shard_id for shard in layout}
            for shard_id in [shard_id for shard_id in self.records if shard_id not in left][:-RETIRED_KEPT]:
                del self.records[shard_id], self._revisions[shard_id]
        if len(self.responses) > len(layout):
            kept = (shard.shard_id for shard in layout if shard.shard_id in self.responses)
            self.responses = {shard_id: self.responses[shard_id] for shard_id in kept}


class DrainedRecords:
    """Reads, writes and follows the `drained/` records. The metadata watch calls `changed` and `listed`."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._followed: dict[int, FollowedSubscription] = {}
        self._listed_revision = 0

    async def read(self, shard_id: int, subscription_id: int) -> StoredDrained | None:
        return _stored(await self._store.get(self._keyspace.drained(shard_id, subscription_id)))

    async def write(self, owned: OwnedLog, subscription_id: int, record: Drained, *, again: bool = False) -> None:
        """Writes a subscription's record for a sealed shard. The record is durable on return.

        Args:
            again: Write even if the stored record is identical. This changes the record's revision, so that an earlier
                write that is still in flight fails its compare-and-set.

        Raises:
            LogReleased: Another broker has claimed the shard.
            MetadataUnavailable: The metadata store did not respond.
            RpcError: UNAVAILABLE, after too many concurrent changes.
        """
        for _ in range(CAS_ATTEMPTS):
            found = await self.read(owned.shard_id, subscription_id)
            if found is not None and found.record == record and not again:
                return
            replaced = 0 if found is None else found.mod_revision
            txn = drained_txn(self._keyspace, owned.shard_id, subscription_id, owned.record_revision, replaced, record)
            if (await self._store.txn(*txn)).succeeded:
                return
            await owned.check_owned()
        raise too_many_changes("shard", str(owned.shard_id))

    # --- following ---

    def follow(self, subscription_id: int, listener: DrainedListener) -> FollowedSubscription:
        followed = self._followed.get(subscription_id)
        if followed is None:
            followed = self._followed[subscription_id] = FollowedSubscription(subscription_id)
        followed.listeners[listener] = None
        return followed

    def unfollow(self, followed: FollowedSubscription, listener: DrainedListener) -> None:
        followed.listeners.pop(listener, None)
        if not followed.listeners and self._followed.get(followed.subscription_id) is followed:
            del self._followed[followed.subscription_id]

    def changed(self, changes: Sequence[Change]) -> None:
        """Applies changes from the watch. Deletions are ignored: they only mean that the shard has left the layout."""
        self._learn(change.current for change in changes if change.current is not None)

    def listed(self, found: Sequence[KeyValue]) -> None:
        """Applies the records that changed since the previous listing, which the watch may have missed."""
        since = self._listed_revision
        self._listed_revision = max((item.mod_revision for item in found), default=since)
        self._learn(item for item in found if item.mod_revision > since)

    def _learn(self, found: Iterable[KeyValue]) -> None:
        for item in found if self._followed else ():
            shard_id, subscription_id = self._keyspace.parse_drained(item.key)
            followed = self._followed.get(subscription_id)
            if followed is not None:
                followed.learn(shard_id, StoredDrained(decode_drained(item.value), item.mod_revision))
                for listener in list(followed.listeners):
                    listener.drained_changed(shard_id, followed.records[shard_id])


def _stored(found: KeyValue | None) -> StoredDrained | None:
    return None if found is None else StoredDrained(decode_drained(found.value), found.mod_revision)
