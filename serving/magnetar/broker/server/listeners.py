"""The ports of a broker, and the addresses that callers of each kind can use."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from magnetar.broker.server.targets import BrokerTargets
from magnetar.metadata.model.access_records import AccessMode
from magnetar.node.authorization import Authorizer, PortKind
from magnetar.node.rpc import AddressFor, Serve, Server, Service, as_registered
from magnetar.node.server import PortCertificate
from magnetar.node.settings import BrokerSettings, is_every_interface
from magnetar.placement.broker_links import BrokerLinks
from magnetar.placement.cluster_view import ClusterView, address_at, is_at
from magnetar.rpc.address import split_address
from magnetar.shard.metrics import RelayMetrics

CLIENT_PORT_OPTIONS = {"grpc.keepalive_time_ms": 5_000, "grpc.http2.ping_timeout_ms": 25_000}
"""Only a ping detects a frozen client, and these times add up to half a minute. The ping gets most of that, because on
a slow link it waits behind large messages."""


class Listeners:
    """Opens a broker's ports and holds their addresses.

    The addresses are described in `cluster_view.Reachable`, and are known once the ports are open.

    Attributes:
        port: The number of the first port.
        tls_port: The number of the TLS port for clients, or 0 if there is none.
        links: The connections to other brokers.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        view: ClusterView,
        serve: Serve,
        certificate: PortCertificate | None,
        metrics: RelayMetrics,
    ) -> None:
        self.port = self.tls_port = 0
        self.address = settings.advertised_address if settings.listen else ""
        self.tls_address = self.internal_address = self.certificate_address = ""
        self._settings = settings
        self._view = view
        self._serve = serve
        self._certificate = certificate
        self._servers: list[Server] = []
        tls = certificate.channel_tls if certificate is not None and settings.internal_listen else None
        self.links = BrokerLinks(view, self, tls)
        self.targets = BrokerTargets(self, view, certificate, metrics, relays=settings.relay)

    async def open(self, services: Sequence[Service], authorizer: Authorizer, cluster_id: str) -> None:
        """Opens the configured ports. Raises ListenError."""
        settings = self._settings
        self.targets.cluster_id = cluster_id
        if settings.listen:
            address_for = partial(self._address_for, PortKind.PLAIN) if settings.internal_listen else as_registered
            plain = await self._listen(services, settings.listen, authorizer, PortKind.PLAIN, address_for)
            self.address = self.address or _address_for_others(settings.listen, plain.port)
            self.links.here = _address_here(settings.listen, plain.port)
        if settings.internal_listen:
            address_for = partial(self._address_for, PortKind.SERVERS)
            internal = await self._listen(services, settings.internal_listen, authorizer, PortKind.SERVERS, address_for)
            self.internal_address = f"{settings.internal_host}:{internal.port}"
            self.address = self.address or self.internal_address
            self.links.here = _address_here(settings.internal_listen, internal.port)
        if settings.tls_listen and self._certificate is not None:
            address_for = partial(self._address_for, PortKind.CLIENTS)
            clients = await self._listen(services, settings.tls_listen, authorizer, PortKind.CLIENTS, address_for)
            self.tls_port = clients.port
            self.tls_address = settings.tls_advertised_address or f"{settings.tls_host}:{clients.port}"
        if settings.certificate_listen:
            kind = PortKind.CERTIFICATES
            address_for = partial(self._address_for, kind)
            certified = await self._listen(services, settings.certificate_listen, authorizer, kind, address_for)
            derived = f"{settings.certificate_host}:{certified.port}"
            self.certificate_address = settings.certificate_advertised_address or derived

    def notices(self, mode: AccessMode) -> list[str]:
        """Returns advice for the operator about the ports and their certificate."""
        found = [] if self._certificate is None else self._certificate.notices()
        settings = self._settings
        # If there is also a port for servers, `health/plaintext.py` reports all plaintext ports in one notice.
        if mode is AccessMode.ENFORCE and settings.listen and settings.tls_listen and not settings.internal_listen:
            found.append(
                "clients can still connect in plain text: when all of them use TLS, remove the broker's setting "
                f"`listen` (listen=`{settings.listen}`)"
            )
        if mode is AccessMode.ENFORCE and settings.isolate_tenants is False:
            found.append(
                "tenants can read each other's schemas by id, and their topic names in /metrics unless "
                "metrics_token_file is set: set isolate_tenants=true on every broker"
            )
        return found

    async def close(self, grace_s: float) -> None:
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers))
        await self.targets.relay.close()

    async def _listen(
        self, services: Sequence[Service], listen: str, authorizer: Authorizer, kind: PortKind, address_for: AddressFor
    ) -> Server:
        credentials = None
        if kind is not PortKind.PLAIN:
            assert self._certificate is not None, "a TLS port needs a certificate"
            if kind is PortKind.CERTIFICATES:
                credentials = self._certificate.login_credentials()
            else:
                credentials = self._certificate.credentials(for_servers=kind is PortKind.SERVERS)
            authorizer = replace(authorizer, certificate_problem=self._certificate.caller_problem)
        server = await self._serve(
            services,
            listen,
            authorizer=authorizer,
            port_kind=kind,
            credentials=credentials,
            address_for=address_for,
            per_host_max=self._settings.connections_per_host,
            targets=self.targets,
            options=None if kind is PortKind.SERVERS else CLIENT_PORT_OPTIONS,
        )
        self._servers.append(server)
        self.port = self.port or server.port
        return server

    def _address_for(self, kind: PortKind, address: str) -> str:
        """Translates any address of a broker to the address of the kind of port that the caller connected through."""
        if is_at(self, address):
            return address_at(self, kind)
        broker = self._view.at(address)
        return "" if broker is None else address_at(broker, kind)


def _address_for_others(listen: str, port: int) -> str:
    """Returns the address to advertise, or "" if the broker listens on all interfaces.

    Clients cannot connect to a wildcard address, and the right address depends on the client. `magnetar broker` refuses
    to start on a wildcard address unless an advertised address is set, because other brokers need an address.
    """
    host = split_address(listen)[0]
    return "" if is_every_interface(host) else f"{host}:{port}"


def _address_here(listen: str, port: int) -> str:
    """Returns the address at which a client in this process reaches the broker."""
    host = split_address(listen)[0]
    if is_every_interface(host):
        host = "[::1]" if host.startswith("[") else "127.0.0.1"
    return f"{host}:{port}"
