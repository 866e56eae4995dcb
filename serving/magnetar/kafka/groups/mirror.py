"""Keeps the hidden subscriptions of one shard's consumer groups in step with their offsets, for geo-replication.

1. Every commit in a replicated namespace is stored with the term. Only the primary accepts commits of replicated
   groups.
2. The primary *mirrors* the commits of its current term: it acknowledges the messages below each committed offset in
   the group's hidden subscription, which geo-replication copies to the standby.
3. Acknowledgements cannot be withdrawn. If a cursor is ahead of the commit, the group's offsets were reset, and the
   subscription is replaced. This is checked at every step, because a coordinator can fail right after a lower commit.
4. Before the primary serves a group's topic in a new term, it *adopts* the subscription: it removes the group's
   members, whose positions are outdated, and stores the cursors' positions as the group's offsets in one write.
5. After a failover, a group may have commits that never arrived. Until the subscriptions have been compared with the
   peer's, a group without offsets therefore gets the earliest ones. A consumer would otherwise start at the end.
6. Offsets in the shards of a deleted topic say nothing about the topic that has its name now. After a reseed, that
   topic's subscription has the only copy of the group's position.
"""

import asyncio
from collections.abc import Callable, Iterable
from weakref import WeakValueDictionary

import structlog

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import subscription_of
from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.partitions import partition_shards
from magnetar.catalog.policy import policy_of
from magnetar.catalog.replicated_subscriptions import is_selected
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.reused_offsets import stamped, surviving
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.geo_records import GeoNamespace
from magnetar.metadata.model.records import Anchor, SubscriptionRecord, SubscriptionType, TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import common_pb2

COLLECT_S = 0.25
"""How long commits are collected before they are mirrored together."""

RETRY_S = 2.0
SETTLE_CHECKS = 20
SETTLE_PAUSE_S = 0.05

Key = tuple[str, str]
"""A group, and the full name of a topic."""

log = structlog.get_logger("magnetar.kafka")


