"""Measures how much bookies store in open ledgers.

Records have sizes only for closed ledgers, so the brokers that write the open ledgers are asked.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

import structlog

from magnetar.broker.stats.reports import BrokerReports
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb

SHARDS_PER_YIELD = 100
"""Number of shards processed before yielding to the broker's other tasks."""

log = structlog.get_logger("magnetar.broker")


class OpenLedgers:
    """Collects the sizes of open ledgers from all brokers. `served` returns this broker's shards."""

    def __init__(self, served: Callable[[], Iterable[ServedShard]], reports: BrokerReports) -> None:
        self._served = served
        self._reports = reports

    @rpc("ReportOpenLedgers", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_open_ledgers(
        self, request: pb.ReportOpenLedgersRequest, _context: Context
    ) -> pb.ReportOpenLedgersResponse:
        return await self._report(request.bookie_id, by_shard=request.by_shard)

    async def _report(self, bookie: str = "", *, by_shard: bool = False) -> pb.ReportOpenLedgersResponse:
        shard_bytes = {}
        held = Counter[str]()
        for number, shard in enumerate(self._served(), 1):
            replicas = shard.log.open_bytes_held()
            held.update(replicas)
            if by_shard:
                shard_bytes[shard.shard_id] = bytes_on(replicas, bookie)
            if number % SHARDS_PER_YIELD == 0:
                await asyncio.sleep(0)
        return pb.ReportOpenLedgersResponse(bytes=held, shard_bytes=shard_bytes)

    async def bytes_held(self) -> tuple[Counter[str], dict[int, int]]:
        """Returns the bytes that each bookie stores in open ledgers, and those of each shard that was reported."""
        held, shards = Counter[str](), dict[int, int]()
        request = pb.ReportOpenLedgersRequest(by_shard=True)
        reports = await self._reports.collect("ReportOpenLedgers", request, lambda: self._report(by_shard=True))
        for broker, report in reports.items():
            if isinstance(report, RpcError):
                log.warning("open ledgers are not counted", owner=broker, problem=report.message)
            else:
                held.update(report.bytes)
                shards.update(report.shard_bytes)
        return held, shards

    async def bytes_by_shard(self, bookie: str) -> tuple[Counter[int], list[str]]:
        """Returns the bytes in each shard's open ledger (see `bytes_on`), and the brokers that did not report them."""
        held, silent = Counter[int](), []
        request = pb.ReportOpenLedgersRequest(by_shard=True, bookie_id=bookie)
        reports = await self._reports.collect("ReportOpenLedgers", request, lambda: self._report(bookie, by_shard=True))
        for broker, report in sorted(reports.items()):
            if isinstance(report, RpcError):
                silent.append(broker)
            else:
                held.update(report.shard_bytes)
        return +held, silent


def bytes_on(replicas: Mapping[str, int], bookie: str) -> int:
    """Returns the bytes of a ledger on one bookie, or on all bookies if `bookie` is empty."""
    return replicas.get(bookie, 0) if bookie else sum(replicas.values())
