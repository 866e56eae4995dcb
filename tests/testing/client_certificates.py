"""A shared broker at which clients can log in with certificates."""

import subprocess

import pytest

from magnetar.roles.certificates import create_authority, issue_certificate
from testing.shared_broker import ANY_PORT, SharedBroker


def issued(ca_folder, name, days=1):
    issue_certificate(ca_folder, f"client/{name}", [], days, "test")
    return ca_folder / "client" / name


def by_openssl(folder, subject, *extensions, issuer=None, key=("ec", "-pkeyopt", "ec_paramgen_curve:P-256")):
    """Issues a certificate as a company's own tools would. It is both `tls.crt` and `ca.crt` of the folder."""
    folder.mkdir()
    command = ["openssl", "req", "-x509", "-newkey", *key, "-nodes"]
    command += ["-config", "/dev/null", "-subj", subject, "-keyout", folder / "ca.key", "-out", folder / "ca.crt"]
    command += [word for one in extensions for word in ("-addext", one)]
    command += ["-CA", issuer / "ca.crt", "-CAkey", issuer / "ca.key"] if issuer else []
    subprocess.run(command, check=True, capture_output=True)
    (folder / "tls.key").write_bytes((folder / "ca.key").read_bytes())
    (folder / "tls.crt").write_bytes((folder / "ca.crt").read_bytes())
    return folder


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
