"""Admin handler for cluster traffic: the busiest topics, and the subscriptions with the largest backlogs.

Every broker reports from memory what it already measures. No shard is opened, and no record is read.
"""

from collections.abc import Awaitable, Callable, Iterable
from heapq import nlargest

from magnetar.broker.stats.reports import BrokerReports
from magnetar.catalog.internal_topics import is_internal
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.v1 import admin_pb2 as pb

SHOWN_DEFAULT = 20
SHOWN_MAX = 1_000

Loads = Callable[[bool], Awaitable[pb.ReportLoadsResponse]]
Unattended = Callable[[], Awaitable[pb.ReportUnattendedResponse]]


class TrafficAdmin:
    """Handles the DescribeTraffic request. `own_loads` and `unattended` return this broker's own reports."""

    def __init__(self, reports: BrokerReports, own_loads: Loads, unattended: Unattended) -> None:
        self._reports = reports
        self._own_loads = own_loads
        self._unattended = unattended

    @rpc("DescribeTraffic", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def describe(self, request: pb.DescribeTrafficRequest, _context: Context) -> pb.DescribeTrafficResponse:
        limit = min(request.limit or SHOWN_DEFAULT, SHOWN_MAX)
        loads = await self._reports.collect(
            "ReportLoads", pb.ReportLoadsRequest(recent=request.recent), lambda: self._own_loads(request.recent)
        )
        lags = await self._reports.collect("ReportUnattended", pb.ReportUnattendedRequest(), self._unattended)
        reports = [*loads.values(), *lags.values()]
        response = traffic_of(
            (load for one in reports if isinstance(one, pb.ReportLoadsResponse) for load in one.loads),
            (lag for one in reports if isinstance(one, pb.ReportUnattendedResponse) for lag in one.behind),
            limit,
        )
        silent = [broker for found in (loads, lags) for broker, one in found.items() if isinstance(one, RpcError)]
        response.silent_brokers.extend(sorted(set(silent)))
        return response


def traffic_of(
    loads: Iterable[pb.ShardLoad], lags: Iterable[pb.SubscriptionBehind], limit: int
) -> pb.DescribeTrafficResponse:
    """Sums the shards of each topic and subscription, and returns at most `limit` of each, largest first."""
    response = pb.DescribeTrafficResponse()
    topics: dict[str, pb.TopicTraffic] = {}
    for load in loads:
        if is_internal(load.topic):
            continue
        for sum_ in response.total, topics.setdefault(load.topic, pb.TopicTraffic(topic=load.topic)):
            sum_.messages_per_s += load.messages_per_s
            sum_.bytes_per_s += load.bytes_per_s
            sum_.delivered_bytes_per_s += load.delivered_bytes_per_s
    behind: dict[tuple[str, str], pb.SubscriptionBehind] = {}
    for lag in lags:
        known = behind.get((lag.topic, lag.subscription))
        if known is None:
            behind[lag.topic, lag.subscription] = lag
            continue
        known.messages += lag.messages
        known.bytes += lag.bytes
        known.consumers += lag.consumers
        known.oldest_age_s = max(known.oldest_age_s, lag.oldest_age_s)
    busiest = nlargest(limit, topics.values(), key=lambda one: one.bytes_per_s + one.delivered_bytes_per_s)
    response.topics.extend(busiest)
    response.behind.extend(nlargest(limit, behind.values(), key=lambda one: one.bytes))
    return response
