"""The certificate of a server: files that fit, files that do not, and HTTP by both ways on one port."""

import asyncio
import socket
import ssl
import time
import urllib.request
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from magnetar.node import telemetry, tls
from magnetar.node.certificates import KeyPair, facts_of, issue, names, new_authority
from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BookieSettings
from magnetar.node.telemetry import HttpServer
from magnetar.node.tls import ServerCertificate, TlsError
from magnetar.roles.own_certificate import own_certificate
from testing.certificate_files import write_certificate


@pytest.fixture(scope="module")
def authority() -> KeyPair:
    return new_authority("test", days=3650)


@pytest.fixture
def registry() -> CollectorRegistry:
    return CollectorRegistry()


@pytest.fixture
def certificate(authority: KeyPair, tmp_path: Path, registry: CollectorRegistry) -> ServerCertificate:
    return ServerCertificate(write_certificate(tmp_path / "tls", authority, "127.0.0.1"), registry)


@pytest.fixture
async def port(certificate: ServerCertificate, registry: CollectorRegistry) -> AsyncIterator[int]:
    server = HttpServer(registry, list, certificate.context)
    yield server.start("127.0.0.1:0")
    await server.stop()


def test_half_of_a_new_pair_leaves_the_old_one_in_use(
    certificate: ServerCertificate, authority: KeyPair, tmp_path: Path, registry: CollectorRegistry
) -> None:
    (tmp_path / "tls/tls.key").write_bytes(issue(authority, "spiffe://test/broker", ["a"], 1).key)
    certificate.reload()
    certificate.check_names("127.0.0.1")
    assert "the new certificate is not used" in certificate.notices()[0]
    assert registry.get_sample_value("magnetar_certificate_unusable") == 1
    write_certificate(tmp_path / "tls", authority, "b.example")
    certificate.reload()
    certificate.check_names("b.example")
    assert certificate.notices() == []
    assert registry.get_sample_value("magnetar_certificate_unusable") == 0


def test_an_authority_that_cannot_be_read_leaves_the_old_one_in_use(
    certificate: ServerCertificate, authority: KeyPair, tmp_path: Path
) -> None:
    """Else no other server could be reached. `cat old.crt new.crt` joins two lines if the first file does not end with
    a line end."""
    old, new = authority.certificate, new_authority("test", days=1).certificate
    for unusable in (old.rstrip() + new, old + new[:300], b"x"):
        (tmp_path / "tls/ca.crt").write_bytes(unusable)
        certificate.reload()
        assert certificate.channel_tls().roots == old
        assert "ca.crt" in certificate.notices()[0]
    (tmp_path / "tls/ca.crt").write_bytes(old + new)
    certificate.reload()
    assert (certificate.channel_tls().roots, certificate.notices()) == (old + new, [])


async def test_a_new_certificate_without_the_announced_host_is_not_used(authority: KeyPair, tmp_path: Path) -> None:
    folder, parts = write_certificate(tmp_path / "tls", authority, "127.0.0.1", role="bookie"), Stack()
    settings = BookieSettings(
        id="b", cluster="test", data_dir=tmp_path, tls_dir=str(folder), internal_listen="127.0.0.1:7960"
    )
    certificate = await own_certificate("bookie", settings, CollectorRegistry(), parts)
    assert certificate is not None
    for role, cluster in (("broker", "test"), ("bookie", "other")):
        write_certificate(folder, authority, "127.0.0.1", role=role, cluster=cluster)
        certificate.reload()
        assert "the new certificate is not used" in certificate.notices()[0]
    write_certificate(folder, authority, "b.example", role="bookie")
    certificate.reload()
    certificate.check_names("127.0.0.1")
    write_certificate(folder, authority, "127.0.0.1", "b.example", role="bookie")
    certificate.reload()
    certificate.check_names("b.example")
    assert certificate.notices() == []
    await parts.close_in_time()


