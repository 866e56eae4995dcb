"""The server for Pulsar's clients, which assembles the handlers of commands and owns the ports.

Its address is part of the broker's registration, because a lookup at any broker names the owner of a partition.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.network.isolation import CHECK_S, Isolation
from magnetar.broker_api.network.listener import ClientPort, connection_limits
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.pulsar.consumers.session import Consumers
from magnetar.pulsar.network.connection import Connection, Shared
from magnetar.pulsar.network.metrics import PulsarMetrics
from magnetar.pulsar.network.relay import Relay
from magnetar.pulsar.producers.mixed_keys import key_notices
from magnetar.pulsar.producers.session import Producers
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import NO_TRANSACTIONS, Refusal
from magnetar.pulsar.schemas.service import Schemas
from magnetar.pulsar.topics import Topics
from magnetar.pulsar.watches import Watches

if TYPE_CHECKING:
    from magnetar.node.tls import ServerCertificate

_REFUSED = {
    "open_coordinator": NO_TRANSACTIONS,
    "begin_transaction": NO_TRANSACTIONS,
}

log = structlog.get_logger("magnetar.pulsar")


class PulsarServer:
    """Serves Pulsar's protocol for a broker. It implements `ProtocolHandler`.

    Attributes:
        address: The address advertised to clients. It is set by `listen`, as are `port` and `relay_port`.
    """

    groups = None

    def __init__(
        self,
        registry: CollectorRegistry | None = None,
        certificate: ServerCertificate | None = None,
        *,
        cluster_id: str = "",
        is_standalone: bool = False,
    ) -> None:
        """Creates the server. Without a certificate, TLS is disabled."""
        self.address, self.port, self.relay_port = "", 0, 0
        self._certificate, self._cluster_id, self._is_standalone = certificate, cluster_id, is_standalone
        self._metrics = PulsarMetrics(registry or CollectorRegistry())
        self._connections: dict[Connection, None] = {}
        self._metrics.connections.set_function(lambda: len(self._connections))
        self._parts: list[Callable[[PulsarClient], Handlers]] = []
        self._ports: list[ClientPort] = []
        self._key_notices: Callable[[], list[str]] = list

    async def listen(self, broker: BrokerApi, registration: BrokerRegistration) -> BrokerRegistration:
        """Binds the ports, and adds the advertised address to the registration. Raises ListenError."""
        self._assemble(broker)
        settings, isolation = broker.settings, Isolation(broker)
        broker.tasks.every(CHECK_S, isolation.ask_peers, "check whether Pulsar clients should use other brokers")
        tls = None if self._certificate is None else self._certificate.channel_tls
        relay = Relay(broker, tls, self._cluster_id, is_standalone=self._is_standalone)
        shared = Shared(
            self._handlers,
            replace(broker.authorizer, check_current=isolation.check_current),
            broker.access.left_ms,
            broker.publishing.max_message_bytes,
            self._metrics,
            relay,
            self._connections,
        )
        self._limits = connection_limits("Pulsar", settings.pulsar_connections_per_host, settings)
        # Behind a mapped port, a server cannot know the address at which its clients reach it.
        is_unadvertised = self._is_standalone and not (
            settings.pulsar_advertised_address or settings.advertised_address
        )
        self.port = self._bind(broker, shared, "pulsar_listen", keeps_service_url=is_unadvertised)
        if settings.pulsar_relay_listen:
            self.relay_port = self._bind(broker, shared, "pulsar_relay_listen", keeps_service_url=True)
        self.address = relay.address = settings.pulsar_advertised_address or f"{settings.pulsar_host}:{self.port}"
        return replace(registration, pulsar_address=self.address)

    def _bind(self, broker: BrokerApi, shared: Shared, setting: str, *, keeps_service_url: bool) -> int:
        port = ClientPort(
            getattr(broker.settings, setting),
            broker.tasks.group(),
            partial(Connection, shared, keeps_service_url=keeps_service_url),
            None if self._certificate is None else self._certificate.login_context,
            self._limits,
            broker.settings.pulsar_plaintext,
            setting=setting,
        )
        self._ports.append(port)
        return port.number

    def _assemble(self, broker: BrokerApi) -> None:
        topics, schemas = Topics(broker), Schemas(broker)
        producers = Producers(broker, topics, schemas)
        self._key_notices = partial(key_notices, broker)
        self._metrics.producers.set_function(lambda: len(producers.live))
        self._parts = [
            topics.handlers,
            Watches(broker, topics).handlers,
            schemas.handlers,
            producers.handlers,
            Consumers(broker, topics, schemas).handlers,
        ]

    def _handlers(self, client: PulsarClient) -> Handlers:
        handlers: Handlers = {name: partial(_refuse, reason) for name, reason in _REFUSED.items()}
        for part in self._parts:
            handlers |= part(client)
        return handlers

    async def serve(self) -> None:
        for port in self._ports:
            port.serve()
        log.info("serving Pulsar clients", port=self.port)

    def notices(self) -> list[str]:
        return [*self._limits.notices(asyncio.get_running_loop().time()), *self._key_notices()] if self._ports else []

    async def stop(self) -> None:
        for port in self._ports:
            await port.stop()
        await asyncio.gather(*(connection.stop() for connection in list(self._connections)))


def _refuse(reason: str, _request: object) -> None:
    raise Refusal(reason)
