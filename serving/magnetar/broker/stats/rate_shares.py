"""Divides each rate limit between the brokers according to their clients' demand.

Once a second, a broker with rate-limited clients asks the other brokers for their demands and computes its own share.
It assumes that a broker that does not respond needs a full share. A broker without such clients sends no requests.
"""

import asyncio
import math
from collections import defaultdict

from magnetar.broker.stats.reports import BrokerReports
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.shard.limits.accounts import Accounts
from magnetar.shard.limits.rates import broker_share
from magnetar.v1 import limits_pb2 as pb

INTERVAL_S = 1.0


class RateShares:
    """Reports this broker's demands, and keeps its shares up to date."""

    def __init__(self, accounts: Accounts, reports: BrokerReports) -> None:
        self._accounts = accounts
        self._reports = reports

    @rpc("ReportDemand", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_demand(self, _request: pb.ReportDemandRequest, _context: Context) -> pb.ReportDemandResponse:
        demands = [
            pb.RateDemand(scope=scope.kind, name=scope.name, limit=limit, per_second=bucket.demand)
            for scope, account in self._accounts.limited.items()
            for limit, bucket in account.buckets()
            if bucket.limit and bucket.demand
        ]
        return pb.ReportDemandResponse(demands=demands)

    async def run(self) -> None:
        now_s = asyncio.get_running_loop().time
        while True:
            await self._accounts.any_limited.wait()
            measured_s = now_s()
            while limited := self._accounts.limited.values():
                await asyncio.sleep(INTERVAL_S)
                self._accounts.measure(now_s() - measured_s)
                measured_s = now_s()
                if any(bucket.demand for account in limited for _, bucket in account.buckets() if bucket.limit):
                    await self._update_shares()

    async def _update_shares(self) -> None:
        reports = await self._reports.collect("ReportDemand", pb.ReportDemandRequest(), _no_demand)
        unknown: list[float] = []
        demands: dict[tuple[str, str, str], list[float]] = defaultdict(list)
        for report in reports.values():
            if isinstance(report, RpcError):
                unknown.append(math.inf)
                continue
            for demand in report.demands:
                demands[demand.scope, demand.name, demand.limit].append(demand.per_second)
        for scope, account in self._accounts.limited.items():
            account.advance(asyncio.get_running_loop().time())
            for limit, bucket in account.buckets():
                bucket.rate = broker_share(bucket.limit, [*demands[scope.kind, scope.name, limit], *unknown])


async def _no_demand() -> pb.ReportDemandResponse:
    """Returns an empty report for this broker, whose share depends only on the demands of the other brokers."""
    return pb.ReportDemandResponse()
