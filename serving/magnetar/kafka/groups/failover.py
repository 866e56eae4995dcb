"""Decides whether this cluster serves a consumer group, if the namespace of Kafka clients is geo-replicated.

A replicated group is served only at the primary. The standby responds with GROUP_AUTHORIZATION_FAILED, which is the
only error that makes every client report the problem instead of retrying. During a switch, commits wait, and then get
an error that clients retry. `mirror.py` describes how the offsets reach the other cluster.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import islice
from weakref import WeakKeyDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import group_of, subscription_of
from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.kafka.groups.authorization import CHECKED_MAX
from magnetar.kafka.groups.coordinator import Coordinator, GroupElsewhere, GroupsLoading
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.leftovers import is_local, may_have_leftovers
from magnetar.kafka.groups.mirror import GroupMirror, find_topic
from magnetar.kafka.protocol.apis import KafkaRequest
from magnetar.metadata.model.geo_records import GeoNamespace, GeoPhase
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError, unavailable
from magnetar.v1 import common_pb2
from magnetar.wire.names import is_name

REVIEW_S = 10.0
"""The interval at which the primary looks for offsets that it has not mirrored, such as those of idle groups."""

STATUS_S = 0.5
"""How long a status waits for a review. The groups that have had none in this term are then reported as unknown."""

ADOPT_S = 5.0
"""How long a request waits for a group's offsets in a new term."""

SWITCH_S = 3.0
"""How long a commit waits for the end of a switch. librdkafka retries a commit only twice, and without much delay."""

DRAIN_S = 5.0
DRAIN_PAUSE_S = 0.02