def test_a_notice_comes_when_a_tenth_of_the_life_is_left_and_at_most_30_days(
    certificate: ServerCertificate, registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert certificate.notices() == []
    assert (registry.get_sample_value("magnetar_certificate_expires_seconds") or 0) > 364 * 86400
    monkeypatch.setattr(tls, "_now", lambda: datetime.now(UTC) + timedelta(days=340))
    assert "the certificate expires" in certificate.notices()[0]


def test_a_key_that_others_can_read_is_refused(authority: KeyPair, tmp_path: Path) -> None:
    folder = write_certificate(tmp_path / "tls", authority, "a")
    (folder / "tls.key").chmod(0o644)
    with pytest.raises(TlsError, match="other users can read or change the key: run `chmod 600"):
        ServerCertificate(folder, CollectorRegistry())


def test_a_directory_without_certificate_is_refused_with_the_command_that_makes_one(tmp_path: Path) -> None:
    with pytest.raises(TlsError, match="no such file or directory; create the files with `magnetar certs issue`"):
        ServerCertificate(tmp_path, CollectorRegistry())


def test_a_certificate_without_the_announced_host_is_refused(certificate: ServerCertificate) -> None:
    with pytest.raises(TlsError, match=r"issue one with --host b0\.example.*names=`127\.0\.0\.1`"):
        certificate.check_names("b0.example")


def test_a_server_needs_a_certificate_for_its_role_in_its_cluster(authority: KeyPair, tmp_path: Path) -> None:
    folder = write_certificate(tmp_path / "tls", authority, "a", role="bookie")
    certificate = ServerCertificate(folder, CollectorRegistry())
    certificate.check_cluster("bookie", "test")
    assert certificate.cluster_of("bookie") == "test"
    with pytest.raises(TlsError, match=r"is not for a broker.*identities=`spiffe://test/bookie`"):
        certificate.check_cluster("broker", "test")
    with pytest.raises(TlsError, match=r"for another cluster.*its_cluster=`test` cluster=`production`"):
        certificate.check_cluster("bookie", "production")
    (folder / "ca.crt").unlink()
    with pytest.raises(TlsError, match="need the certificate of the cluster's CA"):
        ServerCertificate(folder, CollectorRegistry()).check_authority()


@pytest.mark.parametrize(
    ("host", "is_named"),
    [("b0.brokers.example", True), ("B0.Brokers.example", True), ("a.b0.brokers.example", False),
     ("brokers.example", False), ("10.0.0.5", True), ("10.0.0.6", False), ("[::1]", True), ("localhost", True)],
)  # fmt: skip
def test_a_star_stands_for_one_part_of_a_name(authority: KeyPair, host: str, is_named: bool) -> None:
    made = issue(authority, "spiffe://test/broker", ["*.brokers.example", "10.0.0.5", "::1", "localhost"], 1)
    assert names(facts_of(made.certificate), host) == is_named


async def test_one_port_takes_http_and_https(port: int, authority: KeyPair) -> None:
    trusted = ssl.create_default_context(cadata=authority.certificate.decode())

    def fetch(scheme: str, context: ssl.SSLContext | None) -> int:
        with urllib.request.urlopen(f"{scheme}://127.0.0.1:{port}/livez", timeout=10, context=context) as response:
            return int(response.status)

    assert await asyncio.to_thread(fetch, "http", None) == 200
    assert await asyncio.to_thread(fetch, "https", trusted) == 200


async def test_a_very_slow_request_is_cut_off_also_if_it_is_encrypted(
    port: int, authority: KeyPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each byte comes in time, the whole request does not."""
    monkeypatch.setattr(telemetry, "REQUEST_TIMEOUT_S", 0.5)
    trusted = ssl.create_default_context(cadata=authority.certificate.decode())

    def drip() -> None:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=10) as plain,
            trusted.wrap_socket(plain, server_hostname="127.0.0.1") as encrypted,
        ):
            for _ in range(100):
                encrypted.sendall(b"G")
                time.sleep(0.05)

    with pytest.raises(OSError):  # noqa: PT011  a broken pipe, a reset, or what ssl makes of it
        await asyncio.to_thread(drip)


def test_a_certificate_is_issued_while_two_authorities_are_trusted(authority: KeyPair) -> None:
    both = KeyPair(new_authority("old", days=1).certificate + authority.certificate, authority.key)
    assert facts_of(issue(both, "spiffe://test/broker", ["a"], 1).certificate).issuer == "CN=CA of test"
