"""Removes the earlier certificates of a renewed CA from the CAs that gRPC is given.

If two certificates have the same name and key, gRPC tries only one of them, even if that one has expired. Appending a
renewed CA to `ca.crt` would then not prevent the outage. Clients have no X.509 library, so this module uses `ssl`.
"""

from __future__ import annotations

import re
import ssl
import time
from base64 import b64decode
from collections import defaultdict
from contextlib import suppress
from typing import Any

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_FIELDS_BEFORE_KEY = 5
"""After the optional version come the serial number, algorithm, issuer, validity and subject (RFC 5280, 4.1)."""


def without_superseded(roots: bytes) -> bytes:
    """Keeps, for each CA, the certificate that expires last among those that have become valid."""
    by_key = defaultdict[bytes, set[bytes]](set)
    for found in _CERTIFICATE.finditer(roots):
        with suppress(ValueError, IndexError):  # gRPC judges a certificate that cannot be read here.
            by_key[_public_key(b64decode(found[1]))].add(found[0])
    for same_key in by_key.values():
        for pem in _superseded(same_key) if len(same_key) > 1 else ():
            roots = roots.replace(pem, b"")
    return roots


def _superseded(same_key: set[bytes]) -> list[bytes]:
    by_name = defaultdict[str, list[tuple[float, bytes]]](list)
    for pem in same_key:
        with suppress(ValueError, IndexError, ssl.SSLError):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(cadata=pem.decode())
            facts: dict[str, Any] = context.get_ca_certs()[0]
            if ssl.cert_time_to_seconds(facts["notBefore"]) <= time.time():
                names = f"{facts['subject']}{facts['issuer']}".lower()
                by_name[names].append((ssl.cert_time_to_seconds(facts["notAfter"]), pem))
    return [pem for versions in by_name.values() for _, pem in sorted(versions)[:-1]]


def _public_key(der: bytes) -> bytes:
    signed_part, _ = _contents(der, 0)
    position, _ = _contents(der, signed_part)
    has_version = der[position] == 0xA0
    for _ in range(has_version + _FIELDS_BEFORE_KEY):
        _, position = _contents(der, position)
    return der[position : _contents(der, position)[1]]


def _contents(der: bytes, position: int) -> tuple[int, int]:
    """Returns where the contents of the DER value at this position start and end."""
    length, start = der[position + 1], position + 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[position + 2 : start])
    return start, start + length
