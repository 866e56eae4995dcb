"""Health reports a Kafka port that accepts plaintext, and a setting makes the port require TLS."""

import asyncio
import ssl
from contextlib import closing

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.node.certificates import new_authority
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


@pytest.mark.parametrize("requires_tls", [False, True])
async def test_health_names_the_kafka_port_if_it_accepts_plaintext(cluster, tmp_path, requires_tls):
    authority = new_authority("test", days=1)
    certificate = ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), CollectorRegistry())
    broker = await cluster.start_broker(
        kafka_listen="127.0.0.1:0",
        kafka_require_tls=requires_tls,
        encrypted=certificate,
        tls_dir="tls",
        tls_listen="127.0.0.1:0",
    )
    async with connect(broker.address) as client:
        await client.admin.access.grant("anonymous", "*/*/*", "operate")
        await client.admin.access.mode("enforce")
        notices = (await client.admin.cluster.health()).notices
    assert any("Kafka port accepts plain text" in notice for notice in notices) != requires_tls
    assert await responds(broker.protocols[0].port, None) != requires_tls
    assert await responds(broker.protocols[0].port, ssl.create_default_context(cadata=authority.certificate.decode()))
