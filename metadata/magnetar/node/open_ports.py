"""Decides which ports of a server let other hosts in without TLS and a login. Such ports are *open*.

1. From the level of SAFE_DEFAULTS, a server with an open port starts only if it has the setting `insecure`.
2. Below that level it starts anyway, so that a rolling upgrade never stops halfway. The level cannot be raised while
   such a server runs.
3. From that level, access control cannot be turned off if that would open a port.

`internal_listen` and `certificate_listen` always demand a certificate. The HTTP port of a bookie or a metadata server
has only the probes and metrics without names. A broker's also has the schema registry and Pulsar's admin API.

The metadata store holds every permission. If a server with TLS reaches it in plaintext beyond loopback, the store's
port therefore counts as an open port of that server.

Pure: this module does no I/O.
"""

from magnetar.metadata.model.access_records import PortRisk
from magnetar.node.settings import BrokerSettings, Joining, Listening, is_beyond_loopback


def open_ports(settings: Listening, *, is_enforced: bool) -> list[str]:
    """Returns the addresses of the open ports, or none if the operator has allowed them."""
    if settings.insecure:
        return []
    ports = [(settings.listen, False), *(_client_ports(settings) if isinstance(settings, BrokerSettings) else ())]
    own = [listen for listen, is_guarded in ports if is_beyond_loopback(listen) and not (is_guarded and is_enforced)]
    return [*own, *open_store_ports(settings)]


def open_store_ports(settings: Listening) -> list[str]:
    """Returns the plaintext ports of the metadata store through which other hosts could bypass this server's logins."""
    if not (isinstance(settings, Joining) and settings.internal_listen and settings.plain_metadata):
        return []
    return list(filter(is_beyond_loopback, settings.metadata.removeprefix("etcd://").split(",")))


def port_risk(settings: Listening) -> PortRisk:
    """Returns what a server registers about its ports, which stays true when the access mode changes."""
    if open_ports(settings, is_enforced=True):
        return PortRisk.OPEN
    return PortRisk.OPEN_UNLESS_ENFORCED if open_ports(settings, is_enforced=False) else PortRisk.NONE


def _client_ports(settings: BrokerSettings) -> list[tuple[str, bool]]:
    """Returns each address, and whether enforcing access control is enough to secure it.

    A port that has a certificate accepts plaintext from other hosts only if the operator has asked for that, or if
    `listen` is open too. The HTTP port refuses plaintext whenever access control is enforced.
    """
    has_tls = bool(settings.tls_dir)
    kafka = settings.all_kafka_listeners if settings.kafka_listen else []
    return [
        (settings.tls_listen, True),
        *((listener.listen, has_tls or bool(listener.tls_dir)) for listener in kafka),
        (settings.pulsar_listen, has_tls),
        (settings.pulsar_relay_listen, has_tls),
        (settings.http_address, True),
    ]
