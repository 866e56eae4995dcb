"""A bad renewal never replaces a good certificate, and releases under one root CA do not trust each other."""

import asyncio
import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage
from prometheus_client import CollectorRegistry

from magnetar.client._transport.contexts import NamedFile
from magnetar.client._transport.credentials import TlsFiles
from magnetar.console.http import certificate_renewal
from magnetar.node.authorization import certificates_only
from magnetar.node.lifecycle import Stack
from magnetar.node.server import InternalPort, serve
from magnetar.node.settings import BrokerSettings
from magnetar.node.tls import RELOAD_S, ServerCertificate
from magnetar.roles.own_certificate import own_certificate
from magnetar.roles.process import RoleError
from magnetar.rpc.channel import open_channel
from magnetar.rpc.renewed_roots import without_superseded


def signed(
    name,
    issuer=None,
    *,
    is_ca=False,
    key=None,
    days=(-9, 30),
    usages=(Usage.SERVER_AUTH, Usage.CLIENT_AUTH),
    extra=None,
):
    """Returns a certificate and its key."""
    key, subject = key or ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(f"CN={name}")
    begins, ends = (datetime.now(UTC) + timedelta(one) for one in days)
    issuer_name = issuer[0].subject if issuer else subject
    builder = x509.CertificateBuilder(issuer_name, subject, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(begins).not_valid_after(ends)
    builder = builder.add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    if extra:
        builder = builder.add_extension(extra, critical=False)
    if not is_ca:
        names = [x509.IPAddress(ip_address("127.0.0.1")), x509.UniformResourceIdentifier("spiffe://magnetar/broker")]
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
    return builder.sign(issuer[1] if issuer else key, SHA256()), key


def pem(*chain):
    return b"".join(certificate.public_bytes(Encoding.PEM) for certificate, _ in chain)


def install(folder, chain, trusted):
    folder.mkdir(exist_ok=True)
    (folder / "tls.key").touch(0o600)
    (folder / "tls.key").write_bytes(chain[0][1].private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    (folder / "tls.crt").write_bytes(pem(*chain))
    (folder / "ca.crt").write_bytes(pem(trusted))
    return folder


ROOT, OTHER = signed("root", is_ca=True), signed("other", is_ca=True)
INTERMEDIATE = signed("intermediate", ROOT, is_ca=True)


@pytest.fixture
async def start(tmp_path):
    parts = Stack()
    settings = BrokerSettings(id="b", tls_dir=str(tmp_path), internal_listen="127.0.0.1:7850")
    yield lambda: own_certificate("broker", settings, CollectorRegistry(), parts)
    await parts.close()


@pytest.mark.parametrize(
    ("chain", "words"),
    [
        ([signed("b", ROOT, key=ec.generate_private_key(ec.SECP521R1()))], "gRPC cannot use this type of key"),
        ([signed("b", ROOT, key=ed25519.Ed25519PrivateKey.generate())], "gRPC cannot use this type of key"),
        ([signed("b", ROOT, days=(-9, -1))], "has expired"),
        ([signed("b", ROOT, days=(1, 9))], "not valid yet"),
        ([signed("b", OTHER)], "reject it as a server certificate"),
        ([signed("b", INTERMEDIATE)], "reject it as a server certificate"),
        ([signed("b", ROOT, usages=[Usage.SERVER_AUTH])], "reject it as a client certificate"),
    ],
)
async def test_a_bad_renewal_leaves_the_old_certificate_in_use(start, tmp_path, chain, words):
    good = signed("b", ROOT)
    install(tmp_path, [good], ROOT)
    certificate = await start()
    install(tmp_path, chain, ROOT)
    certificate.reload()
    assert certificate.channel_tls().certificate == pem(good)
    assert words in certificate.notices()[0]

    better = [signed("b", INTERMEDIATE, key=ec.generate_private_key(ec.SECP384R1())), INTERMEDIATE]
    install(tmp_path, better, ROOT)
    certificate.reload()
    assert (certificate.channel_tls().certificate, certificate.notices()) == (pem(*better), [])


async def test_a_server_does_not_start_with_a_key_that_grpc_cannot_use(start, tmp_path):
    install(tmp_path, [signed("b", ROOT, key=ed25519.Ed25519PrivateKey.generate())], ROOT)
    with pytest.raises(RoleError, match="RSA, P-256 or P-384"):
        await start()


def test_a_certificate_from_a_public_ca_can_be_renewed_although_ca_crt_is_another_ca(tmp_path):
    certificate = ServerCertificate(install(tmp_path, [signed("b", OTHER)], ROOT), CollectorRegistry())
    renewed = signed("b", OTHER)
    install(tmp_path, [renewed], ROOT)
    certificate.reload()
    assert certificate.channel_tls().certificate == pem(renewed)


def test_the_console_does_not_load_an_expired_certificate(tmp_path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate_renewal.load_renewed(context, install(tmp_path, [signed("c", OTHER)], ROOT))
    with pytest.raises(ValueError, match="has expired"):
        certificate_renewal.load_renewed(context, install(tmp_path, [signed("c", OTHER, days=(-9, -1))], ROOT))


async def test_a_server_that_trusts_an_intermediate_ca_rejects_its_siblings(tmp_path):
    """The Helm chart relies on this: each release trusts only its own CA, which a company's root CA may have signed."""
    folders = {
        name: install(tmp_path / name, [signed(name, ca), ca], INTERMEDIATE)
        for name, ca in (("own", INTERMEDIATE), ("sibling", signed("sibling", ROOT, is_ca=True)))
    }
    own, sibling = (ServerCertificate(folder, CollectorRegistry()) for folder in folders.values())
    server = await serve([], "127.0.0.1:0", credentials=own.credentials(for_servers=True))

    async def status(caller):
        tls = caller.channel_tls()
        credentials = grpc.ssl_channel_credentials(tls.roots, tls.key, tls.certificate)
        options = [("grpc.enable_http_proxy", 0)]
        async with grpc.aio.secure_channel(f"127.0.0.1:{server.port}", credentials, options) as channel:
            return await channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30).code()

    assert await asyncio.gather(status(own), status(sibling)) == [grpc.StatusCode.OK, grpc.StatusCode.UNAVAILABLE]
    await server.stop(0)


@pytest.mark.parametrize("is_intermediate", [False, True])
def test_a_ca_that_expires_before_the_certificate_is_reported(tmp_path, is_intermediate):
    ca, registry = signed("ending", ROOT, is_ca=True, days=(-90, 2)), CollectorRegistry()
    certificate = ServerCertificate(install(tmp_path, [signed("b", ca), ca], ROOT if is_intermediate else ca), registry)
    assert registry.get_sample_value("magnetar_certificate_expires_seconds") <= 2 * 86400
    assert "CA expires" in certificate.notices()[0]
    (tmp_path / "ca.crt").write_bytes(pem(ca, signed("ending", ROOT, is_ca=True, key=ca[1])))
    certificate.reload()
    assert certificate.notices() == []


@pytest.mark.parametrize("issuers", [[ROOT], [INTERMEDIATE, ROOT]])
async def test_an_open_connection_is_refused_once_its_ca_is_removed(tmp_path, issuers):
    own = ServerCertificate(install(tmp_path, [signed("b", issuers[0]), *issuers[:-1]], ROOT), CollectorRegistry())
    server, address = await InternalPort("127.0.0.1:0", "127.0.0.1", own).serve([], certificates_only("magnetar"))
    async with open_channel(address, tls=own.channel_tls()) as channel:
        check = channel.unary_unary("/grpc.health.v1.Health/Check")
        stream = channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=60, wait_for_ready=True)
        await stream.read()
        (tmp_path / "ca.crt").write_bytes(pem(OTHER, ROOT))
        own.reload()
        assert await check(b"", timeout=60).code() is grpc.StatusCode.OK
        same_name = signed("root", is_ca=True)
        install(tmp_path, [signed("b", same_name)], same_name)
        own.reload()
        for call in (check(b"", timeout=60), stream):
            assert "no longer in ca.crt" in await call.details()
    await server.stop(0)


@pytest.mark.parametrize("is_rsa", [False, True])
@pytest.mark.parametrize("first_ca", [None, OTHER], ids=["first", "replacement"])
async def test_a_ca_that_is_renewed_with_another_spelling_of_its_name_stays_trusted(tmp_path, first_ca, is_rsa):
    ca = signed("root", is_ca=True, key=rsa.generate_private_key(65537, 2048)) if is_rsa else ROOT
    own = ServerCertificate(install(tmp_path, [signed("b", first_ca or ca)], first_ca or ca), CollectorRegistry())
    install(tmp_path, [signed("b", ca)], ca)
    own.reload()
    server, address = await InternalPort("127.0.0.1:0", "127.0.0.1", own).serve([], certificates_only("magnetar"))
    (tmp_path / "ca.crt").write_bytes(renewed := pem(signed("Root", is_ca=True, key=ca[1])))
    own.reload()
    async with open_channel(address, tls=own.channel_tls()) as channel:
        call = channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=60, wait_for_ready=True)
        problem = await call.details()
    await server.stop(0)
    assert (own.channel_tls().roots, problem) == (renewed, "")


