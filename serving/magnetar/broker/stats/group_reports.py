"""Describes Kafka consumer groups, which operators see alongside the subscriptions of a topic.

A group's coordinator knows its members and offsets, and the owner of each shard knows the backlog at an offset.
"""

from collections import defaultdict
from collections.abc import Sequence

from magnetar.broker.stats.reports import BrokerReports
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.broker_api.groups import GroupHooks
from magnetar.catalog.errors import operation_refused, subscription_not_found, topic_name
from magnetar.catalog.internal_topics import KAFKA_GROUP_SHARDS, KAFKA_GROUPS
from magnetar.catalog.topics import TopicCatalog
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import admin_pb2 as pb


class GroupReports:
    """Collects descriptions of consumer groups from all brokers. `own` has those that this broker coordinates."""

    def __init__(self, topics: TopicCatalog, owners: ShardOwners, reports: BrokerReports, own: GroupHooks) -> None:
        self.own = own
        self._topics = topics
        self._owners = owners
        self._reports = reports

    @rpc("ReportGroups", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_groups(self, request: pb.ReportGroupsRequest, _context: Context) -> pb.ReportGroupsResponse:
        if request.names_only:
            return await self._report_names()
        return await self._report(topic_name(request.topic), request.group)

    async def _report(self, topic: str, group: str) -> pb.ReportGroupsResponse:
        before = self.own.coordinated()
        groups = await self.own.describe(topic, group)
        return pb.ReportGroupsResponse(groups=groups, coordinated=before & self.own.coordinated())

    async def _report_names(self) -> pb.ReportGroupsResponse:
        return pb.ReportGroupsResponse(names=await self.own.names())

    async def names(self) -> tuple[list[pb.SubscriptionMatch], list[str]]:
        """Returns every group once for each of its topics, and the brokers that did not report their groups."""
        if await self._topics.find(KAFKA_GROUPS) is None:
            return [], []
        request = pb.ReportGroupsRequest(names_only=True)
        reports = await self._reports.collect("ReportGroups", request, self._report_names)
        names = [name for report in reports.values() if not isinstance(report, RpcError) for name in report.names]
        return names, sorted(broker for broker, report in reports.items() if isinstance(report, RpcError))

    async def of_topic(self, topic: str, *, open_only: bool = False) -> list[pb.SubscriptionDescription]:
        """Returns the groups that have offsets in the topic or members consuming it, from coordinators that respond."""
        return (await self._ask(topic, open_only=open_only))[0]

    async def find(self, topic: str, group: str, *, open_only: bool = False) -> pb.SubscriptionDescription | None:
        """Returns the group, or None if no group of this name uses the topic. Raises RpcError if that is uncertain."""
        groups, problem = await self._ask(topic, group, ages=True, open_only=open_only)
        if groups:
            return groups[0]
        if problem is not None:
            raise unavailable(f"a broker did not report its consumer groups: try again (cause=`{problem.message}`)")
        return None

    async def offsets(self, topic: str) -> dict[str, dict[int, int]] | None:
        """Returns each group's offsets in the topic, by shard, or None if a group may be missing. Raises RpcError."""
        stored = await self._topics.find(KAFKA_GROUPS)
        if stored is None:
            return {} if await self._topics.is_gone(KAFKA_GROUPS) else None
        request = pb.ReportGroupsRequest(topic=topic)
        reports = await self._reports.collect("ReportGroups", request, lambda: self._report(topic, ""))
        found = [report for report in reports.values() if not isinstance(report, RpcError)]
        # A coordinator that is being replaced is in no report.
        if len({shard_id for report in found for shard_id in report.coordinated}) < KAFKA_GROUP_SHARDS:
            return None
        groups = (group for report in found for group in report.groups)
        return {group.subscription: {one.shard_id: one.floor for one in group.shards} for group in groups}

    async def no_subscription(self, topic: str, name: str) -> RpcError:
        """Returns the error for an admin request on a missing subscription.

        If the name belongs to a Kafka consumer group, the error says so.
        """
        if await self.find(topic, name) is None:
            return subscription_not_found(topic, name)
        return operation_refused(
            f"this is a consumer group of Kafka clients: view it with `magnetar subscriptions describe {topic} "
            f"{name}`, and change it with `magnetar subscriptions reset-offsets` or a Kafka tool such as "
            f"kafka-consumer-groups (topic=`{topic}` group=`{name}`)"
        )

    async def _ask(
        self, topic: str, group: str = "", *, ages: bool = False, open_only: bool = False
    ) -> tuple[list[pb.SubscriptionDescription], RpcError | None]:
        if await self._topics.find(KAFKA_GROUPS) is None:
            return [], None  # No Kafka client has used the cluster.
        await self._topics.get(topic)
        request = pb.ReportGroupsRequest(topic=topic, group=group)
        reports = await self._reports.collect("ReportGroups", request, lambda: self._report(topic, group))
        groups: list[pb.SubscriptionDescription] = []
        problem = None
        for report in reports.values():
            if isinstance(report, RpcError):
                problem = report
            else:
                groups += report.groups
        await self.measure(topic, groups, ages=ages, open_only=open_only)
        return sorted(groups, key=lambda one: one.subscription), problem

    async def measure(
        self, topic: str, groups: Sequence[pb.SubscriptionDescription], *, ages: bool = False, open_only: bool = False
    ) -> None:
        """Adds the backlog at each offset to the descriptions. With `ages`, reads messages to get exact ages."""
        positions: dict[int, list[tuple[pb.SubscriptionDescription, pb.CursorDescription]]] = defaultdict(list)
        for group in groups:
            for cursor in group.shards:
                positions[cursor.shard_id].append((group, cursor))
        requests = [
            pb.DescribeShardRequest(
                topic=topic,
                shard_id=shard_id,
                positions=[cursor.floor for _, cursor in asked],
                ages=ages,
                open_only=open_only,
            )
            for shard_id, asked in positions.items()
        ]
        responses = await bounded_map(self._owners.describe, requests)
        for (shard_id, asked), response in zip(positions.items(), responses, strict=True):
            for number, (group, cursor) in enumerate(asked):
                if response is None or number >= len(response.positions):
                    missing = f"shard {shard_id}: its owner does not respond, so its messages are not counted"
                    group.waiting_for.append(missing)
                    continue
                cursor.CopyFrom(response.positions[number])
                group.backlog_messages += cursor.backlog_messages
                group.backlog_bytes += cursor.backlog_bytes
                group.oldest_age_s = max(group.oldest_age_s, response.ages_s[number])
