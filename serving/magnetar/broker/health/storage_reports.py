"""Whether messages can be stored: brokers report the shards whose messages wait, and bookies that do not answer them.

Records do not show either. A bookie may have a session, and a firewall or a proxy between it and a broker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping

from magnetar.broker.health.checks import Findings
from magnetar.broker.stats.reports import BrokerReports
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.transport.probe import why_silent
from magnetar.metadata.backends.leases import TTL_S_MIN
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.node.rpc import Context, RpcError, UnaryHandler, parse
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb

BOOKIE_S = 4.0
"""For a bookie to answer: a busy one is not a problem."""
REPORT_S = 5.0
"""For a broker to report."""
METADATA_S = 4.0
STALLED_MAX = 100
"""Shards that a broker reports."""


class StorageReports:
    """`served` returns the shards that this broker serves, `notices` what else health says of them: busy ones that
    cannot be split, and subscriptions that lose messages."""

    def __init__(
        self,
        served: Callable[[], Iterable[ServedShard]],
        bookies: Bookies,
        store: MetadataStore,
        reports: BrokerReports,
        notices: Callable[[], Iterable[str]],
    ) -> None:
        self._served = served
        self._bookies = bookies
        self._store = store
        self._reports = reports
        self._notices = notices

    def methods(self) -> Mapping[str, UnaryHandler]:
        """Calls of other brokers."""
        return {"ReportStorage": self.report_storage}

    async def report_storage(self, data: bytes, _context: Context) -> bytes:
        parse(pb.ReportStorageRequest, data)
        return (await self._report()).SerializeToString()

    async def _report(self) -> pb.ReportStorageResponse:
        response = pb.ReportStorageResponse(overloads=self._notices())
        for shard in self._served():
            reason = shard.log.stalled_because()
            if reason and len(response.stalled) < STALLED_MAX:
                response.stalled.add(topic=shard.topic, shard_id=shard.shard_id, reason=reason)
        names = [bookie.bookie_id for bookie in self._bookies.registered()]
        reasons = await asyncio.gather(*(why_silent(self._bookies, name, BOOKIE_S) for name in names))
        response.silent_bookies.update({name: reason for name, reason in zip(names, reasons, strict=True) if reason})
        return response

    async def add_to(self, findings: Findings) -> None:
        """Asks all brokers, and the metadata store whether it accepts changes."""
        findings.metadata_error, reports = await asyncio.gather(
            self._metadata_error(),
            self._reports.collect("ReportStorage", pb.ReportStorageRequest(), self._report, REPORT_S),
        )
        for broker, report in reports.items():
            if isinstance(report, RpcError):
                findings.silent_brokers[broker] = report.message
                continue
            findings.overloads += report.overloads
            for stalled in report.stalled:
                findings.stalled[stalled.shard_id] = (stalled.topic, stalled.reason)
            for bookie, reason in report.silent_bookies.items():
                findings.cut_off[bookie, broker] = reason

    async def _metadata_error(self) -> str:
        """A full store still answers reads, and accepts deletions. A lease is a small write that leaves nothing."""
        try:
            async with asyncio.timeout(METADATA_S):
                lease = await self._store.grant_lease(TTL_S_MIN)
                await lease.revoke()
        except MetadataUnavailable as error:
            return str(error)
        except TimeoutError:
            return f"no answer in {METADATA_S:g} s"
        return ""
