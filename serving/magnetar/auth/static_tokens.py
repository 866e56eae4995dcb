"""Tokens that a cluster issues itself: `mgt_<id>_<secret>`.

The secret has 256 random bits, so that one SHA-256 protects it: a slow hash before authentication would help those who
flood a server. Kafka clients do not send a token but prove that they know it; the keys for that are computed once,
because afterwards the secret is known to its owner only.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from dataclasses import dataclass, field

from magnetar.metadata.model.access_records import ScramKeys, TokenRecord

PREFIX = "mgt_"
ID_BYTES = 6
SECRET_BYTES = 32
SCRAM_ROUNDS = 4096
"""The least that Kafka's clients accept. More would protect a chosen password, not a random one."""


@dataclass(frozen=True, slots=True)
class PresentedToken:
    """A token as a caller sent it."""

    token_id: str
    secret: str = field(repr=False)

    def is_that_of(self, token: TokenRecord) -> bool:
        return hmac.compare_digest(_digest(self.secret), token.digest)


def presented(text: str) -> PresentedToken | None:
    """None if it is not a token of this kind."""
    if not text.startswith(PREFIX):
        return None
    token_id, _, secret = text.removeprefix(PREFIX).partition("_")
    return PresentedToken(token_id, secret) if token_id.isalnum() and token_id.isascii() and secret else None


def new_token(name: str, expires_us: int, created_by: str, created_us: int) -> tuple[str, TokenRecord]:
    """The token itself, to be shown once, and what is stored of it."""
    token_id, secret = secrets.token_hex(ID_BYTES), secrets.token_urlsafe(SECRET_BYTES)
    text = f"{PREFIX}{token_id}_{secret}"
    return text, TokenRecord(
        token_id=token_id,
        name=name,
        expires_us=expires_us,
        digest=_digest(secret),
        scram_sha_256=_scram_keys(text, "sha256"),
        scram_sha_512=_scram_keys(text, "sha512"),
        created_by=created_by,
        created_us=created_us,
    )


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _scram_keys(text: str, algorithm: str) -> ScramKeys:
    """RFC 5802, section 3."""
    salt = secrets.token_bytes(16)
    salted = hashlib.pbkdf2_hmac(algorithm, text.encode(), salt, SCRAM_ROUNDS)
    client_key = hmac.digest(salted, b"Client Key", algorithm)
    return ScramKeys(
        salt=salt,
        rounds=SCRAM_ROUNDS,
        stored_key=hashlib.new(algorithm, client_key).digest(),
        server_key=hmac.digest(salted, b"Server Key", algorithm),
    )
