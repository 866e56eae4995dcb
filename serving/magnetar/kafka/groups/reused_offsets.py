"""Keeps groups from skipping the new messages that reuse offsets after a restore or an accepted loss.

1. An offset is stored with the restores and losses that preceded it (`metadata/model/restored_ends.py`). When it is
   read, it is lowered to the ends that the later ones left.
2. A member that kept running has its position in memory. At its next commit, the group's members are removed, so that
   they rejoin and read the lowered offsets. This is skipped if the member's connection has read that offset already,
   and for a restore if the member has joined since. A transactional producer commits on a connection of its own.
   A read does not count for a member that made the stored commit or was loaded from the log, because programs also
   read their offsets just to report them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.model.restored_ends import before_lost_tails, last_loss_epoch
from magnetar.runtime.bounded import bounded_map

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker

_BEYOND_ANY_END = 1 << 64


def stamped(topic: TopicRecord, shard_id: int, offset: GroupOffset) -> GroupOffset:
    """Returns the offset as one that follows all restores and losses so far."""
    if not (topic.restore_skips or topic.lost_tails):
        return offset
    return offset._replace(restore_skips=topic.restore_skips, loss_epoch=last_loss_epoch(topic.lost_tails, shard_id))


async def surviving(broker: Broker, topic: TopicRecord, shard_id: int, stored: GroupOffset) -> int:
    """Returns where the group resumes. Raises RpcError or MetadataError."""
    offset = before_lost_tails(topic.lost_tails, shard_id, stored.offset, stored.loss_epoch)
    skips_since = topic.restore_skips - stored.restore_skips
    return await broker.group_reports.surviving_offset(topic.topic, shard_id, offset, skips_since)


class ReusedOffsets:
    """Applies both rules to the requests of clients. Its coroutines raise RpcError or MetadataError."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._read: WeakKeyDictionary[KafkaConnection, dict[tuple[str, int], tuple[int, int]]] = WeakKeyDictionary()
        """For each group and shard id, the history that applied when the connection read the offset."""

    async def read(
        self, connection: KafkaConnection, group: str, topic: TopicRecord, offsets: Mapping[int, GroupOffset]
    ) -> dict[int, GroupOffset]:
        """Returns the stored offsets as the client should get them."""

        async def lowered(shard_id: int) -> tuple[int, GroupOffset]:
            stored = offsets[shard_id]
            offset = await surviving(self._broker, topic, shard_id, stored)
            self._read.setdefault(connection, {})[group, shard_id] = stamped(topic, shard_id, stored).history
            return shard_id, stored._replace(offset=offset)

        older = [shard_id for shard_id, one in offsets.items() if one.history < stamped(topic, shard_id, one).history]
        return dict(offsets) | dict(await bounded_map(lowered, older))

    def doubtful(
        self,
        connection: KafkaConnection,
        groups: GroupShard,
        group: str,
        member_id: str,
        offsets: Mapping[int, GroupOffset],
    ) -> dict[int, GroupOffset]:
        """Returns those offsets of a commit that may continue a position from before a restore or a loss."""
        known, read = groups.groups.get(group), self._read.get(connection, {})
        if known is None:
            return {}
        return {
            shard_id: new
            for shard_id, new in offsets.items()
            if known.offsets.get(shard_id, new).history < new.history
            and new.history != known.rewound.get(shard_id)
            and (
                new.history != read.get((group, shard_id))
                or member_id in (known.committers.get(shard_id), *known.inherited)
            )
            and (known.offsets[shard_id].loss_epoch < new.loss_epoch or member_id in known.inherited)
        }

    async def rewind(self, groups: GroupShard, group: str, member_id: str, doubtful: Mapping[int, GroupOffset]) -> None:
        """Removes the group's members if this one commits in a shard that reuses offsets."""
        known = groups.groups[group]
        stored = {shard_id: known.offsets[shard_id]._replace(offset=_BEYOND_ANY_END) for shard_id in doubtful}
        topics: dict[str, TopicRecord] = {}

        async def is_reused(shard_id: int) -> bool:
            topic = await self._broker.topics.get(stored[shard_id].topic)
            topics[topic.topic] = topic
            return await surviving(self._broker, topic, shard_id, stored[shard_id]) < _BEYOND_ANY_END

        if any(await bounded_map(is_reused, stored)) and member_id in known.core.members:
            known.inherited = ()
            known.rewound |= {
                shard_id: stamped(topics[one.topic], shard_id, one).history
                for shard_id, one in known.offsets.items()
                if one.topic in topics
            }
            groups.leave(group, [(one, None) for one in known.core.members])
