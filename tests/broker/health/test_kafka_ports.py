"""Brokers that Kafka clients cannot reach are named."""

from magnetar.broker.health.checks import without_kafka_port
from magnetar.metadata.model.records import BrokerRegistration


def test_a_broker_without_the_port_that_others_have_is_named() -> None:
    plain, open_one = BrokerRegistration("b1", "b1:7650"), BrokerRegistration("b2", "b2:7650", kafka_address="b2:9092")
    [notice] = without_kafka_port([plain, open_one])
    assert notice.startswith("broker b1: ")
    assert without_kafka_port([plain]) == without_kafka_port([open_one]) == []
