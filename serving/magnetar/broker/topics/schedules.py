"""This broker's handling of schedules, the topics in which scheduled messages wait until they are due.

The owner of a schedule's shard publishes the messages that are due. Shards normally open when a client uses them, but
no client is involved when a message becomes due. Brokers therefore open these shards themselves:

1. A shard without an owner, for example after a clean stop of all brokers, is opened at the next periodic sweep
   (`changes.py`).
2. A shard that this broker has claimed is opened once, to find out when its next message is due.
3. An idle shard is reopened a minute before its next message is due (`idle_shards.py`).
4. The idle shards of a replicated namespace are reopened when this cluster becomes its primary.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial

from magnetar.catalog.errors import rpc_error_of
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.layout import shard_of
from magnetar.catalog.replicated_subscriptions import shadow_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.metadata.model.geo_records import GeoPhase
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.metadata.store import MetadataError, MetadataUnavailable
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.served_shards import ServedShards
from magnetar.placement.shard_table import ServingState
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.scheduling.finished_messages import FinishedMessages
from magnetar.shard.scheduling.scheduler_task import EVER_US, Permit, SchedulerTask, ScheduleTarget
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.shard.subscriptions.lineage import ancestors
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import LINK, SCHEDULE_SUBSCRIPTION

TERM_S = 2.0
"""How long a scheduler waits for the peer's term before it starts without it."""

CLOSED = (ServingState.CLOSING, ServingState.IDLE)


