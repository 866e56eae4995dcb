"""Which brokers Kafka clients cannot reach, although others have a port for them. Pure."""

from __future__ import annotations

from collections.abc import Collection

from magnetar.metadata.model.records import BrokerRegistration


def without_kafka_port(brokers: Collection[BrokerRegistration]) -> list[str]:
    """One line for each; none if no broker has such a port."""
    if not any(broker.kafka_address for broker in brokers):
        return []
    return [
        f"broker {broker.broker_id}: Kafka clients cannot reach the partitions that it serves: set kafka_listen there"
        for broker in brokers
        if not broker.kafka_address
    ]
