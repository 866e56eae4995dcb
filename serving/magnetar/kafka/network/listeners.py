"""The ports for Kafka clients: `kafka_listen`, and one for each of `kafka_listeners`.

Each has its own advertised address and TLS. They share the limits on connections, as Kafka's listeners do.
"""

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry

from magnetar.broker_api.network.listener import ClientConnection, ClientPort, connection_limits
from magnetar.node.authorization import PortKind
from magnetar.node.named_listeners import KafkaListener
from magnetar.node.rpc import ListenError
from magnetar.node.settings import BrokerSettings, is_every_interface
from magnetar.runtime.supervisor import Supervisor


class Listeners:
    """`ports` and `addresses` have the bound ports and the advertised addresses, by the names of the listeners."""

    def __init__(
        self, settings: BrokerSettings, tasks: Supervisor, context: Callable[[], ssl.SSLContext] | None
    ) -> None:
        self.ports: dict[str, ClientPort] = {}
        self.addresses: dict[str, str] = {}
        self._settings, self._tasks, self._context = settings, tasks, context
        self._limits = connection_limits("Kafka", settings.kafka_connections_per_host, settings)
        self._certificate_notices: list[Callable[[], list[str]]] = []

    def bind(self, new_connection: Callable[[str, PortKind], ClientConnection]) -> None:
        """Binds all ports. `new_connection` takes the listener's name. Raises ListenError."""
        for listener in self._settings.all_kafka_listeners:
            port = self.ports[listener.name] = ClientPort(
                listener.listen,
                self._tasks.group(),
                partial(new_connection, listener.name),
                self._own_context(listener) if listener.tls_dir else self._context,
                self._limits,
                listener.plaintext,
                setting="kafka_listeners" if listener.name else "kafka_listen",
            )
            self.addresses[listener.name] = f"{listener.host}:{listener.port or port.number}"

    def serve(self) -> None:
        for port in self.ports.values():
            port.serve()

    def notices(self) -> list[str]:
        of_certificates = [notice for notices in self._certificate_notices for notice in notices()]
        return self._limits.notices(asyncio.get_running_loop().time()) + of_certificates

    async def stop(self) -> None:
        for port in self.ports.values():
            await port.stop()

    def _own_context(self, listener: KafkaListener) -> Callable[[], ssl.SSLContext]:
        # Imported here so that processes without TLS need neither the library nor its memory.
        from magnetar.node.tls import ServerCertificate, TlsError

        try:
            certificate = ServerCertificate(Path(listener.tls_dir), CollectorRegistry())
            if self._settings.client_ca_file:
                certificate.trust_clients(Path(self._settings.client_ca_file))
            if not is_every_interface(listener.host):
                certificate.check = lambda found: found.check_names(listener.host, "kafka_advertised_listeners")
            certificate.check(certificate)
        except TlsError as refused:
            raise ListenError(str(refused)) from None
        self._tasks.keep_running(certificate.follow, f"follow the certificate of the Kafka listener {listener.name}")
        self._certificate_notices.append(certificate.notices)
        return certificate.login_context
