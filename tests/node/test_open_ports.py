"""Every setting that opens a port is known to the check of open ports."""

import pytest

from magnetar.cli.servers.insecure import REFUSING_LEVEL
from magnetar.metadata.model.access_records import PortRisk
from magnetar.metadata.model.codec import decode_bookie, decode_broker, encode_bookie, encode_broker
from magnetar.metadata.model.levels import FEATURE_LEVELS, SAFE_DEFAULTS
from magnetar.metadata.model.records import BookieRegistration, BrokerRegistration
from magnetar.node.open_ports import port_risk
from magnetar.roles.process import SETTINGS

NEEDED = {"metadata": {"data_dir": "d"}, "bookie": {"id": "b", "data_dir": "d"}, "broker": {"id": "b"}}
PORTS = [(role, key) for role, model in SETTINGS.items() for key in model.model_fields if key.endswith("listen")] + [
    ("broker", "kafka_listeners")
]


def risk_of(role, key, host, **settings):
    if role == "broker":
        settings |= {"kafka_listen": "127.0.0.1:1", "pulsar_listen": "127.0.0.1:2"}
        settings |= {"client_ca_file": "ca.crt"} if "tls_dir" in settings else {}
    address = f"other://{host}:9" if key == "kafka_listeners" else f"{host}:9"
    return port_risk(SETTINGS[role](**NEEDED[role] | {"http_listen": "127.0.0.1:3"} | settings | {key: address}))


@pytest.mark.parametrize(("role", "key"), PORTS)
def test_each_port_beyond_loopback_needs_tls_and_logins_or_the_setting(role, key):
    if key in ("internal_listen", "certificate_listen") or (key == "http_listen" and role != "broker"):
        expected = PortRisk.NONE
    else:
        expected = PortRisk.OPEN if key == "listen" else PortRisk.OPEN_UNLESS_ENFORCED
    assert risk_of(role, key, "host1", tls_dir="tls") is expected
    assert risk_of(role, key, "host1", tls_dir="tls", insecure=True) is PortRisk.NONE
    assert risk_of(role, key, "[::1]", tls_dir="tls") is PortRisk.NONE
    if key.startswith(("kafka", "pulsar")):
        assert risk_of(role, key, "host1") is PortRisk.OPEN


@pytest.mark.parametrize("role", ["bookie", "broker"])
def test_a_server_with_tls_is_open_through_a_plaintext_store_on_another_host(role):
    def risk(metadata, **settings):
        return risk_of(role, "internal_listen", "host1", tls_dir="tls", metadata=metadata, **settings)

    assert risk("etcd://127.0.0.1:2379,host2:2379") is PortRisk.OPEN
    assert risk("etcd://host2:2379", insecure=True) is PortRisk.NONE
    assert risk("etcds://host2:2379") is PortRisk.NONE
    assert risk("etcd://127.0.0.1:2379") is PortRisk.NONE
    assert risk_of(role, "listen", "127.0.0.1", metadata="etcd://host2:2379") is PortRisk.NONE


def test_a_registration_keeps_the_risk():
    for risk in PortRisk:
        assert decode_broker(encode_broker(BrokerRegistration("b", "b:1", port_risk=risk))).port_risk is risk
        assert decode_bookie(encode_bookie(BookieRegistration("b", "b:1", port_risk=risk))).port_risk is risk


def test_gateways_refuse_from_the_same_level_as_servers():
    assert FEATURE_LEVELS[SAFE_DEFAULTS] == REFUSING_LEVEL
