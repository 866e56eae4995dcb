"""Notifies each component of a broker about relevant changes to watched records and to the broker's session.

Shards whose owner's session in the metadata store has expired, and shards that were handed off to this broker, are
taken over in batches in the background. Watches may miss a change, so a sweep at startup and once a minute looks for
leftover work: shards to take over, topic deletions that another broker started, and schedule topics (which hold
scheduled messages) that no broker serves.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

from magnetar.broker.topics.deletion import TopicDeletions
from magnetar.broker.topics.lookup import Resolver
from magnetar.broker.topics.schedules import Schedules
from magnetar.catalog.errors import is_unavailable
from magnetar.catalog.topics import TopicCatalog
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.metadata.model.records import Owner, SubscriptionRecord, TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import SHARDS_AT_ONCE, ServedShards
from magnetar.placement.shard_table import ServingState
from magnetar.placement.transfer.drainer import Drainer
from magnetar.placement.transfer.failover import Takeovers
from magnetar.placement.transfer.incoming import ExpectedShards
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.shard import ServedShard
from magnetar.v1 import common_pb2

SWEEP_INTERVAL_S = 60.0


class ChangeFanOut:
    """Dispatches changes to the broker's components, with one method for each kind of change.

    The broker takes over shards only while `is_serving` returns True.
    """

    def __init__(
        self,
        is_serving: Callable[[], bool],
        view: ClusterView,
        topics: TopicCatalog,
        ownership: Ownership,
        served: ServedShards,
        takeovers: Takeovers,
        resolver: Resolver,
        expected_shards: ExpectedShards,
        drainer: Drainer,
        deletions: TopicDeletions,
        schedules: Schedules,
        background: Supervisor,
    ) -> None:
        self._is_serving = is_serving
        self._view = view
        self._topics = topics
        self._ownership = ownership
        self._served = served
        self._takeovers = takeovers
        self._resolver = resolver
        self._expected_shards = expected_shards
        self._drainer = drainer
        self._deletions = deletions
        self._schedules = schedules
        self._background = background
        self._retry = partial(background.keep_running, retry_if=is_unavailable)
        """Starts work that no later event would trigger again, and retries it for as long as an outage lasts."""
        self._sweep_wanted = asyncio.Event()
        self._awaiting_opening: set[tuple[int, str]] = set()
        """The shards that will read a subscription's record once they are open, and so need no further notice."""

    def subscribe(self) -> None:
        """Registers the callbacks with the watches. Call this before the watches start."""
        self._view.on_owner_change(self._owners_changed)
        self._view.on_broker_change(self._brokers_changed)
        self._topics.on_topic.append(self._topic_changed)
        self._topics.on_subscription.append(self._subscription_changed)
        self._topics.on_gap.append(self._changes_missed)
        self._topics.geo.on_namespace.append(self._role_changed)

    # --- the session ---

    def session_began(self, session: Owner) -> None:
        """Handles a new session that replaces a lost one."""
        self._background.spawn(partial(self._served.renew, session), "renew session")
        self._sweep_wanted.set()

    def session_lost(self) -> None:
        self._served.forget_idle()
        self._resolver.everything_changed()

    # --- shards and brokers ---

    def shard_received(self, shard: ServedShard) -> None:
        """Syncs the shard's cursors, because subscriptions may have been created or deleted during the hand-off."""

        async def adopt() -> None:
            with suppress(LogReleased):
                await shard.adopt()

        self._retry(adopt, "adopt subscriptions")

    def _owners_changed(self, shards: Iterable[int]) -> None:
        self._resolver.owners_changed(shards)
        self._forget_idle_of_others(shards)
        self._expected_shards.owners_changed(shards)
        self._drainer.changed()
        if self._is_serving():
            self._take_over(self._ownership.to_open(shards))
            for shard_id in self._ownership.owned_by_others(s for s in shards if self._served.get(s) is not None):
                release = partial(self._served.release_claimed, shard_id)
                self._retry(release, "check the owner of a shard")

    def _brokers_changed(self) -> None:
        self._resolver.brokers_changed()
        self._drainer.changed()
        if self._is_serving():
            # Recheck all shards without a live owner. A broker that has just left may have been responsible for
            # claiming some of them, and may not have done so.
            self._take_over(self._ownership.ended())
            if self._deletions.unfinished:
                self._sweep_wanted.set()  # A shard that is taken over may belong to a topic that is being deleted.

    def _take_over(self, shards: Iterable[int]) -> None:
        # `shards` may include shards that this broker is opening, because the watch reports a claim before the opening
        # has finished.
        wanted = list(shards)
        self._forget_idle_of_others(wanted)
        self._takeovers.begin(s for s in wanted if self._served.state(s) is None)

    def _forget_idle_of_others(self, shards: Iterable[int]) -> None:
        self._served.forget_idle(s for s in shards if self._view.recorded_owner(s) != self._ownership.session)

    def _is_mine(self, shard_id: int) -> bool:
        """Returns whether the shard is open on this broker, idle, or in transition between the two."""
        owner = self._view.recorded_owner(shard_id)
        return self._served.get(shard_id) is not None or (owner is not None and owner == self._ownership.session)

    # --- topics and subscriptions ---

    def _topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        self._resolver.topic_changed(topic)
        self._served.dormant.wake(self._served.of_topic(topic))
        if self._schedules.saw(topic, record):
            self._sweep_wanted.set()
        if record is None:
            self._deletions.forget(topic)
        elif record.deleting:
            self._deletions.remember(topic)
            for shard in record.shards:
                if self._is_mine(shard.shard_id):
                    self._retry(partial(self._served.delete, shard.shard_id), "delete shard")
        elif record.layout_epoch > 1:
            for served in self._served.of_topic(topic):
                served.layout_changed(record)

    def _role_changed(self, namespace: str) -> None:
        async def reopen(shard_id: int) -> None:
            with suppress(ShardNotFound):
                await self._served.open(shard_id)

        self._served.dormant.wake()
        for shard_id in self._schedules.role_changed(namespace):
            self._retry(partial(reopen, shard_id), "open a schedule")

    def _subscription_changed(self, topic: str, name: str, record: SubscriptionRecord | None) -> None:
        for shard in self._served.of_topic(topic):
            if record is None or not shard.concerns_others(record):
                self._retry(partial(shard.subscription_changed, name, record), "subscription changed")
        if record is None:
            self._retry(partial(self._drop_cursors, topic, name), "subscription deleted")
        elif (layout := self._topics.known_layout(topic)) is not None:
            for one in layout.shards:
                is_opening = self._served.state(one.shard_id) is ServingState.OPENING
                if is_opening and (one.shard_id, name) not in self._awaiting_opening:
                    changed = partial(self._change_when_open, one.shard_id, name)
                    self._retry(changed, "subscription changed")

    async def _change_when_open(self, shard_id: int, subscription: str) -> None:
        """Applies a subscription's record to a shard that is being opened, and may have listed its subscriptions."""
        self._awaiting_opening.add((shard_id, subscription))
        try:
            await self._served.wait_while_busy(shard_id)
        finally:
            self._awaiting_opening.discard((shard_id, subscription))
        if (shard := self._served.get(shard_id)) is not None:
            await shard.subscription_changed(subscription)

    async def _drop_cursors(self, topic: str, subscription: str) -> None:
        """Drops a deleted subscription's cursor from all of the topic's shards that this broker owns.

        This includes shards that are idle or are being opened, closed or handed off. After a hand-off, the new owner
        drops the cursor.
        """
        try:
            record = await self._topics.get(topic)
        except RpcError:
            return  # The topic is being deleted.
        for shard in record.shards:
            served = self._served.get(shard.shard_id)
            if self._is_mine(shard.shard_id) and (served is None or subscription in served.log.cursors):
                try:
                    await self._topics.ask_owner(topic, shard.shard_id, subscription, "")
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                        raise

    # --- changes that the watches missed ---

    def _changes_missed(self) -> None:
        self._resolver.everything_changed()
        self._served.dormant.wake()
        if len(self._served) or self._served.idle_count:
            self._retry(self.catch_up, "catch up")

    async def catch_up(self) -> None:
        """Applies the changes that a watch may have missed: splits, merges, topic deletions and subscriptions."""
        if self._served.idle_count:
            await self._read_topics()
            self._sweep_wanted.set()
        revision = await self._topics.subscriptions.revision()
        shards = list(self._served)
        for start in range(0, len(shards), SHARDS_AT_ONCE):
            some = (self._catch_up_shard(shard, revision) for shard in shards[start : start + SHARDS_AT_ONCE])
            for error in await asyncio.gather(*some, return_exceptions=True):
                if error is not None:
                    raise error

    async def _catch_up_shard(self, shard: ServedShard, revision: int) -> None:
        if await self._topics.marked(shard.topic) is not None:
            self._deletions.remember(shard.topic)
            self._sweep_wanted.set()
            return
        with suppress(LogReleased):
            await shard.adopt(revision)
        layout = self._topics.known_layout(shard.topic)
        if layout is not None and layout.layout_epoch > 1:
            shard.layout_changed(layout)

    async def sweep_regularly(self) -> None:
        """Sweeps periodically until cancelled. A damaged record or a failed sweep does not prevent the next sweep."""
        await self._retry(self._read_topics, "read topics")
        self._sweep_wanted.set()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(SWEEP_INTERVAL_S):
                    await self._sweep_wanted.wait()
            self._sweep_wanted.clear()
            await self._background.attempt_round(self.sweep, "sweep", self)

    async def _read_topics(self) -> None:
        """Reads all topic records to find schedules and unfinished deletions."""
        async for record in self._topics.all():
            self._schedules.saw(record.topic, record)
            if record.deleting:
                self._deletions.remember(record.topic)

    async def sweep(self) -> None:
        """Does the work that watches may have missed.

        Takes over shards whose owner is gone or that were claimed but never opened, opens schedules that no broker
        owns, and resumes topic deletions.
        """
        if self._ownership.session is None:
            return
        unknown = [shard_id for shard_id in self._ownership.mine() if self._served.state(shard_id) is None]
        self._take_over([*unknown, *self._ownership.ended()])
        await self._schedules.open_unowned()
        await self._takeovers.idle()
        for topic in list(self._deletions.unfinished):
            await self._background.attempt(partial(self._deletions.resume, topic), "delete topic")