@pytest.mark.parametrize("order", [1, -1])
async def test_the_expired_certificate_of_a_renewed_ca_may_stay_in_the_file(tmp_path, order):
    expired = signed("root", is_ca=True, key=ROOT[1], days=(-9, -1))
    (install(tmp_path, [signed("b", ROOT)], ROOT) / "ca.crt").write_bytes(pem(*[expired, OTHER, ROOT][::order]))
    own = ServerCertificate(tmp_path, CollectorRegistry())
    server, address = await InternalPort("127.0.0.1:0", "127.0.0.1", own).serve([], certificates_only("magnetar"))
    async with open_channel(address, tls=own.channel_tls()) as channel:
        call = channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=60, wait_for_ready=True)
        problem = await call.details()
    await server.stop(0)
    assert problem == ""


def test_only_the_unusable_certificates_of_a_renewed_ca_are_removed():
    others = [("root", None, (-1, 99)), ("renamed", ROOT[1], (-1, 99)), ("root", ROOT[1], (-1, 99))]
    roots = pem(ROOT, ROOT, *(signed(name, is_ca=True, key=key, days=days) for name, key, days in others))
    future = signed("root", is_ca=True, key=ROOT[1], days=(1, 99))
    crossed = signed("root", OTHER, is_ca=True, key=ROOT[1], days=(-9, -1))
    assert without_superseded(pem(crossed, future) + roots).lstrip() == roots


