"""A shared broker at which clients can log in with certificates."""

import pytest

from magnetar.roles.certificates import create_authority, issue_certificate
from testing.shared_broker import ANY_PORT, SharedBroker


def issued(ca_folder, name, days=1):
    issue_certificate(ca_folder, f"client/{name}", [], days, "test")
    return ca_folder / "client" / name


@pytest.fixture
async def certified(cluster, tmp_path):
    """`app` is the folder of the certificate of `cert:app`, which may produce to and consume from `app-*`."""
    create_authority(tmp_path / "clients", "clients", 10)
    async with SharedBroker(cluster, tmp_path) as shared:
        shared.settings = {"client_ca_file": str(tmp_path / "clients/ca.crt"), "certificate_listen": ANY_PORT}
        await shared.start(**shared.settings)
        await shared.admin.access.grant("cert:app", "app-*", ["produce", "consume"])
        await shared.admin.topics.create("secret", partitions=1)
        shared.app = issued(tmp_path / "clients", "app")
        yield shared
