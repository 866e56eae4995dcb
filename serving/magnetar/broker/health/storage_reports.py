"""Checks whether messages can be stored. Brokers report their stalled shards and the bookies that do not respond.

Neither problem is visible in the metadata store. A bookie may have a session while a firewall or proxy blocks a broker
from reaching it.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol, runtime_checkable

from magnetar.auth.open_gateways import OpenGateways
from magnetar.broker.health.checks import Finding, Findings
from magnetar.broker.health.clock_task import ClockTask
from magnetar.broker.health.etcd_version import unsupported_members
from magnetar.broker.health.metadata_space_task import MetadataSpaceTask
from magnetar.broker.health.slow_parts import late_bookies, slow_parts
from magnetar.broker.stats.reports import BrokerReports
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.ledger.transport.probe import SLOW_WRITES_S, probe, write_delays
from magnetar.metadata.backends.leases import TTL_S_MIN
from magnetar.metadata.cluster.barrier import backend_of
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb

BOOKIE_S = 4.0
"""Timeout for a bookie's response. It is long enough that a busy bookie is not reported."""
REPORT_S = 5.0
"""Timeout for a broker's report."""
METADATA_S = 4.0
STALLED_MAX = 100
"""Maximum number of stalled shards that a broker reports."""


@runtime_checkable
class _ReplicatedStore(Protocol):
    async def failing_endpoints(self) -> dict[str, str]: ...

    async def etcd_versions(self) -> dict[str, str]: ...


class StorageReports:
    """Produces this broker's storage report and collects the reports of all brokers.

    Args:
        served: Returns the shards that this broker serves.
        notices: Returns other health notices about these shards: busy shards that cannot be split, and subscriptions
            that are losing messages.
        setting_notices: Returns the health notices about this broker's settings.
    """

    def __init__(
        self,
        served: Callable[[], Iterable[ServedShard]],
        bookies: Bookies,
        store: MetadataStore,
        reports: BrokerReports,
        notices: Callable[[], Iterable[str]],
        clock: ClockTask,
        setting_notices: Callable[[], Iterable[str]],
        space: MetadataSpaceTask,
        gateways: OpenGateways,
    ) -> None:
        self._gateways = gateways
        self._space = space
        self._setting_notices = setting_notices
        self._clock = clock
        self._served = served
        self._bookies = bookies
        self._store = store
        self._reports = reports
        self._notices = notices

    @rpc("ReportStorage", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_storage(self, _request: pb.ReportStorageRequest, _context: Context) -> pb.ReportStorageResponse:
        return await self._report()

    async def _report(self) -> pb.ReportStorageResponse:
        response = pb.ReportStorageResponse(overloads=self._notices(), setting_notices=self._setting_notices())
        response.open_gateways.extend(self._gateways.names(asyncio.get_running_loop().time()))
        for shard in self._served():
            reason = shard.log.stalled_because()
            if reason and len(response.stalled) < STALLED_MAX:
                response.stalled.add(topic=shard.topic, shard_id=shard.shard_id, reason=reason)
        names = [bookie.bookie_id for bookie in self._bookies.registered()]
        probes = asyncio.gather(*(probe(self._bookies, name, BOOKIE_S) for name in names))
        probed, _ = await asyncio.gather(probes, self._clock.check())
        response.clock_problems.extend(self._clock.problems())
        response.clock_notices.extend(self._clock.notices())
        for name, (reason, commit_ms) in zip(names, probed, strict=True):
            if reason:
                response.silent_bookies[name] = reason
            elif commit_ms:
                response.slow_commit_ms[name] = commit_ms
        for threshold_s in SLOW_WRITES_S:
            delays = {name: write_delays(self._bookies, name, threshold_s) for name in names}
            response.late_bookies.update(late_bookies(delays))
        return response

    async def open_gateways(self) -> list[str]:
        """Returns the open gateways and consoles that any broker knows. Raises RpcError if a broker does not report."""
        reports = await self._reports.collect("ReportStorage", pb.ReportStorageRequest(), self._report, REPORT_S)
        names = set[str]()
        for broker, report in reports.items():
            if isinstance(report, RpcError):
                raise unavailable(f"broker {broker} did not report its open gateways: try again ({report.message})")
            names.update(report.open_gateways)
        return sorted(names)

    async def add_to(self, findings: Findings) -> None:
        """Adds the reports of all brokers to the findings, and checks that the metadata store accepts writes."""
        findings.metadata_error, findings.failing_members, findings.metadata_space, reports = await asyncio.gather(
            self._metadata_error(),
            self._failing_members(),
            self._space.notices(),
            self._reports.collect("ReportStorage", pb.ReportStorageRequest(), self._report, REPORT_S),
        )
        received = {broker: report for broker, report in reports.items() if not isinstance(report, RpcError)}
        findings.hung_disks, findings.slow_bookies = slow_parts(received)
        for broker, report in reports.items():
            if isinstance(report, RpcError):
                findings.silent_brokers[broker] = report.message
                continue
            findings.wrong_clocks += [Finding(text, "broker", broker) for text in report.clock_problems]
            findings.of_brokers += [
                f"broker {broker}: {one}" for one in (*report.clock_notices, *report.setting_notices)
            ]
            findings.overloads += report.overloads
            for stalled in report.stalled:
                findings.stalled[stalled.shard_id] = (stalled.topic, stalled.reason)
            for bookie, reason in report.silent_bookies.items():
                findings.cut_off[bookie, broker] = reason

    async def _failing_members(self) -> list[str]:
        if not isinstance(store := backend_of(self._store), _ReplicatedStore):
            return []
        failing, versions = await store.failing_endpoints(), await store.etcd_versions()
        return unsupported_members(versions) + [
            f"the metadata store's member at {endpoint} is unavailable: start or replace it before another member "
            f"fails (reason=`{reason}`)"
            for endpoint, reason in failing.items()
        ]

    async def _metadata_error(self) -> str:
        """Tests whether the metadata store accepts writes by creating a lease, which leaves nothing behind. Returns the
        error, or "".

        A read or a deletion would prove nothing, because a full store still accepts both.
        """
        try:
            async with asyncio.timeout(METADATA_S):
                lease = await self._store.grant_lease(TTL_S_MIN)
                await lease.revoke()
        except MetadataUnavailable as error:
            return str(error)
        except TimeoutError:
            return f"no response within {METADATA_S:g} s"
        return ""