class Schedules(ShardFeature):
    """Starts a scheduler for each schedule shard that this broker serves.

    Args:
        describe: Asks the owner of a shard, and returns None if it does not respond.
        exchange_term: Compares the term of a replicated namespace with that of its peer.

    Attributes:
        target: Publishes the messages that are due. If None, this broker leaves schedules untouched.
    """

    def __init__(
        self,
        *,
        served: ServedShards,
        ownership: Ownership,
        view: ClusterView,
        topics: TopicCatalog,
        now_us: Callable[[], int],
        describe: Callable[[pb.DescribeShardRequest], Awaitable[pb.DescribeShardResponse | None]],
        exchange_term: Callable[[str], Awaitable[None]],
    ) -> None:
        self._topics = topics
        self._geo = topics.geo
        self._exchange_term = exchange_term
        self.target: ScheduleTarget | None = None
        self._served = served
        self._ownership = ownership
        self._view = view
        self._now_us = now_us
        self._describe = describe
        self._idle: dict[int, int] = {}
        """The number of scheduled messages that are waiting in each idle shard."""
        self._shards: dict[str, tuple[int, ...]] = {}
        self._restoring: set[str] = set()

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        if topic.purpose is TopicPurpose.SCHEDULE and self.target is not None:
            task = SchedulerTask(
                shard.log,
                topic.source,
                self.target,
                self._now_us,
                partial(self._permit, shard),
                partial(self._prepare, shard),
                partial(self._ask_ancestors, shard) if shard.log.record.parents else None,
            )
            shard.log.removable = FinishedMessages(lambda: shard.log.cursors)
            shard.log.trimmer.is_pinned = partial(self._keeps_cancellations, shard)
            shard.work.attach(task)
            shard.on_cursor.append(lambda _name: task.follow_permit())
            task.start()

    def _keeps_cancellations(self, shard: ServedShard) -> bool:
        """Returns whether trimming would delete cancellations that a former peer needs if replication resumes.

        Only a bound can report trimmed messages (`shard/geo/ack_report.py`). A standby sends no bounds, and neither
        does a shard whose ancestors have waiting messages. Any shard can be merged with one that has such messages, and
        then be retired, so only the primary's sole shard is trimmed.
        """
        stored = self._geo.namespaces.get(namespace_of(shard.topic))
        if stored is None or stored.record.peer not in self._geo.peers:
            return False
        if shadow_of(SCHEDULE_SUBSCRIPTION) in shard.log.cursors:
            return False
        if (layout := self._topics.known_layout(shard.topic)) is None:
            return True
        is_alone = not shard.is_sealed and [one.shard_id for one in layout.shards] == [shard.shard_id]
        return bool(layout.geo.peer_origins) and not (is_alone and stored.record.is_primary)

    async def _ask_ancestors(self, shard: ServedShard) -> int:
        """Returns a time before which no message of an ancestor is due, which is 0 while one does not respond."""
        try:
            layout = await self._topics.layout_with(shard.topic, shard.shard_id)
            if shard_of(layout, shard.shard_id) is None:
                return 0
            ids = [one.shard_id for one in ancestors(layout, shard.shard_id)]
            return min(await bounded_map(partial(self._ask_due_time, shard.topic), ids), default=EVER_US)
        except Exception as error:
            if rpc_error_of(error) is None and not isinstance(error, ShardNotFound):
                raise
            return 0

    async def _ask_due_time(self, topic: str, shard_id: int) -> int:
        request = pb.DescribeShardRequest(topic=topic, shard_id=shard_id, subscriptions=[SCHEDULE_SUBSCRIPTION])
        if (response := await self._describe(request)) is None:
            return 0
        cursors = response.subscriptions[0].shards
        return min((one.none_due_before_us for one in cursors if one.HasField("none_due_before_us")), default=EVER_US)

    def _permit(self, shard: ServedShard) -> Permit:
        stored = self._geo.namespaces.get(namespace_of(shard.topic))
        if stored is None or LINK not in shard.log.cursors:
            return Permit.ALL
        role = stored.record
        if not role.is_primary:
            return Permit.NOTHING
        return Permit.FINISH if role.phase is GeoPhase.DRAINING else Permit.ALL

    async def _prepare(self, shard: ServedShard) -> Callable[[], int]:
        """Confirms the cluster's role. Returns a function for the offset below which the peer publishes messages."""
        namespace = namespace_of(shard.topic)
        if namespace not in self._geo.namespaces:
            return lambda: 0
        if LINK in shard.log.cursors:
            with suppress(RpcError, MetadataError, TimeoutError):
                async with asyncio.timeout(TERM_S):
                    await self._exchange_term(namespace)
        record = self._topics.known_layout(shard.topic)
        if record is None or record.geo.is_linked != (LINK in shard.log.cursors):
            record = (await self._topics.read(shard.topic)).record
        before_us = record.geo.held_before_us
        offset = await shard.log.offset_at(before_us) if before_us else 0

        def held_below() -> int:
            known = self._topics.known_layout(shard.topic) or record
            has_peer = self._geo.namespaces[namespace].record.peer in self._geo.peers
            return offset if has_peer and known.geo.held_before_us else 0

        return held_below

    def role_changed(self, namespace: str) -> list[int]:
        """Applies a namespace's new record to its schedulers. Returns the closed shards that have to be reopened."""
        for shard in self._served:
            if (task := shard.work.find(SchedulerTask)) is not None and namespace_of(shard.topic) == namespace:
                task.follow_permit()
        role = self._geo.namespaces[namespace].record
        if role.is_enabled and not role.is_primary:
            return []
        shards = [one for topic, ids in self._shards.items() if namespace_of(topic) == namespace for one in ids]
        return [shard_id for shard_id in shards if self._served.state(shard_id) in CLOSED]

    def saw(self, topic: str, record: TopicRecord | None) -> bool:
        """Notes a topic's current record, which is None if the topic was deleted.

        Returns whether the restore of a schedule has finished. Its shards then have messages, but no owner.
        """
        was_restoring = topic in self._restoring
        self._restoring.discard(topic)
        self._shards.pop(topic, None)
        if record is None or record.purpose is not TopicPurpose.SCHEDULE or record.deleting:
            return False
        if record.restoring:
            self._restoring.add(topic)
            return False
        self._shards[topic] = tuple(shard.shard_id for shard in record.shards)
        return was_restoring

    def exists(self, schedule: str) -> bool:
        return schedule in self._shards

    async def open_unowned(self) -> None:
        """Opens the unowned schedule shards for which this broker is preferred. The next sweep retries failures."""

        async def one(shard_id: int) -> None:
            with suppress(RpcError, ShardNotFound, MetadataUnavailable):
                await self._served.open(shard_id)

        known = [shard_id for shards in self._shards.values() for shard_id in shards]
        await asyncio.gather(*(one(shard_id) for shard_id in known if self._should_open(shard_id)))

    def _should_open(self, shard_id: int) -> bool:
        if self._ownership.session is None or self._view.recorded_owner(shard_id) is not None:
            return False
        return self._ownership.preferred(shard_id) is None

    # --- for metrics and health checks ---

    def closing_idle(self, shard: ServedShard) -> None:
        """Called when a shard is closed as idle because none of its messages is due soon."""
        if (task := shard.work.find(SchedulerTask)) is not None:
            self._idle[shard.shard_id] = task.messages

    def _tasks(self) -> Iterator[SchedulerTask]:
        return (task for shard in self._served if (task := shard.work.find(SchedulerTask)) is not None)

    @property
    def messages(self) -> int:
        """The number of scheduled messages that wait in this broker's shards."""
        for shard_id in [one for one in self._idle if self._served.state(one) not in CLOSED]:
            del self._idle[shard_id]
        return sum(task.messages for task in self._tasks()) + sum(self._idle.values())

    @property
    def late_s(self) -> float:
        return max((task.late_s for task in self._tasks()), default=0.0)


def refused_messages(served: ServedShards) -> Iterator[pb.RefusedMessages]:
    """Yields reports of scheduled messages that are due but that their topic rejects."""
    for shard in served:
        if (task := shard.work.find(SchedulerTask)) is not None and (refused := task.refused()):
            offset, problem = next(iter(refused.items()))
            yield pb.RefusedMessages(
                topic=shard.topic, messages=len(refused), problem=f"message {shard.shard_id}:{offset}: {problem}"
            )
