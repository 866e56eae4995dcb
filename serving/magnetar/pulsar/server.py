"""The server for Pulsar's clients, which assembles the handlers of commands and owns the port.

Its address is part of the broker's registration, because a lookup at any broker names the owner of a partition.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import structlog
from prometheus_client import CollectorRegistry

from magnetar.broker_api.api import BrokerApi
from magnetar.broker_api.network.isolation import CHECK_S, Isolation
from magnetar.broker_api.network.listener import ClientPort, connection_limits
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.pulsar.consumers.session import Consumers
from magnetar.pulsar.network.connection import Connection, Shared
from magnetar.pulsar.network.metrics import PulsarMetrics
from magnetar.pulsar.producers.mixed_keys import key_notices
from magnetar.pulsar.producers.session import Producers
from magnetar.pulsar.protocol.client import Handlers, PulsarClient
from magnetar.pulsar.protocol.errors import NO_TRANSACTIONS, Refusal
from magnetar.pulsar.schemas.service import Schemas
from magnetar.pulsar.topics import Topics
from magnetar.pulsar.watches import Watches

_REFUSED = {
    "open_coordinator": NO_TRANSACTIONS,
    "begin_transaction": NO_TRANSACTIONS,
}

log = structlog.get_logger("magnetar.pulsar")


class PulsarServer:
    """Serves Pulsar's protocol for a broker. It implements `ProtocolHandler`.

    Attributes:
        address: The address advertised to clients. It is set by `listen`, as is `port`.
    """

    groups = None

    def __init__(
        self, registry: CollectorRegistry | None = None, context: Callable[[], ssl.SSLContext] | None = None
    ) -> None:
        """Creates the server. `context` returns the TLS context for each new connection; None disables TLS."""
        self.address, self.port = "", 0
        self._context = context
        self._metrics = PulsarMetrics(registry or CollectorRegistry())
        self._connections: dict[Connection, None] = {}
        self._metrics.connections.set_function(lambda: len(self._connections))
        self._parts: list[Callable[[PulsarClient], Handlers]] = []
        self._port: ClientPort | None = None
        self._key_notices: Callable[[], list[str]] = list

    async def listen(self, broker: BrokerApi, registration: BrokerRegistration) -> BrokerRegistration:
        """Binds the port, and adds the advertised address to the registration. Raises ListenError."""
        self._assemble(broker)
        settings, isolation = broker.settings, Isolation(broker)
        broker.tasks.every(CHECK_S, isolation.ask_peers, "check whether Pulsar clients should use other brokers")
        shared = Shared(
            self._handlers,
            replace(broker.authorizer, check_current=isolation.check_current),
            broker.access.left_ms,
            broker.publishing.max_message_bytes,
            self._metrics,
            self._connections,
        )
        self._limits = connection_limits("Pulsar", settings.pulsar_connections_per_host, settings)
        self._port = ClientPort(
            settings.pulsar_listen,
            broker.tasks.group(),
            partial(Connection, shared),
            self._context,
            self._limits,
            settings.pulsar_require_tls,
            setting="pulsar_listen",
        )
        self.port = self._port.number
        self.address = settings.pulsar_advertised_address or f"{settings.pulsar_host}:{self.port}"
        return replace(registration, pulsar_address=self.address)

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
        assert self._port is not None
        self._port.serve()
        log.info("serving Pulsar clients", port=self.port)

    def notices(self) -> list[str]:
        now_s = asyncio.get_running_loop().time()
        return [] if self._port is None else [*self._limits.notices(now_s), *self._key_notices()]

    async def stop(self) -> None:
        if self._port is not None:
            await self._port.stop()
            await asyncio.gather(*(connection.stop() for connection in list(self._connections)))


def _refuse(reason: str, _request: object) -> None:
    raise Refusal(reason)
