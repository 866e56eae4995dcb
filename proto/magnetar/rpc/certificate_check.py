"""Finds out whether peers would accept a certificate, by running TLS handshakes with it in memory."""

import ssl
from contextlib import suppress
from pathlib import Path

FLIGHTS_MAX = 4
"""The number of round trips after which every TLS handshake is complete."""

_DATE_ERRORS = {9: "the certificate is not valid yet", 10: "the certificate has expired"}
"""The messages for OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""


def certificate_problems(certificate: Path, key: Path, ca: bytes = b"") -> dict[str, str]:
    """Returns the reasons why peers would reject the certificate.

    Args:
        certificate: A PEM file with the certificate, followed by its intermediate certificates.
        key: A PEM file with its private key.
        ca: The PEM certificates that peers trust. If empty, only the dates of the certificate are checked.

    Returns:
        A message for each failed check. The checks are "dates", "server" and "client".

    Raises:
        OSError: The files cannot be read, or are not a certificate and its key.
    """
    problems = {}
    error = _verification_error(certificate, key, certificate.read_bytes(), as_client=False)
    if error is not None and error.verify_code in _DATE_ERRORS:
        problems["dates"] = _DATE_ERRORS[error.verify_code]
    for side in ("server", "client") if ca else ():
        if error := _verification_error(certificate, key, ca, as_client=side == "client"):
            problems[side] = f"peers that trust ca.crt would reject it as a {side} certificate: {error.verify_message}"
    return problems


def _verification_error(
    certificate: Path, key: Path, trusted: bytes, *, as_client: bool
) -> ssl.SSLCertVerificationError | None:
    """Runs a handshake in which both sides present the certificate and one side verifies it."""
    client, server = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = False
    for context, verifies in ((client, not as_client), (server, as_client)):
        context.load_cert_chain(certificate, key, password="")
        context.load_verify_locations(cadata=trusted.decode("ascii", "ignore"))
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # gRPC also trusts intermediate CAs.
        context.verify_mode = ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in sides * FLIGHTS_MAX:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error
    return None
