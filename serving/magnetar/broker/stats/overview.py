"""Admin handlers that look across all topics: storage usage, the subscription search, and the details of a broker.

They read records and ask brokers for what they have in memory. They open no shard of a user's topic.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from heapq import nlargest, nsmallest

from magnetar.broker.server.limits import page_size
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.open_ledgers import OpenLedgers, bytes_on
from magnetar.broker.stats.reports import BrokerReports
from magnetar.catalog.errors import operation_refused
from magnetar.catalog.internal_topics import is_internal
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import ShardRecord
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context
from magnetar.node.settings import BrokerSettings
from magnetar.v1 import admin_pb2 as pb
from magnetar.wire.names import is_hidden

SHOWN_DEFAULT = 20
SHOWN_MAX = 1_000

TEXT_SETTINGS = frozenset({"cluster", "rack", "kafka_namespace"})
"""The only text settings that are reported.

The remaining text settings contain paths and URLs, which may be confidential.
"""


class OverviewAdmin:
    """Handles the requests. `own_loads` returns this broker's loads, with recent rates if its argument is True."""

    def __init__(
        self,
        settings: BrokerSettings,
        records: ClusterRecords,
        keyspace: Keyspace,
        reports: BrokerReports,
        open_ledgers: OpenLedgers,
        groups: GroupReports,
        own_loads: Callable[[bool], Awaitable[pb.ReportLoadsResponse]],
    ) -> None:
        self._settings = settings
        self._records = records
        self._keyspace = keyspace
        self._reports = reports
        self._open_ledgers = open_ledgers
        self._groups = groups
        self._own_loads = own_loads

    @rpc("DescribeUsage", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def describe_usage(self, request: pb.DescribeUsageRequest, _context: Context) -> pb.DescribeUsageResponse:
        bookie, keys = request.bookie_id, self._keyspace
        known = {keys.parse_cookie(item.key) async for item in self._records.under(keys.cookies_prefix())}
        if bookie and bookie not in known:
            raise operation_refused(f"no bookie has this id: see `magnetar bookies list` (bookie=`{bookie[:255]}`)")
        shards, silent = await self._open_ledgers.bytes_by_shard(bookie)
        async for ledger in self._records.closed_ledgers():
            shards[ledger.record.shard_id] += bytes_on(ledger.record.bytes_held(), bookie)
        topics = Counter[str]()
        async for record in self._records.shards():
            if isinstance(record, ShardRecord) and shards[record.shard_id] and not is_internal(record.topic):
                topics[record.topic] += shards[record.shard_id]
        largest = [pb.TopicUsage(topic=topic, bytes=size) for topic, size in topics.most_common(_limit(request.limit))]
        return pb.DescribeUsageResponse(bytes=shards.total(), topics=largest, silent_brokers=silent)

    @rpc("SearchSubscriptions", needs=Rule.DESCRIBE, changes=Changes.NOTHING)
    async def search_subscriptions(
        self, request: pb.SearchSubscriptionsRequest, context: Context
    ) -> pb.SearchSubscriptionsResponse:
        wanted, limit = request.contains.casefold(), page_size(request.limit)

        def matches(name: str, topic: str) -> bool:
            has_text = wanted in name.casefold() or wanted in topic.casefold()
            return has_text and not is_internal(topic) and context.allows(Rule.DESCRIBE, Resource(topic))

        groups, silent = await self._groups.names()
        found = {(one.subscription, one.topic, True) for one in groups if matches(one.subscription, one.topic)}
        async for item in self._records.under(self._keyspace.root + "subscriptions/"):
            topic, name = self._keyspace.parse_subscription(item.key)
            if matches(name, topic) and not is_hidden(name):
                found.add((name, topic, False))
        response = pb.SearchSubscriptionsResponse(total=len(found), silent_brokers=silent)
        for name, topic, kafka in nsmallest(request.skip + limit, found)[request.skip :]:
            response.matches.add(subscription=name, topic=topic, kafka=kafka)
        return response

    @rpc("DescribeBroker", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def describe_broker(self, request: pb.DescribeBrokerRequest, _context: Context) -> pb.DescribeBrokerResponse:
        broker, ask = request.broker_id, self._reports.of_broker
        settings = await ask(
            broker, "ReportSettings", pb.ReportSettingsRequest(), self._own_settings, pb.ReportSettingsResponse
        )
        recent = pb.ReportLoadsRequest(recent=True)
        report = await ask(broker, "ReportLoads", recent, lambda: self._own_loads(True), pb.ReportLoadsResponse)
        loads = {load.shard_id: load for load in report.loads}
        async for record in self._records.shards():
            if isinstance(record, ShardRecord) and record.owner is not None and record.owner.broker_id == broker:
                loads.setdefault(record.shard_id, pb.ShardLoad(shard_id=record.shard_id, topic=record.topic))
        shards = [load for load in loads.values() if not is_internal(load.topic)]
        total = pb.TopicTraffic(
            messages_per_s=sum(load.messages_per_s for load in shards),
            bytes_per_s=sum(load.bytes_per_s for load in shards),
            delivered_bytes_per_s=sum(load.delivered_bytes_per_s for load in shards),
        )
        busiest = nlargest(_limit(request.limit), shards, key=lambda one: one.bytes_per_s + one.delivered_bytes_per_s)
        return pb.DescribeBrokerResponse(total=total, shards=busiest, settings=settings.settings)

    @rpc("ReportSettings", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_settings(self, _request: pb.ReportSettingsRequest, _context: Context) -> pb.ReportSettingsResponse:
        return await self._own_settings()

    async def _own_settings(self) -> pb.ReportSettingsResponse:
        return pb.ReportSettingsResponse(
            settings={
                name: value if name in TEXT_SETTINGS else str(value).lower()
                for name, value in self._settings.model_dump().items()
                if name in TEXT_SETTINGS or isinstance(value, int | float)
            }
        )


def _limit(requested: int) -> int:
    return min(requested or SHOWN_DEFAULT, SHOWN_MAX)
