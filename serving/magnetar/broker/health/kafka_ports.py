"""Finds the brokers that have no Kafka port although other brokers have one.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection

from magnetar.metadata.model.records import BrokerRegistration


def without_kafka_port(brokers: Collection[BrokerRegistration]) -> list[str]:
    """Returns one notice for each broker without a Kafka port, or nothing if no broker has such a port."""
    if not any(broker.kafka_address for broker in brokers):
        return []
    return [
        f"broker {broker.broker_id}: Kafka clients cannot reach the partitions that it serves: set kafka_listen there"
        for broker in brokers
        if not broker.kafka_address
    ]
