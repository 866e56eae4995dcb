"""The SASL mechanisms for Kafka clients: PLAIN (RFC 4616), OAUTHBEARER (RFC 7628) and SCRAM (RFC 5802).

With SCRAM, the client proves that it knows its token or password without sending it. With the other mechanisms, the
client sends the token.

Pure: this module does no I/O.
"""

import base64
import binascii
import hashlib
import hmac
import re
from enum import Enum

from magnetar.auth.passwords import names_token, password_id
from magnetar.auth.static_tokens import PREFIX
from magnetar.metadata.model.access_records import ScramKeys, TokenRecord

_SCRAM_HEADER = re.compile(rb"[ny],(?:a=([^,]+))?,")
"""The start of a client's first message: no channel binding, and an optional authorization id."""


class Mechanism(Enum):
    """Mechanisms by the names that clients use."""

    PLAIN = "PLAIN"
    OAUTHBEARER = "OAUTHBEARER"
    SCRAM_SHA_256 = "SCRAM-SHA-256"
    SCRAM_SHA_512 = "SCRAM-SHA-512"

    @property
    def sends_token(self) -> bool:
        return self not in _HASHES


_HASHES = {Mechanism.SCRAM_SHA_256: "sha256", Mechanism.SCRAM_SHA_512: "sha512"}


class SaslError(Exception):
    """Authentication failed. The error message is sent to the client."""


def offered(is_private: bool) -> dict[str, Mechanism]:
    """Returns the available mechanisms by name. `is_private` means that the connection cannot be eavesdropped on."""
    return {mechanism.value: mechanism for mechanism in Mechanism if is_private or not mechanism.sends_token}


def token_in(mechanism: Mechanism, message: bytes) -> str:
    """Extracts the token from a client's PLAIN or OAUTHBEARER message. Raises SaslError."""
    try:
        text = message.decode()
    except UnicodeDecodeError:
        raise _malformed(mechanism) from None
    if mechanism is Mechanism.PLAIN:
        parts = text.split("\0")
        if len(parts) != 3:
            raise _malformed(mechanism)
        return parts[2]
    for part in text.split("\x01"):
        name, _, value = part.partition("=")
        if name == "auth" and value[:7].lower() == "bearer ":
            return value[7:].strip()
    raise _malformed(mechanism)


def user_in(mechanism: Mechanism, message: bytes) -> str:
    """Returns the user name in a message that `token_in` accepts, or "" if the mechanism sends none."""
    return message.decode().split("\0")[1] if mechanism is Mechanism.PLAIN else ""


class ScramServer:
    """The server side of one SCRAM exchange.

    `user` comes from the client's first message. Call `first` with that user's token and then `last` to produce the two
    server messages. Raises SaslError if a message is invalid.
    """

    def __init__(self, mechanism: Mechanism, message: bytes, nonce: str) -> None:
        self.mechanism = mechanism
        if (header := _SCRAM_HEADER.match(message)) is None:
            raise _malformed(mechanism)
        bare = message[header.end() :]
        fields = _fields(mechanism, bare)
        if not fields.get("n") or not fields.get("r"):
            raise _malformed(mechanism)
        if header[1] not in (None, fields["n"].encode()):
            raise SaslError("the authorization id differs from the user name: omit it, or use the user name")
        # The last message repeats the header. Kafka does not check that, so a constant `n,,` is accepted too.
        self._bindings = base64.b64encode(header[0]).decode(), "biws"
        self.user = fields["n"].replace("=2C", ",").replace("=3D", "=")
        self._client_nonce = fields["r"]
        self._nonce = fields["r"] + nonce
        self._exchanged = bare
        self._keys: ScramKeys | None = None

    @property
    def token_id(self) -> str:
        """The id of the user's password, or the id in the user name if that is the beginning of a token."""
        if names_token(self.user):
            return self.user.removeprefix(PREFIX).partition("_")[0]
        return password_id(self.user, _HASHES[self.mechanism])

    def first(self, token: TokenRecord) -> bytes:
        self._keys = keys = token.scram_keys(_HASHES[self.mechanism])
        response = f"r={self._nonce},s={base64.b64encode(keys.salt).decode()},i={keys.rounds}".encode()
        self._exchanged += b"," + response
        return response

    def last(self, message: bytes) -> bytes:
        """Verifies the client's proof and returns the final server message. Raises SaslError if the proof is wrong."""
        assert self._keys is not None
        without_proof, _, proof = message.rpartition(b",p=")
        fields = _fields(self.mechanism, without_proof)
        # librdkafka before 2.6.1 puts its own nonce in front of the combined nonce. The proof still covers the server's
        # nonce, so this is safe.
        if fields.get("r") not in (self._nonce, self._client_nonce + self._nonce):
            raise _malformed(self.mechanism)
        if fields.get("c") not in self._bindings:
            raise _malformed(self.mechanism)
        algorithm, exchanged = _HASHES[self.mechanism], self._exchanged + b"," + without_proof
        signature = hmac.digest(self._keys.stored_key, exchanged, algorithm)
        try:
            sent = base64.b64decode(proof, validate=True)
        except binascii.Error:
            raise _malformed(self.mechanism) from None
        client_key = bytes(a ^ b for a, b in zip(sent, signature, strict=False))
        if not hmac.compare_digest(hashlib.new(algorithm, client_key).digest(), self._keys.stored_key):
            raise SaslError("the password or token is not valid: use another one")
        return b"v=" + base64.b64encode(hmac.digest(self._keys.server_key, exchanged, algorithm))


def _fields(mechanism: Mechanism, text: bytes) -> dict[str, str]:
    """Parses fields of the form `a=1,b=2`. Raises SaslError."""
    try:
        return dict(field.split("=", 1) for field in text.decode().split(","))
    except ValueError:
        raise _malformed(mechanism) from None


def _malformed(mechanism: Mechanism) -> SaslError:
    return SaslError(f"the message is not valid for {mechanism.value}: check the client's sasl.mechanism")