class GroupFailover:
    """Admits the requests of consumer groups, and has a GroupMirror for each shard of groups on this broker."""

    def __init__(self, broker: BrokerApi, coordinator: Coordinator) -> None:
        self._broker = broker
        self._coordinator = coordinator
        self._namespace = coordinator.namespace
        self._records = broker.topics.geo
        self._mirrors: WeakKeyDictionary[GroupShard, GroupMirror] = WeakKeyDictionary()
        self._commits = 0
        """The number of commits of replicated groups that have been admitted and have no response yet."""
        self._unreplicated: Counter[str] = Counter()
        """For each group, the commits in progress that began while the namespace was not replicated."""
        self._record_changed = asyncio.Event()
        self._adopted_term = 0
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._records.on_namespace.append(self._namespace_changed)
        self._namespace_changed(self._namespace)

    def stop(self) -> None:
        if self._namespace_changed in self._records.on_namespace:
            self._records.on_namespace.remove(self._namespace_changed)
        self._stop_work()

    def _stop_work(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
        for mirror in self._mirrors.values():
            mirror.stop()
        self._mirrors.clear()

    def _record(self) -> GeoNamespace | None:
        return self._records.of_topic(f"{self._namespace}/")

    def _is_switching(self) -> bool:
        record = self._record()
        return record is not None and record.phase is GeoPhase.DRAINING

    def _namespace_changed(self, namespace: str) -> None:
        if namespace != self._namespace:
            return
        self._record_changed.set()
        self._record_changed.clear()
        record = self._record()
        if record is None or not record.is_primary:
            self._stop_work()
        elif self._task is None:
            self._task = self._broker.tasks.every(
                REVIEW_S, self._review, "prepare consumer groups for a failover", at_once=True
            )

    async def _mirror(self, groups: GroupShard) -> GroupMirror:
        if groups not in self._mirrors:
            # The previous owner may have confirmed a switch that this broker's watch has not reported yet.
            await self._records.read_current(self._namespace)
            groups.shard.check_served()
        if groups not in self._mirrors:
            self._mirrors[groups] = GroupMirror(self._broker, groups, self._unreplicated.__contains__)
            groups.shard.on_released.append(lambda: self._released(groups))
        return self._mirrors[groups]

    def _released(self, groups: GroupShard) -> None:
        if (mirror := self._mirrors.pop(groups, None)) is not None:
            mirror.stop()

    # --- requests ---

    async def admit(self, groups: GroupShard, group: str, names: Iterable[str]) -> bool:
        """Waits until the group may use these topics, which are named without the namespace.

        Returns:
            Whether the group is replicated in one of the topics.

        Raises:
            GroupElsewhere: The group is served by the other cluster.
            GroupsLoading: The group's offsets in this term are not known yet.
        """
        if self._record() is None:
            return False
        try:
            async with asyncio.timeout(ADOPT_S):
                return await self._admit(groups, group, list(dict.fromkeys(names)))
        except GroupElsewhere:
            raise
        except Exception as error:
            if not isinstance(error, TimeoutError) and rpc_error_of(error) is None:
                raise
            groups.shard.check_served()
            raise GroupsLoading(groups.shard.shard_id) from None

    async def admit_member(self, groups: GroupShard, request: KafkaRequest, names: Iterable[str]) -> None:
        """Like `admit`, for those of a member's first CHECKED_MAX topics that the client may consume.

        The other topics are admitted when the member fetches their offsets.
        """
        if self._record() is not None:
            group, may_consume = request.body["group_id"], request.connection.shows_group
            own = (name for name in islice(names, CHECKED_MAX) if may_consume(group, f"{self._namespace}/{name}"))
            await self.admit(groups, group, own)

    async def _admit(self, groups: GroupShard, group: str, names: list[str]) -> bool:
        mirror = await self._mirror(groups)
        found = [await find_topic(self._broker, f"{self._namespace}/{name}") for name in names if is_name(name)]
        topics = [topic for topic in found if topic is not None and mirror.replicates(topic, group)]
        if topics:
            await self._records.confirm_standby(topics[0].topic)
        record = self._record()
        if record is None or not topics:
            return False
        if not record.is_primary:
            raise GroupElsewhere(group, record.peer)
        for topic in topics:
            await mirror.adopt(group, topic, record.term)
        if (after := self._record()) is None or after.term != record.term:
            raise GroupsLoading(groups.shard.shard_id)
        return True

    @asynccontextmanager
    async def committing(self, groups: GroupShard, group: str, names: Iterable[str]) -> AsyncIterator[int]:
        """Admits a change of offsets, and yields the term with which they must be stored. Raises like `admit`."""
        if self._record() is None:
            self._unreplicated[group] += 1
            try:
                yield 0
            finally:
                self._unreplicated[group] -= 1
                if not self._unreplicated[group]:
                    del self._unreplicated[group]
            return
        names = list(names)
        is_replicated = await self.admit(groups, group, names)
        if is_replicated and self._is_switching():
            with suppress(TimeoutError):
                async with asyncio.timeout(SWITCH_S):
                    await self._record_changed.wait()
            is_replicated = await self.admit(groups, group, names)
        if is_replicated and self._is_switching():
            raise GroupsLoading(groups.shard.shard_id)
        record = self._record()
        self._commits += is_replicated
        try:
            yield record.term if record is not None and record.is_primary else 0
        finally:
            self._commits -= is_replicated

    @asynccontextmanager
    async def deleting(self, groups: GroupShard, group: str, names: Iterable[str]) -> AsyncIterator[None]:
        """Admits a deletion of offsets, and mirrors it at once, so that no coordinator restores the offsets."""
        async with self.committing(groups, group, names):
            before = _partitions(groups, group)
            yield
            if may_have_leftovers(self._broker):
                await self._forget(group, {topic for topic, _ in before - _partitions(groups, group)})
            if (mirror := self._mirrors.get(groups)) is not None:
                await mirror.flush(group)

    async def _forget(self, group: str, topics: Iterable[str]) -> None:
        """Deletes the subscriptions that are left from an earlier replication, which would be adopted again."""
        gone = common_pb2.ERROR_REASON_SUBSCRIPTION_NOT_FOUND, common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
        for topic in sorted(topics):
            try:
                if is_local(self._broker, await self._broker.topics.get(topic)):
                    await self._broker.topics.subscriptions.delete(topic, subscription_of(group))
            except RpcError as refused:
                if refused.reason not in gone:
                    raise

    async def review_for_status(self) -> list[int]:
        """Reviews the groups of this broker, and returns the shards whose commits are mirrored or in `unmirrored`."""
        try:
            async with asyncio.timeout(STATUS_S):
                for groups in await self._coordinator.all_here():
                    await (await self._mirror(groups)).review(skips_running=True)
        except Exception as error:
            if not isinstance(error, TimeoutError) and rpc_error_of(error) is None:
                raise
        return [groups.shard.shard_id for groups, mirror in self._mirrors.items() if mirror.is_reviewed]

    def unmirrored(self) -> list[str]:
        return [topic for mirror in self._mirrors.values() for _, topic in mirror.unmirrored()]

    # --- in the background, and for a switch ---

    async def _review(self) -> None:
        for groups in await self._coordinator.all_here():
            await (await self._mirror(groups)).review()
        await self._adopt_all()

    async def _adopt_all(self) -> None:
        """Adopts the groups that no client has used in this term, so that tools list them and unused ones expire."""
        record = self._record()
        if record is None or record.term == self._adopted_term:
            return
        async for topic, _ in self._broker.topics.beginning_with(f"{self._namespace}/"):
            if topic.partitions and not topic.deleting:
                await self._adopt_groups(topic)
        self._adopted_term = record.term

    async def _adopt_groups(self, topic: TopicRecord) -> None:
        for subscription in await self._broker.topics.subscriptions.all(topic.topic, hidden=True):
            if (group := group_of(subscription.name)) is not None:
                try:
                    await self._coordinator.shard_id(group)
                    await self._admit(await self._coordinator.groups(group), group, [topic.topic.rpartition("/")[2]])
                except RpcError as refused:
                    if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                        raise

    async def drain(self, shard_id: int) -> None:
        groups = await self._coordinator.opened(shard_id)
        mirror = await self._mirror(groups)
        await self._records.read_current(self._namespace)
        try:
            async with asyncio.timeout(DRAIN_S):
                while self._commits:  # noqa: ASYNC110
                    await asyncio.sleep(DRAIN_PAUSE_S)
                # Groups that are not replicated go on committing, so each offset needs to be settled only once.
                unsettled = groups.unsettled()
                while unsettled := unsettled & groups.unsettled():  # noqa: ASYNC110
                    await asyncio.sleep(DRAIN_PAUSE_S)
        except TimeoutError:
            raise unavailable(
                "a Kafka consumer group has a commit or a transaction that has not finished",
                retry_after_ms=RETRY_AFTER_MS,
            ) from None
        await mirror.review()
        await mirror.flush()
        await groups.check_newest()


def _partitions(groups: GroupShard, group: str) -> set[tuple[str, int]]:
    """Returns the topic and the shard of each offset of a group."""
    known = groups.groups.get(group)
    return set() if known is None else {(offset.topic, shard_id) for shard_id, offset in known.offsets.items()}
