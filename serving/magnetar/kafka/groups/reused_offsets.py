"""Keeps groups from skipping the new messages that reuse offsets after a restore or an accepted loss.

1. An offset is stored with the restores and losses that preceded it (`metadata/model/restored_ends.py`). When it is
   read, it is lowered to the ends that the later ones left.
2. A member that kept running has its position in memory. A group is therefore stored with the leader epochs in which
   its members began to read. The first join, heartbeat or commit that finds a higher epoch removes all members, so that
   they rejoin and read the lowered offsets.
3. Before it rejoins, a removed member may commit without its member id, which an empty group accepts. Such a commit is
   recognised by its connection, and refused.
"""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from weakref import WeakKeyDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.kafka.groups.authorization import CHECKED_MAX, topics_of
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.protocol.apis import KafkaConnection, KafkaRequest
from magnetar.metadata.model.leader_epochs import raised_epochs
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.restored_ends import before_lost_tails, last_loss_epoch
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import common_pb2
from magnetar.wire.names import is_name

LOOKUP_S = 0.5
"""How long a join or a heartbeat waits for the records of its topics. A later request checks the missing ones."""


def stamped(topic: TopicRecord, shard_id: int, offset: GroupOffset) -> GroupOffset:
    """Returns the offset as one that follows all restores and losses so far."""
    if not (topic.restore_skips or topic.lost_tails):
        return offset
    return offset._replace(restore_skips=topic.restore_skips, loss_epoch=last_loss_epoch(topic.lost_tails, shard_id))


async def surviving(broker: BrokerApi, topic: TopicRecord, shard_id: int, stored: GroupOffset) -> int:
    """Returns where the group resumes. Raises RpcError or MetadataError."""
    offset = before_lost_tails(topic.lost_tails, shard_id, stored.offset, stored.loss_epoch)
    skips_since = topic.restore_skips - stored.restore_skips
    return await broker.groups.surviving_offset(topic.topic, shard_id, offset, skips_since)


async def resumed(broker: BrokerApi, topic: TopicRecord, offsets: Mapping[int, GroupOffset]) -> dict[int, GroupOffset]:
    """Returns stored offsets as clients get them. Raises RpcError or MetadataError."""

    async def lowered(shard_id: int) -> tuple[int, GroupOffset]:
        return shard_id, offsets[shard_id]._replace(offset=await surviving(broker, topic, shard_id, offsets[shard_id]))

    older = [shard_id for shard_id, one in offsets.items() if one.history < stamped(topic, shard_id, one).history]
    return dict(offsets) | dict(await bounded_map(lowered, older))


class StaleMembers:
    """Applies rules 2 and 3 to the requests of clients."""

    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._removed: WeakKeyDictionary[KafkaConnection, str] = WeakKeyDictionary()
        """The group that did not know the member whose id the connection sent last."""
        self._absent: WeakKeyDictionary[KafkaConnection, set[str]] = WeakKeyDictionary()
        """The topics that were not found for the connection, and are not read again at each of its heartbeats."""

    async def check_member(self, request: KafkaRequest, groups: GroupShard, names: Iterable[str]) -> dict[int, int]:
        """Checks a join or a heartbeat for these topics. Returns their epochs, with which a new group must begin."""
        topics = await self._look_up(request, [name for name in islice(names, CHECKED_MAX) if is_name(name)])
        groups.shard.check_served()
        return self._check(request, groups, topics, is_reading=False)

    def check_commit(self, request: KafkaRequest, groups: GroupShard, topics: Iterable[TopicRecord]) -> bool:
        """Checks a commit whose offsets were stamped with these records. Returns False if rule 3 refuses it."""
        group, member_id = request.body["group_id"], request.body.get("member_id")
        epochs = self._check(request, groups, topics, is_reading=_is_member(groups, group, member_id))
        return bool(member_id) or not epochs or self._removed.get(request.connection) != group

    def forget(self, connection: KafkaConnection) -> None:
        """Notes that the client has given up its positions, because it joins or leaves."""
        self._removed.pop(connection, None)

    def _check(
        self, request: KafkaRequest, groups: GroupShard, topics: Iterable[TopicRecord], *, is_reading: bool
    ) -> dict[int, int]:
        group, member_id = request.body["group_id"], request.body.get("member_id")
        known = groups.groups.get(group)
        epochs: dict[int, int] = {}
        truncated: set[str] = set()
        for topic in topics:
            for shard_id, epoch in raised_epochs(topic).items():
                epochs[shard_id] = epoch
                if known is not None and epoch > known.leader_epochs.get(shard_id, 0):
                    known.leader_epochs[shard_id] = epoch
                    truncated.add(topic.topic.rpartition("/")[2])
        if known is not None and truncated and (is_reading or not truncated.isdisjoint(topics_of(known.core))):
            groups.leave(group, [(one, None) for one in known.core.members])
        if member_id and not _is_member(groups, group, member_id):
            self._removed[request.connection] = group
        return epochs

    async def _look_up(self, request: KafkaRequest, names: list[str]) -> list[TopicRecord]:
        catalog, connection, group = self._broker.topics, request.connection, request.body["group_id"]
        topics = [f"{self._broker.settings.kafka_namespace}/{name}" for name in names]
        found = {topic: catalog.known_layout(topic) for topic in topics if connection.shows_group(group, topic)}
        absent = self._absent[connection] = self._absent.get(connection, set()) & found.keys()

        async def read(topic: str) -> None:
            try:
                found[topic] = await catalog.get(topic)
            except RpcError as refused:
                if refused.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND:
                    absent.add(topic)

        if missing := [topic for topic, record in found.items() if record is None and topic not in absent]:
            with suppress(TimeoutError, MetadataError):
                async with asyncio.timeout(LOOKUP_S):
                    await bounded_map(read, missing)
        return [record for record in found.values() if record is not None]


def _is_member(groups: GroupShard, group: str, member_id: str | None) -> bool:
    return group in groups.groups and member_id in groups.groups[group].core.members
