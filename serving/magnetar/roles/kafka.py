"""Creates a broker's Kafka server, if the settings configure a Kafka port."""

from __future__ import annotations

from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.settings import BrokerSettings

if TYPE_CHECKING:
    from magnetar.kafka.server import KafkaServer
    from magnetar.node.tls import ServerCertificate


def kafka_server(
    settings: BrokerSettings,
    store: MetadataStore,
    keyspace: Keyspace,
    registry: CollectorRegistry,
    certificate: ServerCertificate | None,
) -> KafkaServer | None:
    if not settings.kafka_listen:
        return None
    # Imported here to save memory in brokers that have no Kafka port.
    from magnetar.kafka.server import KafkaServer

    return KafkaServer(store, keyspace, registry, None if certificate is None else certificate.context)
