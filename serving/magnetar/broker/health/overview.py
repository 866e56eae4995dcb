"""The capacity, the traffic and the running moves of a cluster, which `cluster health` shows beside its findings."""

from collections.abc import Awaitable, Callable, Collection

from magnetar.broker.stats.reports import BrokerReports
from magnetar.catalog.internal_topics import is_internal
from magnetar.metadata.model.records import BookieRegistration, CopyOperation, OperationState
from magnetar.node.rpc import RpcError
from magnetar.repair.rebalance.operation_records import OperationRecords
from magnetar.v1 import admin_pb2 as pb


class Overview:
    """`own_loads` returns this broker's report of its shards' loads, which are recent if its argument is true."""

    def __init__(
        self,
        reports: BrokerReports,
        own_loads: Callable[[bool], Awaitable[pb.ReportLoadsResponse]],
        operations: OperationRecords,
    ) -> None:
        self._reports = reports
        self._own_loads = own_loads
        self._operations = operations

    async def read(self, bookies: Collection[BookieRegistration], pending_copies: int) -> pb.ClusterOverview:
        overview = capacity_of(bookies)
        overview.pending_copies = pending_copies
        request = pb.ReportLoadsRequest(recent=True)
        for report in (await self._reports.collect("ReportLoads", request, lambda: self._own_loads(True))).values():
            if isinstance(report, RpcError):
                overview.traffic_incomplete = True
                continue
            for load in report.loads:
                if not is_internal(load.topic):
                    overview.messages_per_s += load.messages_per_s
                    overview.bytes_per_s += load.bytes_per_s
                    overview.delivered_bytes_per_s += load.delivered_bytes_per_s
        for operation in (stored.operation for stored in await self._operations.operations()):
            if operation.state in (OperationState.RUNNING, OperationState.PAUSED):
                overview.rebalances.add(
                    operation_id=operation.operation_id,
                    of_bookies=isinstance(operation, CopyOperation),
                    paused=operation.state is OperationState.PAUSED,
                    moves=operation.moves,
                    moves_done=operation.moves_done + operation.moves_skipped,
                )
        return overview


def capacity_of(bookies: Collection[BookieRegistration]) -> pb.ClusterOverview:
    """Adds up the disks of the bookies. A disk that several bookies share is counted once."""
    disks = {(one.disk_id, "" if one.disk_id else one.bookie_id): one for one in bookies if one.disk_total_bytes}
    shares = [1 - one.disk_free_bytes / one.disk_total_bytes for one in disks.values()]
    return pb.ClusterOverview(
        disk_total_bytes=sum(one.disk_total_bytes for one in disks.values()),
        disk_free_bytes=sum(one.disk_free_bytes for one in disks.values()),
        fullest_disk=max(shares, default=0.0),
    )
