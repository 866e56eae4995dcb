"""Fixtures for a broker whose Kafka port has TLS and enforces access control."""

from datetime import timedelta
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.client import connect
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from testing.certificate_files import write_certificate


@pytest.fixture
def ca(tmp_path: Path) -> Path:
    authority = new_authority("test", days=1)
    write_certificate(tmp_path / "tls", authority, "127.0.0.1", "localhost")  # Java 2.1 checks the host name.
    (tmp_path / "ca.crt").write_bytes(authority.certificate)
    return tmp_path / "ca.crt"


@pytest.fixture
async def broker(cluster, ca):
    certificate = ServerCertificate(ca.parent / "tls", CollectorRegistry())
    return await cluster.start_broker(
        kafka_listen="127.0.0.1:0", encrypted=certificate, tls_dir="tls", tls_listen="127.0.0.1:0"
    )


@pytest.fixture
async def token(broker) -> str:
    """The token `app`, which may do everything with topics that begin with `app-`."""
    async with connect(f"127.0.0.1:{broker.port}") as client:
        await client.admin.topics.create("secret")
        access = client.admin.access
        created = await access.tokens.create("app", expires=timedelta(hours=1))
        await access.grant("token:app", "app-*", ["produce", "consume", "admin"])
        await access.tokens.create("operator", expires=timedelta(hours=1))
        await access.grant("token:operator", "*/*/*", ["operate"])
        await access.mode("enforce")
    return created.secret


def user(token: str) -> str:
    """Returns the SASL user name for a token."""
    return "_".join(token.split("_")[:2])
