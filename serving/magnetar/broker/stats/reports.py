"""Asks every broker for a report about itself."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from google.protobuf.message import Message

from magnetar.catalog.errors import operation_refused
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView, LiveBroker
from magnetar.placement.peers import ADMIN_SERVICE, Peers

REPORT_S = 2.0
"""Timeout for a broker's report. Callers proceed without the reports that do not arrive in time."""

ReportT = TypeVar("ReportT", bound=Message)


class BrokerReports:
    """Collects a report from every broker.

    This broker's own report is produced without an RPC, because its advertised address may not work from its own host.
    """

    def __init__(self, broker_id: str, view: ClusterView, peers: Peers) -> None:
        self._broker_id = broker_id
        self._view = view
        self._peers = peers

    async def collect(
        self,
        method: str,
        request: Message,
        own: Callable[[], Awaitable[ReportT]],
        report_s: float = REPORT_S,
        service: str = ADMIN_SERVICE,
    ) -> dict[str, ReportT | RpcError]:
        """Returns each broker's report, or the error that prevented it. Brokers that are stopping are not asked."""
        own_report = await own()

        async def one(broker: LiveBroker) -> ReportT | RpcError:
            if broker.owner.broker_id == self._broker_id:
                return own_report
            try:
                return await self._peers.call(broker.address, service + method, request, type(own_report), report_s)
            except RpcError as refused:
                return refused

        brokers = [broker for broker in self._view.brokers() if not broker.is_stopping]
        reports = await asyncio.gather(*map(one, brokers))
        return {broker.owner.broker_id: report for broker, report in zip(brokers, reports, strict=True)}

    async def of_broker(
        self, broker_id: str, method: str, request: Message, own: Callable[[], Awaitable[ReportT]], kind: type[ReportT]
    ) -> ReportT:
        """Returns the report of one broker. Raises RpcError if the broker is not running or does not respond."""
        if broker_id == self._broker_id:
            return await own()
        for broker in self._view.brokers():
            if broker.owner.broker_id == broker_id:
                return await self._peers.call(broker.address, ADMIN_SERVICE + method, request, kind, REPORT_S)
        raise operation_refused(
            f"no running broker has this id: see `magnetar brokers list` (broker=`{broker_id[:255]}`)"
        )
