"""Wherever Python verifies a server, it accepts the certificates that gRPC accepts, and no others."""

import asyncio
import ssl
from pathlib import Path

import pytest

from magnetar.rpc.ports import why_unreachable
from magnetar.rpc.trust import trusting
from testing.client_certificates import by_openssl

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[2]
IS_CA = "basicConstraints=critical,CA:TRUE"
WITHOUT_IDENTIFIERS = "subjectKeyIdentifier=none", "authorityKeyIdentifier=none"


async def test_a_chain_without_key_identifiers_and_key_usage_is_verified(tmp_path):
    root, other = (by_openssl(tmp_path / name, f"/CN={name}", IS_CA) for name in ("root", "other"))
    ca = by_openssl(tmp_path / "ca", "/CN=ca", IS_CA, issuer=root)
    own = by_openssl(tmp_path / "own", "/CN=own", "subjectAltName=IP:127.0.0.1", *WITHOUT_IDENTIFIERS, issuer=ca)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own / "tls.crt", own / "tls.key")
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as server:
        port, file = server.sockets[0].getsockname()[1], ca / "ca.crt"
        address = f"127.0.0.1:{port}"
        assert "not trusted" in await why_unreachable(address, ssl.create_default_context(cafile=file))
        assert await why_unreachable(address, trusting(file=file)) == ""
        assert await why_unreachable(address, trusting("# é\n".encode() + file.read_bytes())) == ""
        assert "another name" in await why_unreachable(f"localhost:{port}", trusting(file=file))
        assert "not trusted" in await why_unreachable(address, trusting(file=other / "ca.crt"))


def test_no_other_module_uses_pythons_default_context():
    users = [file.name for file in ROOT.glob("*/magnetar/**/*.py") if "create_default_context" in file.read_text()]
    assert users == ["trust.py"]