def test_servers_and_clients_drop_the_old_certificate_of_a_ca_before_it_expires(tmp_path, monkeypatch):
    old = signed("root", is_ca=True, key=ROOT[1], days=(-9, 1))
    (install(tmp_path, [signed("b", ROOT)], ROOT) / "ca.crt").write_bytes(pem(old, ROOT))
    own, files = ServerCertificate(tmp_path, CollectorRegistry()), TlsFiles(NamedFile(tmp_path / "ca.crt", "ca="), None)
    server, client = own.channel_tls(), files.current()
    own.reload()
    assert (own.channel_tls(), files.current()) == (server, client)
    with monkeypatch.context() as later:
        later.setattr("time.time", lambda: old[0].not_valid_after_utc.timestamp() - 2 * RELOAD_S)
        own.reload()
        assert own.channel_tls() != server
        assert files.current() != client
        assert without_superseded(client.roots).lstrip() == pem(ROOT)


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("obstacle", ["serial number", "key identifier", "date"])
async def test_a_ca_stays_in_use_and_its_expiry_is_reported_if_its_renewal_is_unusable(tmp_path, obstacle, order):
    old = signed("root", is_ca=True, days=(-99, 2), extra=x509.SubjectKeyIdentifier(b"a"))
    identifier = x509.SubjectKeyIdentifier(b"b" if obstacle == "key identifier" else b"a")
    new = signed("root", is_ca=True, key=old[1], days=(1 if obstacle == "date" else -1, 99), extra=identifier)
    named = ([x509.DirectoryName(old[0].issuer)], old[0].serial_number) if obstacle == "serial number" else (None, None)
    install(tmp_path, [signed("b", old, extra=x509.AuthorityKeyIdentifier(b"a", *named))], old)
    (tmp_path / "ca.crt").write_bytes(pem(*[old, new][::order]))
    own = ServerCertificate(tmp_path, CollectorRegistry())
    assert "the certificate's CA expires" in "".join(own.notices())
    server, address = await InternalPort("127.0.0.1:0", "127.0.0.1", own).serve([], certificates_only("magnetar"))
    async with open_channel(address, tls=own.channel_tls()) as channel:
        call = channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=60, wait_for_ready=True)
        problem = await call.details()
    await server.stop(0)
    assert problem == ""
