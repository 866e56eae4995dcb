"""A secured broker's Kafka port requires TLS of other hosts, unless a setting says otherwise."""

import asyncio
import ssl
from contextlib import closing

import pytest
from prometheus_client import CollectorRegistry

from magnetar.node.certificates import new_authority
from magnetar.node.named_listeners import Plaintext
from magnetar.node.settings import BrokerSettings
from magnetar.node.tls import ServerCertificate
from testing.certificate_files import write_certificate

API_VERSIONS_REQUEST = bytes.fromhex("0000000a 0012 0000 00000001 0000")


async def responds(port: int, context: ssl.SSLContext | None) -> bool:
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    with closing(writer):
        writer.write(API_VERSIONS_REQUEST)
        try:
            return bool(await reader.read(1))
        except ConnectionResetError:
            return False


@pytest.mark.parametrize(("requires_tls", "from_here"), [(None, True), (False, True), (True, False)])
async def test_only_the_setting_makes_local_clients_use_tls(cluster, tmp_path, requires_tls, from_here):
    authority = new_authority("test", days=1)
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    broker = await cluster.start_broker(
        kafka_listen="127.0.0.1:0",
        kafka_require_tls=requires_tls,
        encrypted=certificate,
        tls_dir="tls",
        tls_listen="127.0.0.1:0",
    )
    assert await responds(broker.protocols[0].port, None) == from_here
    assert await responds(broker.protocols[0].port, ssl.create_default_context(cadata=authority.certificate.decode()))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, Plaintext.EVERYONE),
        ({"tls_dir": "tls"}, Plaintext.LOOPBACK),
        ({"tls_dir": "tls", "internal_listen": "host1:7850"}, Plaintext.LOOPBACK),
        ({"tls_dir": "tls", "internal_listen": "host1:7850", "listen": "host1:7650"}, Plaintext.EVERYONE),
        ({"tls_dir": "tls", "kafka_require_tls": "false", "pulsar_require_tls": "false"}, Plaintext.EVERYONE),
        ({"tls_dir": "tls", "kafka_require_tls": "true", "pulsar_require_tls": "true"}, Plaintext.NO_ONE),
    ],
)
def test_the_ports_of_other_protocols_close_with_the_native_plaintext_port(settings, expected):
    broker = BrokerSettings(id="b", kafka_listen="host1:9092", kafka_listeners="other://host1:9094", **settings)
    assert {broker.pulsar_plaintext, *(one.plaintext for one in broker.all_kafka_listeners)} == {expected}
