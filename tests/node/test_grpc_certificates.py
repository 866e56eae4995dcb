"""gRPC has its own TLS library, which accepts fewer files than the one that checks them."""

import ssl
from codecs import BOM_UTF8
from datetime import UTC, datetime, timedelta

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from prometheus_client import CollectorRegistry

from magnetar.gateway import certificate as gateway
from magnetar.node.certificates import facts_of, new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.rpc.channel import open_channel
from testing.certificate_files import write_certificate


async def test_files_may_begin_with_a_byte_order_mark(tmp_path):
    folder = write_certificate(tmp_path / "tls", new_authority("test", days=1), "127.0.0.1")
    for file in folder.iterdir():
        file.write_bytes(BOM_UTF8 + file.read_bytes())
    own, server = ServerCertificate(folder, CollectorRegistry()), grpc.aio.server()
    credentials = own.credentials(for_servers=True), gateway.Certificate(folder).grpc_credentials()
    ports = [server.add_secure_port("127.0.0.1:0", one) for one in credentials]
    await server.start()
    try:
        for port in ports:
            async with open_channel(f"127.0.0.1:{port}", tls=own.channel_tls()) as channel:
                call = channel.unary_unary("/test/None")(b"", timeout=60, wait_for_ready=True)
                assert await call.code() is grpc.StatusCode.UNIMPLEMENTED
    finally:
        await server.stop(0)


def test_an_rsa_key_that_is_restricted_to_pss_does_not_work_with_grpc():
    key, name, now = rsa.RSAPublicNumbers(65537, 2**2047 + 1).public_key(), x509.Name([]), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key, 1, now, now + timedelta(days=1))
    der = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(
        serialization.Encoding.DER
    )
    plain, pss = bytes.fromhex("2a864886f70d0101010500"), bytes.fromhex("2a864886f70d01010a3000")
    assert facts_of(ssl.DER_cert_to_PEM_cert(der).encode()).works_with_grpc
    assert not facts_of(ssl.DER_cert_to_PEM_cert(der.replace(plain, pss)).encode()).works_with_grpc


@pytest.mark.parametrize(("retry_s", "is_renewed"), [(0, True), (3600, False)])
def test_the_gateway_retries_a_certificate_that_was_not_valid_yet(tmp_path, monkeypatch, retry_s, is_renewed):
    authority, problems = new_authority("test", days=1), {"dates": "the certificate is not valid yet"}
    monkeypatch.setattr("magnetar.console.http.certificate_renewal.certificate_problems", lambda *_: problems)
    monkeypatch.setattr(gateway, "RETRY_S", retry_s)
    certificate = gateway.Certificate(write_certificate(tmp_path, authority, "old"))
    old = certificate.context()
    write_certificate(tmp_path, authority, "new")
    assert certificate.context() is old
    problems.clear()
    assert (certificate.context() is not old) == is_renewed
