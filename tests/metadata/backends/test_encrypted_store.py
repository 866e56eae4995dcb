"""`etcds://`: the metadata store by TLS, in etcd and in `magnetar metadata`."""

import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from metadata.conftest import Etcd
from prometheus_client import CollectorRegistry

from magnetar.metadata.backends.etcd import EtcdMetadata
from magnetar.metadata.backends.etcd_channel import NoMetadataStore, Times
from magnetar.metadata.server.server import MetadataServer
from magnetar.metadata.store import MetadataError, MetadataUnavailable, Put
from magnetar.node.authorization import certificates_only
from magnetar.node.certificates import KeyPair, new_authority
from magnetar.node.server import InternalPort
from magnetar.node.tls import ServerCertificate
from testing.certificate_files import write_certificate
from testing.etcd_programs import etcd_program
from testing.ports import free_ports

IMPATIENT = Times(attempt_s=2.0, call_s=2.0, ping_s=0.1)


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=1)


@pytest.fixture
def broker(authority: KeyPair, tmp_path: Path) -> ServerCertificate:
    return ServerCertificate(write_certificate(tmp_path / "broker", authority, "127.0.0.1"), CollectorRegistry())


@pytest.fixture
async def server(authority: KeyPair, tmp_path: Path) -> AsyncIterator[MetadataServer]:
    folder = write_certificate(tmp_path / "metadata", authority, "127.0.0.1", role="metadata")
    certificate = ServerCertificate(folder, CollectorRegistry())
    server = await MetadataServer.open(
        tmp_path / "data",
        "",
        CollectorRegistry(),
        authorizer=certificates_only(certificate.cluster_of("metadata")),
        internal=InternalPort("127.0.0.1:0", "127.0.0.1", certificate),
    )
    yield server
    await server.stop(0)


async def test_the_store_of_magnetar_is_used_by_tls_alone(server: MetadataServer, broker: ServerCertificate) -> None:
    async with await EtcdMetadata.open(f"etcds://{server.address}", tls=broker.channel_tls) as store:
        lease = await store.grant_lease(30)
        assert lease.lease_id
        assert await store.get("/magnetar/a") is None
    with pytest.raises(MetadataError, match="expects TLS, use etcds:// and a certificate of its CA"):
        await EtcdMetadata.open(f"etcd://{server.address}", open_s=1.0, times=IMPATIENT)


async def test_a_server_of_another_cluster_is_refused_by_the_store(
    server: MetadataServer, authority: KeyPair, tmp_path: Path
) -> None:
    folder = write_certificate(tmp_path / "other", authority, "127.0.0.1", cluster="production")
    other = ServerCertificate(folder, CollectorRegistry())
    with pytest.raises(NoMetadataStore, match="the certificate names no server or operator of this cluster"):
        await EtcdMetadata.open(f"etcds://{server.address}", open_s=1.0, times=IMPATIENT, tls=other.channel_tls)


@pytest.mark.process
async def test_etcd_that_demands_certificates(authority: KeyPair, broker: ServerCertificate, tmp_path: Path) -> None:
    client, peer = free_ports(2)
    folder = write_certificate(tmp_path / "etcd", authority, "127.0.0.1", role="metadata")
    etcd = Etcd("m0", tmp_path, f"m0=http://127.0.0.1:{peer}", client, peer, folder)
    etcd.start()
    try:
        async with await EtcdMetadata.open(f"etcds://{etcd.address}", open_s=20, tls=broker.channel_tls) as store:
            assert await store.get("/magnetar/a") is None
    finally:
        etcd.kill()


@pytest.mark.process
async def test_etcd_with_users_knows_a_server_by_its_certificate(
    authority: KeyPair, broker: ServerCertificate, tmp_path: Path
) -> None:
    client, peer = free_ports(2)
    folder = write_certificate(tmp_path / "etcd", authority, "127.0.0.1", role="metadata")
    root = write_certificate(tmp_path / "root", authority, role="operator/root")
    etcd = Etcd("m0", tmp_path, f"m0=http://127.0.0.1:{peer}", client, peer, folder)
    etcd.start()

    def etcdctl(*words: str) -> None:
        files = [f"--cacert={root / 'ca.crt'}", f"--cert={root / 'tls.crt'}", f"--key={root / 'tls.key'}"]
        subprocess.run([etcd_program().with_name("etcdctl"), f"--endpoints={etcd.address}", *files, *words], check=True)

    try:
        assert etcd.wait_listening()
        for user, role in (("root", "root"), ("broker", "magnetar")):
            etcdctl("user", "add", user, "--no-password")
            etcdctl("role", "add", role)
            etcdctl("user", "grant-role", user, role)
        etcdctl("auth", "enable")
        options = {"tls": broker.channel_tls, "known_key": "/magnetar/test/instance"}
        with pytest.raises(MetadataError, match="a role for the prefix /magnetar/"):
            await EtcdMetadata.open(f"etcds://{etcd.address}", **options)
        etcdctl("role", "grant-permission", "magnetar", "--prefix=true", "readwrite", "/magnetar/test/")
        async with await EtcdMetadata.open(f"etcds://{etcd.address}", **options) as store:
            lease = await store.grant_lease(30)
            await store.txn([], [Put("/magnetar/test/a", b"1", lease.lease_id)])
            etcdctl("role", "add", "another")
            assert len((await store.range("/magnetar/test/")).items) == 1
            with pytest.raises(MetadataError, match="permission denied"):
                await store.get("/magnetar/production/a")
    finally:
        etcd.kill()


async def test_without_root_an_endpoint_proves_itself_by_a_read(fake_etcd: Any) -> None:
    fake_etcd.responses["Maintenance/Status"] = lambda request: fake_etcd.DENIED
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        assert await store.get("/magnetar/a") is None


async def test_a_request_is_repeated_that_a_change_of_rights_has_overtaken(fake_etcd: Any) -> None:
    responses = [fake_etcd.responses["KV/Range"](b""), fake_etcd.OLD_PERMISSIONS, fake_etcd.responses["KV/Range"](b"")]
    fake_etcd.responses["KV/Range"] = lambda request: responses.pop(0)
    async with await EtcdMetadata.open(fake_etcd.url) as store:
        assert await store.get("/magnetar/a") is None
    assert responses == []


async def test_without_a_certificate_the_remedy_is_named() -> None:
    with pytest.raises(MetadataError, match="set tls_dir"):
        await EtcdMetadata.open("etcds://127.0.0.1:1")


async def test_a_plain_store_says_so(broker: ServerCertificate, tmp_path: Path) -> None:
    server = await MetadataServer.open(tmp_path / "data", "127.0.0.1:0", CollectorRegistry())
    try:
        with pytest.raises(MetadataUnavailable, match="does not use TLS"):
            await EtcdMetadata.open(f"etcds://{server.address}", open_s=1.0, times=IMPATIENT, tls=broker.channel_tls)
    finally:
        await server.stop(0)
