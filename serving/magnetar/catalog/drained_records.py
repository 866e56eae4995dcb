"""How far subscriptions are in sealed shards: the records under `drained/` in the metadata store.

The owner of a sealed shard writes them. The owners of its descendants follow them: `shard/subscriptions/lineage.py`
says what they mean.
"""

from __future__ import annotations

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
"""Records of shards that have left the layout. Without its record a shard would hold back others, if a layout came that
is older than the one before."""


class StoredDrained(NamedTuple):
    record: Drained
    mod_revision: int


class AncestorState(NamedTuple):
    """What the owner of a sealed shard says of a subscription: its active consumer there, and what is left."""

    consumer: str
    backlog_messages: int


AskOwner = Callable[[str, int, str, str], Awaitable[AncestorState]]
"""Takes topic, sealed shard, subscription, and the consumer that should become active there ("" = none is named)."""


class OwnedLog(Protocol):
    """The log of a sealed shard, for its owner."""

    shard_id: int

    @property
    def record_revision(self) -> int: ...
    async def check_owned(self) -> None: ...


class DrainedListener(Protocol):
    """Follows one subscription."""

    def drained_changed(self, shard_id: int, record: Drained) -> None: ...


class RecentRequests:
    """Which shard has made which request last, and when."""

    def __init__(self) -> None:
        self._last: OrderedDict[Hashable, tuple[int, float]] = OrderedDict()

    def note(self, request: Hashable, shard_id: int, now_s: float) -> None:
        self._last[request] = shard_id, now_s
        self._last.move_to_end(request)

    def is_of_another(self, request: Hashable, shard_id: int, since_s: float) -> bool:
        """Whether another shard has made it since then. Older requests are forgotten."""
        while self._last and next(iter(self._last.values()))[1] < since_s:
            self._last.popitem(last=False)
        return request in self._last and self._last[request][0] != shard_id


class FollowedSubscription:
    """What is known of one subscription, shared by all shards of this broker that wait: a topic may have hundreds, each
    with hundreds of ancestors.

    records   by sealed shard
    answers   the last one of each sealed shard's owner
    requests  reads and questions that other shards need not repeat
    reading   held while a record is read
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
        """A read may return an older record than the watch did."""
        if self._revisions.get(shard_id, 0) < stored.mod_revision:
            self._revisions[shard_id] = stored.mod_revision
            self.records[shard_id] = stored.record

    def forget_retired(self, layout: Sequence[LayoutShard]) -> None:
        """Only these shards are in the topic's layout."""
        if len(self.records) > len(layout) + RETIRED_KEPT:
            left = {shard.shard_id for shard in layout}
            for shard_id in [shard_id for shard_id in self.records if shard_id not in left][:-RETIRED_KEPT]:
                del self.records[shard_id], self._revisions[shard_id]
        if len(self.responses) > len(layout):
            kept = (shard.shard_id for shard in layout if shard.shard_id in self.responses)
            self.responses = {shard_id: self.responses[shard_id] for shard_id in kept}


class DrainedRecords:
    """`changed` and `listed` are for the watch."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._followed: dict[int, FollowedSubscription] = {}
        self._listed_revision = 0

    async def read(self, shard_id: int, subscription_id: int) -> StoredDrained | None:
        return _stored(await self._store.get(self._keyspace.drained(shard_id, subscription_id)))

    async def write(self, owned: OwnedLog, subscription_id: int, record: Drained, *, again: bool = False) -> None:
        """Durable on return. `again`: also if the record says so already, so that no late request can change it.

        Raises LogReleased if another broker has claimed the shard, MetadataUnavailable, Refused(UNAVAILABLE).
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
        """A deleted record changes nothing: its shard has left the layout."""
        self._learn(change.current for change in changes if change.current is not None)

    def listed(self, found: Sequence[KeyValue]) -> None:
        """The watch may have missed what has changed since the listing before this one."""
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