class GroupMirror:
    """Mirrors and adopts the offsets of the groups in one shard. It exists only while the namespace is replicated.

    Args:
        is_committing: Returns whether a group has a commit in progress that began before replication was enabled.
    """

    def __init__(self, broker: BrokerApi, groups: GroupShard, is_committing: Callable[[str], bool]) -> None:
        self._is_committing = is_committing
        self._broker = broker
        self._topics = broker.topics
        self._namespace = broker.settings.kafka_namespace
        self._groups = groups
        self._changed: dict[Key, set[int]] = {}
        """The shards whose offsets have changed and are not mirrored yet."""
        self._mirroring: dict[Key, set[int]] = {}
        self._mirrored: dict[Key, tuple[int, SubscriptionRecord | None]] = {}
        """The term of the last step, and the subscription that it used. None means that the group is not replicated."""
        self._locks: WeakValueDictionary[Key, asyncio.Lock] = WeakValueDictionary()
        self._task: asyncio.Task[None] | None = None
        self._has_warned = False
        self._reviewed_term = 0
        groups.on_offset = self._offset_changed

    def stop(self) -> None:
        self._groups.on_offset = None
        if self._task is not None:
            self._task.cancel()

    def _lock(self, key: Key) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())

    def _primary(self) -> GeoNamespace | None:
        record = self._topics.geo.of_topic(f"{self._namespace}/")
        return record if record is not None and record.is_primary else None

    def _offsets(self, key: Key, shard_ids: Iterable[int]) -> dict[int, GroupOffset]:
        known = self._groups.groups.get(key[0])
        return {} if known is None else {one: known.offsets[one] for one in shard_ids if one in known.offsets}

    # --- adopting ---

    async def adopt(self, group: str, topic: TopicRecord, term: int) -> None:
        """Makes sure that the group's offsets in a replicated topic belong to this term. Raises RpcError."""
        key = group, topic.topic
        if not self._is_adopted(key, topic, term):
            async with self._lock(key):
                if key in self._changed and not self._offsets(key, partition_shards(topic)):
                    await self._mirror(key)  # The offsets were deleted, so the subscription must not bring them back.
                await self._adopt(key, topic, term)

    def _is_adopted(self, key: Key, topic: TopicRecord, term: int) -> bool:
        mirrored_term, subscription = self._mirrored.get(key, (0, None))
        if mirrored_term == term and subscription is not None:
            return True
        offsets = self._offsets(key, partition_shards(topic))
        return bool(offsets) and all(offset.term == term for offset in offsets.values())

    async def _adopt(self, key: Key, topic: TopicRecord, term: int) -> None:
        if self._is_adopted(key, topic, term):
            return
        group, shard_ids = key[0], partition_shards(topic)
        is_compared = await self._is_compared(topic.topic)
        record = await self._topics.subscriptions.current(topic.topic, subscription_of(group))
        if record is None and not is_compared and not self._offsets(key, shard_ids):
            record = await self._create(key)
        positions = (
            []
            if record is None
            else await bounded_map(lambda one: self._broker.groups.move_cursor(record, one, 0), shard_ids)
        )
        await self._settled(group, shard_ids)
        stored = self._offsets(key, shard_ids)
        adopted = {shard_id: offset._replace(term=term) for shard_id, offset in stored.items()}
        # An offset without a term was committed while replication was off. It is newer than a subscription that this
        # cluster has kept from before, but not than a copy of the peer's.
        is_copy = record is not None and record.geo is not None and record.geo.is_copy
        kept_terms = (term,) if is_copy else (term, 0)
        for partition, (shard_id, position) in enumerate(zip(shard_ids, positions, strict=False)):
            if shard_id not in stored or stored[shard_id].term not in kept_terms:
                copied = GroupOffset(topic.topic, partition, position.offset, "", term=term)
                adopted[shard_id] = stamped(topic, shard_id, copied)
        if adopted:
            await self._groups.adopt(group, adopted, removes_members=record is not None)

    async def _is_compared(self, topic: str) -> bool:
        """Returns whether this cluster knows all groups that the former primary had in the topic."""
        primary = self._primary()
        if primary is not None and not primary.is_failover:
            return True
        return await self._broker.groups.is_exchanged(topic)

    async def _settled(self, group: str, shard_ids: Iterable[int]) -> None:
        """Waits for the commits that began before this term, which adopting would overwrite. Raises RpcError."""
        partitions = {(group, shard_id) for shard_id in shard_ids}
        for _ in range(SETTLE_CHECKS):
            if not self._is_committing(group) and partitions.isdisjoint(self._groups.unsettled()):
                return
            await asyncio.sleep(SETTLE_PAUSE_S)
        raise unavailable("a consumer group has offsets in an open transaction", retry_after_ms=RETRY_AFTER_MS)

    # --- mirroring ---

    async def review(self, *, skips_running: bool = False) -> None:
        """Mirrors all offsets that are not known to be mirrored in this term, or whose policy has changed.

        Args:
            skips_running: Whether to leave out the offsets that are being mirrored. Frequent reviews would otherwise
                start each step again before it has finished.
        """
        primary = self._primary()
        if primary is None:
            return
        async for group, known in in_slices(list(self._groups.groups.items())):
            for topic in sorted({offset.topic for offset in known.offsets.values()}):
                record = await self._find(topic)
                if skips_running and (group, topic) in self._mirroring:
                    continue
                if record is not None and not known.offsets.keys().isdisjoint(partition_shards(record)):
                    term, subscription = self._mirrored.get((group, topic), (0, None))
                    if (term, subscription is not None) != (primary.term, self.replicates(record, group)):
                        self._mirrored.pop((group, topic), None)
                        self._mark((group, topic), partition_shards(record))
        self._reviewed_term = primary.term

    @property
    def is_reviewed(self) -> bool:
        """Whether `unmirrored` includes the commits that a former coordinator has left."""
        primary = self._primary()
        return primary is not None and primary.term == self._reviewed_term

    def replicates(self, topic: TopicRecord, group: str) -> bool:
        """Returns whether the group fails over in this topic."""
        record, policy = self._topics.geo.of_topic(topic.topic), policy_of(topic, self._topics.policies.known)
        return (
            record is not None and topic.geo.is_linked and is_selected(group, policy.geo.geo_subscriptions, record.mode)
        )

    def _offset_changed(self, group: str, shard_id: int, topic: str) -> None:
        if self._primary() is not None:
            self._mark((group, topic), (shard_id,))

    def _mark(self, key: Key, shard_ids: Iterable[int]) -> None:
        self._changed.setdefault(key, set()).update(shard_ids)
        if self._task is None:
            self._task = self._groups.shard.log.tasks.keep_running(self._run, "mirror the offsets of consumer groups")

    async def _run(self) -> None:
        while self._changed:
            await asyncio.sleep(COLLECT_S)
            try:
                await self.flush()
                self._has_warned = False
            except Exception as error:
                if (refused := rpc_error_of(error)) is None:
                    raise
                if not self._has_warned:
                    self._has_warned = True
                    log.warning("cannot prepare consumer groups for a failover yet", problem=refused.message)
                await asyncio.sleep(RETRY_S)
        self._task = None

    def unmirrored(self) -> list[Key]:
        """Returns the groups and topics whose offsets are waiting to be mirrored, or are being mirrored."""
        return list({**self._changed, **self._mirroring})

    async def flush(self, group: str | None = None) -> None:
        """Mirrors the changed offsets of one group or of all groups. Raises RpcError or MetadataError."""

        async def step(key: Key) -> Exception | None:
            try:
                async with self._lock(key):
                    await self._mirror(key)
            except Exception as error:  # An unavailable topic must not hold back the others.
                return error
            return None

        keys = [key for key in self.unmirrored() if group in (None, key[0])]
        if error := next(filter(None, await bounded_map(step, keys)), None):
            raise error

    async def _mirror(self, key: Key) -> None:
        shard_ids = self._changed.pop(key, None)
        if shard_ids is None:
            return
        self._mirroring[key], before = shard_ids, self._mirrored.pop(key, (0, None))
        try:
            primary, topic = self._primary(), await self._find(key[1])
            if primary is not None and topic is not None:
                known = before[1] if before[0] == primary.term else None
                await self._mirror_in(primary.term, key, topic, shard_ids, known)
        except BaseException:
            self._changed.setdefault(key, set()).update(shard_ids)
            raise
        finally:
            del self._mirroring[key]

    async def _mirror_in(
        self, term: int, key: Key, topic: TopicRecord, shard_ids: Iterable[int], record: SubscriptionRecord | None
    ) -> None:
        partitions = partition_shards(topic)
        is_used = bool(self._offsets(key, partitions))
        if not is_used and set(shard_ids).isdisjoint(partitions):
            return  # Only offsets in a deleted topic were removed (rule 6).
        if not is_used or not self.replicates(topic, key[0]):
            if await self._read(key, term) is not None:
                await self._topics.subscriptions.delete(topic.topic, subscription_of(key[0]))
            if is_used:
                self._mirrored[key] = term, None
            return
        await self._adopt(key, topic, term)
        if record is None:
            record, shard_ids = await self._read(key, term) or await self._create(key), partitions
        if await self._move(key, topic, record, [one for one in shard_ids if one in partitions], term):
            await self._read(key, term)
            await self._topics.subscriptions.delete(topic.topic, record.name)
            record = await self._create(key)
            await self._move(key, topic, record, partitions, term)
        self._mirrored[key] = term, record

    async def _move(
        self, key: Key, topic: TopicRecord, record: SubscriptionRecord, shard_ids: Iterable[int], term: int
    ) -> bool:
        """Moves the cursors to the committed offsets. Returns whether a cursor was ahead of its offset."""

        async def move(shard_id: int) -> bool:
            found = self._offsets(key, (shard_id,)).get(shard_id)
            offset = 0
            if found is not None and found.term == term and found.offset > 0:
                offset = await surviving(self._broker, topic, shard_id, found)
            return (await self._broker.groups.move_cursor(record, shard_id, offset)).is_ahead

        return any(await bounded_map(move, shard_ids))

    async def _read(self, key: Key, term: int) -> SubscriptionRecord | None:
        """Reads the subscription, and confirms afterwards that this broker may still change it.

        A former coordinator or primary could otherwise write its outdated offsets into a subscription that its
        successor has just replaced.
        """
        record = await self._topics.subscriptions.current(key[1], subscription_of(key[0]))
        stored = await self._topics.geo.read_current(self._namespace)
        await self._groups.check_newest()
        if stored is None or stored.record.term != term:
            raise unavailable("the primary of the namespace has changed", retry_after_ms=RETRY_AFTER_MS)
        return record

    async def _create(self, key: Key) -> SubscriptionRecord:
        name = subscription_of(key[0])
        return await self._topics.subscriptions.open(key[1], name, SubscriptionType.STREAM, Anchor.EARLIEST)

    async def _find(self, topic: str) -> TopicRecord | None:
        return await find_topic(self._broker, topic)


async def find_topic(broker: BrokerApi, topic: str) -> TopicRecord | None:
    """Returns the record of a topic, or None if there is no such topic with partitions. Raises RpcError."""
    try:
        record = await broker.topics.get(topic)
    except RpcError as refused:
        if refused.reason != common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
            raise
        return None
    return record if record.partitions else None
