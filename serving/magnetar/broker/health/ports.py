"""Admin handlers for `cluster check`: every broker tries to connect to the other servers' ports.

Brokers connect only to the addresses in their own settings and in the servers' registrations, never to an address from
a request.
"""

import asyncio
import ssl
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from magnetar.broker.stats.reports import BrokerReports
from magnetar.ledger.transport.bookie_rpc import Bookies
from magnetar.metadata import listing
from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_endpoints import parse_endpoints
from magnetar.metadata.cluster.barrier import backend_of
from magnetar.metadata.model.codec import decode_broker
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import BookieRegistration, BrokerRegistration
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, unavailable
from magnetar.node.settings import BrokerSettings, is_every_interface
from magnetar.rpc.address import split_address
from magnetar.rpc.ports import CONNECT_S, why_unreachable
from magnetar.rpc.trust import trusting
from magnetar.v1 import admin_pb2 as pb

REPORT_S = CONNECT_S + 2.0
RECONNECT_S = 1.5
"""How long a channel may take to notice that a restarted broker is back."""


class PortChecks:
    def __init__(
        self,
        settings: BrokerSettings,
        store: MetadataStore,
        keyspace: Keyspace,
        bookies: Bookies,
        reports: BrokerReports,
    ) -> None:
        self._settings = settings
        self._store = store
        self._keyspace = keyspace
        self._bookies = bookies
        self._reports = reports

    @rpc("CheckPorts", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def check_ports(self, _request: pb.CheckPortsRequest, _context: Context) -> pb.CheckPortsResponse:
        async def nothing() -> pb.ReportPortsResponse:
            return pb.ReportPortsResponse()

        # With `self._report`, the other brokers would be asked only after this broker's attempts have timed out.
        collect = partial(self._reports.collect, "ReportPorts", pb.ReportPortsRequest(), nothing, REPORT_S)
        own, reports = await asyncio.gather(self._report(), collect())
        reached = (one.port.id for one in own.attempts if one.port.role == "broker" and not one.failure)
        if any(isinstance(reports.get(broker), RpcError) for broker in reached):
            await asyncio.sleep(RECONNECT_S)
            reports = await collect()
        response = pb.CheckPortsResponse()
        for broker, report in sorted({**reports, self._settings.id: own}.items()):
            if isinstance(report, RpcError):
                response.silent_brokers[broker] = report.message
            else:
                response.attempts.extend(report.attempts)
        for registration in await self._brokers():
            response.client_ports.extend(_client_ports(registration))
        return response

    @rpc("ReportPorts", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def report_ports(self, _request: pb.ReportPortsRequest, _context: Context) -> pb.ReportPortsResponse:
        return await self._report()

    async def _report(self) -> pb.ReportPortsResponse:
        ports = await self._server_ports()
        tls = await asyncio.to_thread(self._tls_context) if any(port.is_tls for port in ports) else None
        failures = await asyncio.gather(*(why_unreachable(one.address, tls if one.is_tls else None) for one in ports))
        return pb.ReportPortsResponse(
            attempts=[
                pb.PortAttempt(port=port, broker_id=self._settings.id, failure=failure)
                for port, failure in zip(ports, failures, strict=True)
            ]
        )

    async def _server_ports(self) -> list[pb.ServerPort]:
        """Returns the ports to which this broker connects. Servers in its own process have none."""
        settings = self._settings

        def port(role: str, name: str, server: BookieRegistration | BrokerRegistration) -> pb.ServerPort:
            encrypted = server.internal_address if settings.internal_listen else ""
            return pb.ServerPort(role=role, id=name, address=encrypted or server.address, is_tls=bool(encrypted))

        endpoints = parse_endpoints(settings.metadata) if isinstance(backend_of(self._store), EtcdMetadata) else ()
        return [
            *(pb.ServerPort(role="metadata", address=one, is_tls=not settings.plain_metadata) for one in endpoints),
            *(port("bookie", one.bookie_id, one) for one in self._bookies.registered() if one.address),
            *(port("broker", one.broker_id, one) for one in await self._brokers() if one.broker_id != settings.id),
        ]

    async def _brokers(self) -> list[BrokerRegistration]:
        return [decode_broker(item.value) async for item in listing.items(self._store, self._keyspace.brokers_prefix())]

    def _tls_context(self) -> ssl.SSLContext:
        folder = Path(self._settings.tls_dir)
        try:
            context = trusting(file=folder / "ca.crt")
            context.set_alpn_protocols(["h2"])
            context.load_cert_chain(folder / "tls.crt", folder / "tls.key", password="")
        except OSError as error:
            raise unavailable(f"the broker cannot read its certificate: check tls_dir (cause=`{error}`)") from None
        return context


def _client_ports(broker: BrokerRegistration) -> Iterator[pb.ServerPort]:
    plain = "" if broker.address in (broker.internal_address, broker.tls_address) else broker.address
    for address, is_tls in (
        (broker.tls_address, True),
        (plain, False),
        (broker.certificate_address, False),  # A handshake would need a client's certificate.
        (broker.kafka_address, False),
        (broker.pulsar_address, False),
    ):
        if address and not is_every_interface(split_address(address)[0]):
            yield pb.ServerPort(role="broker", id=broker.broker_id, address=address, is_tls=is_tls)
