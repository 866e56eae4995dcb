"""Removes the unusable certificates of a renewed CA from the CAs that gRPC is given.

If two certificates have the same name and key, gRPC tries only one of them, even if that one has expired. Appending a
renewed CA to `ca.crt` would then not prevent the outage. Which one it tries depends on its version, so their order is
no remedy. Clients have no X.509 library, so this module uses `ssl`.
"""

import math
import re
import ssl
import time
from base64 import b64decode
from collections import defaultdict
from contextlib import suppress
from typing import Any, NamedTuple

_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_FIELDS_BEFORE_KEY = 5
"""After the optional version come the serial number, algorithm, issuer, validity and subject (RFC 5280, 4.1)."""

EXPIRY_MARGIN_S = 60.0
"""How long before its expiry a certificate is removed. Servers must reload their files within this time."""


class _Version(NamedTuple):
    """One certificate of a CA, and the period in which it is used."""

    begins: float
    ends: float
    pem: bytes


def without_superseded(roots: bytes) -> bytes:
    """Keeps only the valid certificates of each CA that has one. The result holds until `next_change`.

    An earlier certificate stays while it is valid, because those that it has issued may name its serial number or its
    key identifier, and then match no other.
    """
    now = time.time()
    for versions in _renewed(roots):
        unusable = [one for one in versions if not one.begins <= now < one.ends]
        for one in unusable if len(unusable) < len(versions) else ():
            roots = roots.replace(one.pem, b"")
    return roots


def next_change(roots: bytes) -> float:
    """Returns the Unix time at which a certificate of a renewed CA next becomes usable or unusable, or infinity."""
    now = time.time()
    times = [at for versions in _renewed(roots) for one in versions for at in (one.begins, one.ends)]
    return min((at for at in times if at > now), default=math.inf)


def _renewed(roots: bytes) -> list[list[_Version]]:
    by_key = defaultdict[bytes, set[bytes]](set)
    for found in _CERTIFICATE.finditer(roots):
        with suppress(ValueError, IndexError):  # gRPC judges a certificate that cannot be read here.
            by_key[_public_key(b64decode(found[1]))].add(found[0])
    return [_versions(same_key) for same_key in by_key.values() if len(same_key) > 1]


def _versions(same_key: set[bytes]) -> list[_Version]:
    found = []
    for pem in same_key:
        with suppress(ValueError, IndexError, ssl.SSLError):
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(cadata=pem.decode())
            facts: dict[str, Any] = context.get_ca_certs()[0]
            begins, ends = (ssl.cert_time_to_seconds(facts[name]) for name in ("notBefore", "notAfter"))
            found.append(_Version(begins, ends - EXPIRY_MARGIN_S, pem))
    return found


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
