"""Loads the client's trusted CAs, and diagnoses TLS connection failures.

gRPC reports only that a handshake failed or that the connection was closed. This module therefore repeats the handshake
with Python's `ssl` module, which reports the cause.
"""

import asyncio
import re
import ssl
from binascii import a2b_base64
from pathlib import Path

from magnetar.client._transport.contexts import NamedFile
from magnetar.client.errors import InvalidArgument
from magnetar.rpc.address import split_address
from magnetar.rpc.channel import ChannelTls
from magnetar.rpc.ports import OTHER_HOST
from magnetar.rpc.trust import trusting

CA_BYTES_MAX = 4 << 20
OUT_OF_TIME = frozenset({9, 10})
"""OpenSSL's codes for a certificate that is not valid yet or has expired."""
GRPC_KEY_TYPES = tuple(map(bytes.fromhex, ("06092a864886f70d010101", "06082a8648ce3d030107", "06052b81040022")))
"""The DER encodings of the object identifiers of RSA, P-256 and P-384 keys, which are all that gRPC accepts."""


def read_roots(file: NamedFile) -> bytes:
    """Reads the trusted CA certificates as PEM. Raises InvalidArgument if the file is unreadable or invalid."""
    try:
        with file.path.open("rb") as opened:
            roots = opened.read(CA_BYTES_MAX)
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=_text(roots))
    except OSError as error:
        if isinstance(error, ssl.SSLError):
            raise _no_certificate(file) from None
        raise InvalidArgument(
            f"cannot read the CA's certificate: {(error.strerror or str(error)).lower()} ({file})"
        ) from None
    except ValueError:
        raise _no_certificate(file) from None
    return roots


def _text(roots: bytes) -> str:
    """Converts the certificates to ASCII, because `ssl` rejects other characters, even in comments."""
    return roots.decode("ascii", "ignore")


def _no_certificate(file: NamedFile) -> InvalidArgument:
    return InvalidArgument(f"this is not a certificate in PEM format: name the cluster's ca.crt ({file})")


def system_roots() -> bytes:
    """Returns the CA certificates that the system trusts. Raises InvalidArgument if there are none.

    gRPC's built-in list is not used, because it lacks the CAs that a company adds to its hosts.
    """
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else sorted(Path(paths.capath or "/nowhere").glob("*.0"))
    roots = b"\n".join(file.read_bytes() for file in files if file.is_file())
    if not roots:
        raise InvalidArgument("this system has no CA certificates: pass the cluster's CA certificate with ca=")
    return roots


async def diagnose_tls(address: str, tls: ChannelTls | None, certificate: Path | None, timeout_s: float) -> str:
    """Returns why connecting to a broker fails if TLS is the cause, or an empty string. Sends only a handshake.

    Args:
        certificate: The directory with the client's own certificate.
    """
    host, port = split_address(address)
    host = host.strip("[]")
    try:
        async with asyncio.timeout(timeout_s):
            return await _try(host, port, tls, certificate)
    except OSError, TimeoutError:
        return ""


async def _try(host: str, port: int, tls: ChannelTls | None, certificate: Path | None) -> str:
    where = f"address=`{host}:{port}`"
    context = _context(tls, certificate)
    try:
        await _shake_hands(host, port, context)
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in OTHER_HOST:
            context.check_hostname = False
            names = await _shake_hands(host, port, context)
            return (
                "the server's certificate is for other hosts: connect to a host that the certificate names, or "
                f"issue a certificate for this host ({where} names=`{', '.join(names)}`)"
            )
        if error.verify_code in OUT_OF_TIME:
            return f"the server's certificate has expired, or is not valid yet: issue a new one ({where})"
        return (
            "the server's certificate is not from an authority that this client trusts: name the ca.crt of the "
            f"cluster with ca= or --ca ({where} cause=`{error.verify_message}`)"
        )
    except ssl.SSLError as error:
        if tls is None or "WRONG_VERSION_NUMBER" not in str(error):
            return ""
        return (
            "this port speaks plain text, and the client expects TLS: connect to the broker's tls_listen port, or "
            "turn TLS off by removing --context, --ca, --token-file and --certificate, including the matching "
            f"arguments of connect() and environment variables ({where})"
        )
    if tls is None:
        return f"this port expects TLS: name the ca.crt of the cluster with ca= or --ca ({where})"
    return await _refused_certificate(host, port, context, certificate)


async def _refused_certificate(host: str, port: int, context: ssl.SSLContext, certificate: Path | None) -> str:
    """Returns a diagnosis if the server rejects the client's certificate, and an empty string otherwise."""
    reader, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=host)
    try:
        if await reader.read(1):
            return ""
        cause = "closed"
    except ssl.SSLError as error:
        cause = error.reason or "closed"
    finally:
        writer.transport.abort()
    where = f"address=`{host}:{port}`"
    if certificate is None:
        return (
            "this port is for servers and operators, or for clients with certificates: connect to the broker's port "
            "for clients with tokens, or name the folder of a certificate with certificate= or --certificate "
            f"({where})"
        )
    if not _has_key_for_grpc(certificate):
        return (
            "gRPC does not accept this type of key: issue the client's certificate with an RSA, P-256 or P-384 key "
            f"({where} certificate=`{certificate}`)"
        )
    return (
        "the server does not accept the client's certificate: issue a certificate with the CA of this cluster "
        f"or of its clients, and check the port and the expiry date ({where} certificate=`{certificate}` "
        f"cause=`{cause.lower().replace('_', ' ')}`)"
    )


def _has_key_for_grpc(folder: Path) -> bool:
    """Searches the folder's first certificate for its type of key, because the client has no X.509 library."""
    found = re.search(rb"-----BEGIN CERTIFICATE-----([^-]+)", (folder / "tls.crt").read_bytes())
    return found is None or any(key_type in a2b_base64(found[1]) for key_type in GRPC_KEY_TYPES)


def _context(tls: ChannelTls | None, certificate: Path | None) -> ssl.SSLContext:
    """Builds an SSL context. Without `tls` it trusts any server, and serves only to detect whether TLS is in use."""
    context = trusting(b"" if tls is None else tls.roots)
    if tls is None:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    if certificate is not None:
        context.load_cert_chain(certificate / "tls.crt", certificate / "tls.key", password="")
    context.set_alpn_protocols(["h2"])
    return context


async def _shake_hands(host: str, port: int, context: ssl.SSLContext) -> list[str]:
    """Performs a TLS handshake. Returns the hosts in the server's certificate, if the certificate was verified."""
    _, writer = await asyncio.open_connection(host, port, ssl=context, server_hostname=host)
    try:
        certificate = writer.get_extra_info("peercert") or {}
        return [name for kind, name in certificate.get("subjectAltName", ()) if kind in ("DNS", "IP Address")]
    finally:
        writer.transport.abort()  # A graceful close would wait for the server's TLS shutdown.
