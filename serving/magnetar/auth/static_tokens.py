"""Tokens that the cluster itself issues, in the format `mgt_<id>_<secret>`.

The secret has 256 random bits and cannot be guessed, so a single SHA-256 hash is enough to protect it. A slow password
hash would add no protection, and would let unauthenticated callers use up the server's CPU. Kafka clients do not send
the token; they prove that they know it (SCRAM). The SCRAM keys are computed once, at creation, because afterwards only
the token's owner knows the secret.
"""

import hashlib
import hmac
import secrets
from dataclasses import dataclass, field

from magnetar.metadata.model.access_records import ScramKeys, TokenRecord

PREFIX = "mgt_"
ID_BYTES = 6
SECRET_BYTES = 32
SCRAM_ROUNDS = 4096
"""The lowest number of SCRAM hashing rounds that Kafka clients accept.

More rounds would help for a user-chosen password, but not for a random secret.
"""


@dataclass(frozen=True, slots=True)
class PresentedToken:
    """A token as a caller sent it."""

    token_id: str
    secret: str = field(repr=False)

    def is_that_of(self, token: TokenRecord) -> bool:
        return hmac.compare_digest(_digest(self.secret), token.digest)


def presented(text: str) -> PresentedToken | None:
    """Parses a token. Returns None if the text is not in the format of a cluster-issued token."""
    if not text.startswith(PREFIX):
        return None
    token_id, _, secret = text.removeprefix(PREFIX).partition("_")
    return PresentedToken(token_id, secret) if token_id.isalnum() and token_id.isascii() and secret else None


def is_token_id(text: str) -> bool:
    """Returns whether a text has the form of a token's id. Any other text may be a misplaced secret."""
    return len(text) == 2 * ID_BYTES and set(text) <= set("0123456789abcdef")


def new_token(name: str, expires_us: int, created_by: str, created_us: int) -> tuple[str, TokenRecord]:
    """Creates a token. Returns its text, which is shown only once, and the record to store."""
    token_id, secret = secrets.token_hex(ID_BYTES), secrets.token_urlsafe(SECRET_BYTES)
    text = f"{PREFIX}{token_id}_{secret}"
    return text, TokenRecord(
        token_id=token_id,
        name=name,
        expires_us=expires_us,
        digest=_digest(secret),
        scram_sha_256=_keys_of_token(text, "sha256"),
        scram_sha_512=_keys_of_token(text, "sha512"),
        created_by=created_by,
        created_us=created_us,
    )


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


def _keys_of_token(text: str, algorithm: str) -> ScramKeys:
    salt = secrets.token_bytes(16)
    return scram_keys(hashlib.pbkdf2_hmac(algorithm, text.encode(), salt, SCRAM_ROUNDS), salt, SCRAM_ROUNDS, algorithm)


def scram_keys(salted: bytes, salt: bytes, rounds: int, algorithm: str) -> ScramKeys:
    """Derives the SCRAM keys from a salted password, as specified in RFC 5802, section 3."""
    client_key = hmac.digest(salted, b"Client Key", algorithm)
    return ScramKeys(
        salt=salt,
        rounds=rounds,
        stored_key=hashlib.new(algorithm, client_key).digest(),
        server_key=hmac.digest(salted, b"Server Key", algorithm),
    )
