"""The client's side of SCRAM-SHA-256 (RFC 5802)."""

import base64
import hashlib
import hmac
from collections.abc import Generator


def scram_exchange(
    user: str, password: bytes, nonce_prefix: bytes = b"", header: bytes = b"n,,"
) -> Generator[bytes, bytes]:
    """Yields the client's first message, receives the server's challenge, and yields the client's proof."""
    first = f"n={user},r=mine".encode()
    challenge = yield header + first
    fields = dict(field.split(b"=", 1) for field in challenge.split(b","))
    salted = hashlib.pbkdf2_hmac("sha256", password, base64.b64decode(fields[b"s"]), int(fields[b"i"]))
    key = hmac.digest(salted, b"Client Key", "sha256")
    last = b"c=" + base64.b64encode(header) + b",r=" + nonce_prefix + fields[b"r"]
    signature = hmac.digest(hashlib.sha256(key).digest(), b",".join((first, challenge, last)), "sha256")
    proof = bytes(a ^ b for a, b in zip(key, signature, strict=True))
    yield last + b",p=" + base64.b64encode(proof)
