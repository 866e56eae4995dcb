"""Reports client addresses that are missing, or that lead to the wrong broker.

A client that is sent to a shared address reaches only one of the brokers, so the shards of the others fail for it.

Pure: this module does no I/O.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from magnetar.broker.health.checks import Finding
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.node.settings import is_every_interface

NAMED_MAX = 5


def shared_addresses(brokers: Iterable[BrokerRegistration]) -> list[Finding]:
    """Returns a problem for each address that several brokers advertise."""
    users: dict[str, dict[str, str]] = defaultdict(dict)
    for broker in brokers:
        if broker.leaving and not broker.unfit:  # Its successor may already use its address.
            continue
        for setting, address in _advertised(broker):
            # For a wildcard, each client is given the address to which it has connected.
            if address and not is_every_interface(address.rpartition(":")[0]):
                users[address.lower()].setdefault(broker.broker_id, setting)
    return [_problem(address, settings) for address, settings in sorted(users.items()) if len(settings) > 1]


def without_certificate_port(brokers: Collection[BrokerRegistration]) -> list[str]:
    """Returns a notice for each broker that lacks the port for clients with certificates although another has it."""
    if not any(broker.certificate_address for broker in brokers):
        return []
    return [
        f"broker {broker.broker_id}: clients with a certificate cannot reach the shards that it serves: set "
        "certificate_listen on this broker"
        for broker in brokers
        if not broker.certificate_address
    ]


def _advertised(broker: BrokerRegistration) -> Iterator[tuple[str, str]]:
    """Yields each address with the setting that changes it."""
    yield "advertised_address", broker.address
    yield "tls_advertised_address", broker.tls_address
    yield "certificate_advertised_address", broker.certificate_address
    yield "kafka_advertised_address", broker.kafka_address
    for _, address in broker.kafka_listeners:
        yield "kafka_advertised_listeners", address
    yield "pulsar_advertised_address", broker.pulsar_address


def _problem(address: str, settings: dict[str, str]) -> Finding:
    more = f" and {len(settings) - NAMED_MAX} more" if len(settings) > NAMED_MAX else ""
    return Finding(
        f"brokers {', '.join(sorted(settings)[:NAMED_MAX])}{more} advertise the same address {address}, so clients "
        f"cannot reach all shards: give each broker its own address in {' and '.join(sorted(set(settings.values())))}",
        "broker",
    )
