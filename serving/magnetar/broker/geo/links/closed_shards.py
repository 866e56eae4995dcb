"""Opens the closed shards that have something to send to the peer. No client would open them for that.

1. A shard that this broker closes as idle is remembered with its unsent messages. It is opened again when sending
   becomes possible. Until then it needs no memory for a log, and no calls are made for it.
2. For any other closed shard of a replicated topic, one broker reads the shard's record: the owner, or the broker that
   the shard's id maps to if it has no live owner. The shard is opened unless its record shows that nothing is unsent.
   This covers restarts, failed brokers, and idle topics whose replication has just begun.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from magnetar.broker.stats.idle_description import inline_cursors
from magnetar.broker.stats.shard_owners import OwningBroker
from magnetar.catalog.geo_records import namespace_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.cluster.shards import ShardMetadata, ShardNotFound
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.shard.geo.link_task import LinkStatus, can_send
from magnetar.wire.names import LINK, SHADOW_PREFIX

CHECKED_PER_PASS = 200
"""The maximum number of shards whose records one pass reads, and that it opens."""

SORTED_PER_PASS = 5_000
"""The maximum number of shards that one pass considers. Most of them belong to other brokers."""


class IdleShard(NamedTuple):
    """A shard as it was when this broker closed it as idle."""

    link_id: int
    is_waiting: bool
    status: LinkStatus


class ClosedShards:
    """Knows the shards of all replicated topics, and opens those that are this broker's to open.

    Args:
        may_send: Returns whether a namespace's links can send now.
        on_work: Called when `open_due` has something to do.
    """

    def __init__(
        self,
        broker: OwningBroker,
        topics: TopicCatalog,
        records: ClusterRecords,
        may_send: Callable[[str], bool],
        on_work: Callable[[], None],
    ) -> None:
        self._broker = broker
        self._topics = topics
        self._records = records
        self._may_send = may_send
        self._on_work = on_work
        self._linked: dict[str, TopicRecord] = {}
        self._topic_of: dict[int, str] = {}
        self._listed: set[str] = set()
        """The namespaces whose topics were listed. The watch reports later changes."""
        self._idle: dict[int, IdleShard] = {}
        self._to_check: dict[int, None] = {}
        self._has_failed = False
        broker.view.on_owner_change(self.check)
        broker.view.on_broker_change(lambda: self.check(self._topic_of))
        topics.on_gap.append(self._changes_missed)

    @property
    def has_work(self) -> bool:
        return bool(self._to_check or self._unlisted())

    def waiting(self) -> Iterator[tuple[str, LinkStatus]]:
        """Yields the topic and status of each idle shard that has unsent messages."""
        for shard_id, idle in self._idle.items():
            if idle.status.unsent_messages and self._is_idle_here(shard_id):
                yield self._topic_of[shard_id], idle.status

    # --- events ---

    def check(self, shards: Iterable[int]) -> None:
        """Has the next pass examine those of the shards that belong to replicated topics."""
        if found := [shard_id for shard_id in shards if shard_id in self._topic_of] if self._topic_of else []:
            self._to_check |= dict.fromkeys(found)
            self._on_work()

    def check_waiting(self) -> None:
        """Has the next pass examine the idle shards with unsent work, because sending may have become possible."""
        self.check([shard_id for shard_id, idle in self._idle.items() if idle.is_waiting])

    def closing_idle(self, shard_id: int, idle: IdleShard) -> None:
        if shard_id in self._topic_of:
            self._idle[shard_id] = idle

    def opened(self, shard_id: int) -> None:
        self._idle.pop(shard_id, None)

    def topic_changed(self, topic: str, record: TopicRecord | None) -> None:
        before = self._linked.pop(topic, None)
        shards = [] if record is None or record.is_hidden or not record.geo.is_linked else record.shards
        current = {shard.shard_id: topic for shard in shards}
        for shard in () if before is None else before.shards:
            if shard.shard_id not in current:
                del self._topic_of[shard.shard_id]
                self._idle.pop(shard.shard_id, None)
                self._to_check.pop(shard.shard_id, None)
        if record is not None and current:
            self._linked[topic] = record
            self._topic_of |= current
            self.check(current if before is None or before.geo != record.geo else current.keys() - _ids(before))

    def _changes_missed(self) -> None:
        self._listed.clear()
        self.check(self._topic_of)
        self._on_work()

    # --- opening ---

    async def open_due(self) -> bool:
        """Examines some of the shards that may have changed. Returns False if anything failed and has to be retried."""
        if self._broker.ownership.session is None:
            return False
        self._has_failed = False
        try:
            for namespace in self._unlisted():
                await self._list(namespace)
        except MetadataError:
            return False
        due: list[int] = []
        for shard_id in list(islice(self._to_check, SORTED_PER_PASS)):
            del self._to_check[shard_id]
            if self._broker.served.is_busy(shard_id) or self._is_examined_here(shard_id):
                due.append(shard_id)
                if len(due) == CHECKED_PER_PASS:
                    break
            else:
                self._idle.pop(shard_id, None)
        for shard_id, is_done in zip(due, await bounded_map(self._examine, due), strict=True):
            if not is_done and shard_id in self._topic_of:
                self._to_check[shard_id] = None
        return not self._has_failed

    def _unlisted(self) -> list[str]:
        namespaces = self._topics.geo.namespaces.items()
        return [name for name, stored in namespaces if stored.record.is_enabled and name not in self._listed]

    async def _list(self, namespace: str) -> None:
        """Reads the namespace's topics. A record that the watch reports in the meantime is newer, and is kept."""
        before = dict(self._linked)
        self._listed.add(namespace)
        try:
            found = {record.topic: record async for record, _ in self._topics.beginning_with(namespace + "/")}
        except MetadataError:
            self._listed.discard(namespace)
            raise
        for topic in [*found, *(one for one in before if namespace_of(one) == namespace and one not in found)]:
            if self._linked.get(topic) is before.get(topic):
                self.topic_changed(topic, found.get(topic))

    async def _examine(self, shard_id: int) -> bool:
        """Opens the shard if that is necessary. Returns False if the shard has to be examined again."""
        served, topic = self._broker.served, self._linked.get(self._topic_of.get(shard_id, ""))
        if topic is None or served.get(shard_id) is not None:
            return True
        if served.is_busy(shard_id):
            return False
        if not self._is_examined_here(shard_id):
            return True
        try:
            idle = self._idle.get(shard_id)
            if idle is not None and idle.link_id == topic.geo.link_id and self._is_idle_here(shard_id):
                must_open = idle.is_waiting and can_send(topic) and self._may_send(namespace_of(topic.topic))
            else:
                metadata = await self._records.shard(shard_id)
                must_open = metadata is not None and may_have_unsent(metadata, topic.geo.link_id)
            if must_open:
                await served.open(shard_id)
        except ShardNotFound:
            return True
        except RpcError, MetadataError:
            self._has_failed = True
            return False
        return True

    def _is_idle_here(self, shard_id: int) -> bool:
        return bool(self._broker.served.unused_epoch(shard_id))

    def _is_examined_here(self, shard_id: int) -> bool:
        ownership, owner = self._broker.ownership, self._broker.view.owner(shard_id)
        return ownership.preferred(shard_id) is None if owner is None else owner.owner == ownership.session


def may_have_unsent(metadata: ShardMetadata, link_id: int) -> bool:
    """Returns whether a closed shard may have messages or acknowledgements that the peer lacks."""
    record = metadata.record
    if not (record.segments or record.pages or record.archive):
        return False
    cursors = None if metadata.ledgers or (record.pages and not record.segments) else inline_cursors(record)
    link = None if cursors is None else cursors.get(LINK)
    if cursors is None or link is None or link.subscription_id != link_id:
        return True
    end = record.segments[-1].end_offset if record.segments else record.start_offset
    shadows = [(cursor, cursors.get(SHADOW_PREFIX + name)) for name, cursor in cursors.items()]
    return link.floor < end or any(shadow and shadow.backlog(end) > one.backlog(end) for one, shadow in shadows)


def _ids(topic: TopicRecord) -> set[int]:
    return {shard.shard_id for shard in topic.shards}
