"""Reports the members, offsets and lag of the consumer groups that this broker coordinates.

Unlike a native subscription, a group has no cursor in the shards that it consumes, so the shards' owners cannot compute
its lag. To compute the metrics, the group's coordinator queries the owners of those shards.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.groups import Backlog
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.consumer_protocol import assigned_partitions
from magnetar.kafka.groups.coordinator import Coordinator
from magnetar.kafka.groups.events import MemberRecord
from magnetar.kafka.groups.group_shard import ServedGroup
from magnetar.kafka.protocol.slices import in_slices
from magnetar.node.rpc import RpcError
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2, metadata_pb2

MEASURE_S = 30.0
"""The interval between two lag measurements."""
LEFT_US = 6 * 3600 * 1_000_000
"""How long a group's lag is measured after its last member left.

The lag still matters if the consumers have crashed, but not if they have left for good.
"""


class GroupLag:
    """Describes consumer groups for operators, and periodically measures their lag."""

    def __init__(self, broker: BrokerApi, coordinator: Coordinator) -> None:
        self._broker = broker
        self._coordinator = coordinator
        self._task: asyncio.Task[None] | None = None
        self.backlogs: dict[tuple[str, str], Backlog] = {}

    def start(self) -> None:
        self._task = self._broker.tasks.every(MEASURE_S, self.measure, "measure the lag of consumer groups")

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def report(self, topic: str, name: str) -> Sequence[pb.SubscriptionDescription]:
        """Describes the groups that use the topic and that this broker coordinates.

        If `name` is not empty, describes only that group. Raises RpcError.
        """
        try:
            shards = [await self._coordinator.groups(name)] if name else await self._coordinator.all_here()
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                raise
            # Another broker coordinates the group. The caller queries every broker, so that broker reports it.
            return ()
        layout = partition_shards(await self._broker.topics.get(topic))
        found = [
            described(SeenGroup(group, served), topic, layout)
            for shard in shards
            async for group, served in in_slices(list(shard.groups.items()))
            if name in ("", group)
        ]
        return [one for one in found if one.shards or one.consumers]

    async def names(self) -> Sequence[pb.SubscriptionMatch]:
        """Lists the groups that this broker coordinates, once for each topic in which they have committed offsets."""
        return [
            pb.SubscriptionMatch(subscription=name, topic=topic, kafka=True)
            for shard in await self._coordinator.all_here()
            async for name, group in in_slices(list(shard.groups.items()))
            for topic in {offset.topic for offset in group.offsets.values()}
        ]

    async def measure(self) -> None:
        """Measures the lag of the groups that have members or recently had members."""
        by_topic: dict[str, list[SeenGroup]] = defaultdict(list)
        for shard in self._coordinator.loaded():
            async for name, group in in_slices(list(shard.groups.items())):
                if group.core.members or (group.offsets and shard.unused_us(group) < LEFT_US):
                    seen = SeenGroup(name, group)
                    for topic in {offset.topic for offset in seen.offsets.values()}:
                        by_topic[topic].append(seen)
        lags: dict[tuple[str, str], Backlog] = {}
        for topic, groups in by_topic.items():
            try:
                layout = partition_shards(await self._broker.topics.get(topic))
            except RpcError:
                continue  # The topic was deleted.
            reports = [described(group, topic, layout) for group in groups]
            await self._broker.groups.measure(topic, reports)
            lags |= {(topic, report.subscription): self._lag(report) for report in reports if report.backlog_messages}
        self.backlogs = lags

    def _lag(self, report: pb.SubscriptionDescription) -> Backlog:
        oldest_us = self._coordinator.now_us() - round(report.oldest_age_s * 1e6)
        return Backlog(report.backlog_messages, report.backlog_bytes, oldest_us)


class SeenGroup:
    """A snapshot of a group. The members' assignments are parsed once for all of the group's topics."""

    def __init__(self, name: str, group: ServedGroup) -> None:
        self.name = name
        self.offsets = {shard_id: one for shard_id, one in group.offsets.items() if one.offset >= 0}
        """Clients may commit a negative offset, which means that the group has no position."""
        self.consumers: dict[str, list[tuple[int, MemberRecord]]] = defaultdict(list)
        """The assigned partitions of each topic, each with the member that consumes it."""
        record = group.core.record()
        for member in record.members:
            for topic, partitions in assigned_partitions(record, member.assignment).items():
                self.consumers[topic] += [(partition, member) for partition in partitions]


def described(group: SeenGroup, topic: str, layout: Sequence[int]) -> pb.SubscriptionDescription:
    """Describes the group's state in one topic. `layout` lists the topic's shard ids in partition order."""
    consumers = [
        pb.ConsumerDescription(
            consumer=member.instance_id or member.member_id,
            shard_id=layout[partition],
            active=True,
            client=f"{member.client_id} {member.client_host.removeprefix('/')}",
        )
        for partition, member in group.consumers.get(topic.rpartition("/")[2], ())
        if 0 <= partition < len(layout)
    ]
    # Every message of a partition without an offset counts, because the group has confirmed none of them.
    is_reader = consumers or not group.offsets.keys().isdisjoint(layout)
    floors = {one: group.offsets[one].offset if one in group.offsets else 0 for one in layout if is_reader}
    uncommitted = [one for one in floors if one not in group.offsets]
    return pb.SubscriptionDescription(
        subscription=group.name,
        type=metadata_pb2.SUBSCRIPTION_TYPE_KAFKA,
        shards=[pb.CursorDescription(shard_id=shard_id, floor=floor) for shard_id, floor in floors.items()],
        consumers=consumers,
        waiting_for=[_uncommitted(uncommitted)] if uncommitted else [],
    )


def _uncommitted(shards: Sequence[int]) -> str:
    which = f"shard {shards[0]}" + (f" and {len(shards) - 1} more" if shards[1:] else "")
    return f"{which}: no offset is committed, so all stored messages count as backlog"
