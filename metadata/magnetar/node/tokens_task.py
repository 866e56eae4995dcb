"""Authenticates callers by tokens from an identity provider, whose keys are read from a file or over HTTPS.

No call waits for the provider. A token with an unknown key is rejected with a retryable error, and the keys are
reloaded. Because anyone can send a token with a made-up key id, such a reload happens at most once every UNKNOWN_KEY_S.
If the keys cannot be read, the old keys stay in use. A valid document replaces them, even if it has no usable key.
"""

import asyncio
import hashlib
import http.client
import math
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import structlog
from prometheus_client import CollectorRegistry, Gauge

from magnetar.node.authorization import Caller, TokenProblem
from magnetar.node.rpc import unavailable
from magnetar.node.tokens import SKEW_S, JwtClaims, JwtRules, VerificationKey, check_signature, claims_of, read_keys
from magnetar.rpc.trust import trusting
from magnetar.rpc.version import VERSION
from magnetar.runtime.supervisor import Supervisor

READ_S = 600.0
UNKNOWN_KEY_S = 30.0
RESPONSE_S_MAX = 5.0
DOCUMENT_BYTES_MAX = 64 << 10
REMEMBERED_MAX = 10_000
SIGNATURES_PER_S = 1_000
SIGNATURES_PER_S_OF_ADDRESS = 200
"""The maximum number of signature checks per second for one IP address.

A whole company may share one address, so callers over the limit are told to retry instead of being rejected.
"""
FORGED_PER_S_OF_ADDRESS = 100
"""The maximum number of invalid signatures per second from one IP address.

Beyond it, the connections that sent invalid signatures are told to retry. Other connections from the same address can
still use the remaining signature checks.
"""
RETRY_AFTER_MS = 1_000

log = structlog.get_logger("magnetar.tokens")


class KeysUnreadable(Exception):
    """The provider's keys cannot be read. The message gives the cause and the remedy."""


@dataclass(frozen=True, slots=True)
class KeysAccess:
    """What the broker needs to fetch the keys over HTTPS.

    Attributes:
        ca_file: The CA of the provider's server. If empty, the CAs of the operating system are trusted.
        token_file: A file with the bearer token that the server requires. If empty, no token is sent.
    """

    ca_file: str = ""
    token_file: str = ""


class JwtTokens:
    """Verifies tokens against `rules` and the keys at `source`."""

    def __init__(
        self,
        rules: JwtRules,
        source: str,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        clock: Callable[[], float] = time.monotonic,
        *,
        access: KeysAccess = KeysAccess(),
    ) -> None:
        self.tasks = Supervisor(log, is_operational=lambda error: isinstance(error, KeysUnreadable))
        self._access = access
        self._rules = rules
        self._source = source
        self._now_us = now_us
        self._clock = clock
        self._keys: dict[str, VerificationKey] = {}
        self._is_read = False
        self._read_at = -math.inf
        """The time of the last attempt to read the keys."""
        self._known_at_s = -math.inf
        """The wall-clock time at which the keys were read."""
        self._wanted = asyncio.Event()
        self._known: dict[bytes, tuple[JwtClaims, VerificationKey]] = {}
        """The verified tokens by digest, with the most recently used last."""
        self._second, self._signatures, self._forged = 0, Counter[str](), Counter[str]()
        """The numbers of checked and of invalid signatures in the current second, by address."""
        self._forgers: set[str] = set()
        """The connections that sent invalid signatures in the current second."""
        self._is_current = Gauge(
            "magnetar_jwt_keys_current",
            "1 if the last attempt to read the identity provider's keys was successful",
            registry=registry,
        )

    async def identified(self, token: str, caller: Caller) -> Caller:
        """Returns the caller with the token's principal.

        Raises:
            TokenProblem: The token is invalid.
            RpcError: The token cannot be verified yet.
        """
        now_s = self._now_us() / 1e6
        digest = hashlib.sha256(token.encode()).digest()
        known = self._known.pop(digest, None)
        if known is None or now_s > known[0].ends_s + SKEW_S or known[1] != self._key(known[0]):
            claims = claims_of(token, self._rules, now_s)
            key = self._key(claims) or self._unknown_key(claims)
            self._count_signature(caller.peer)
            try:
                check_signature(token, claims, key)
            except TokenProblem:
                self._forged[_address(caller.peer)] += 1
                self._forgers.add(caller.peer)
                raise
            known = claims, key
        self._known[digest] = known
        if len(self._known) > REMEMBERED_MAX:
            del self._known[next(iter(self._known))]
        claims = known[0]
        return caller.logged_in(f"user:{claims.subject}", int(claims.ends_s * 1e6), groups=claims.groups)

    def _key(self, claims: JwtClaims) -> VerificationKey | None:
        """Returns the token's key. A token may omit the key id if the provider has only one key."""
        if claims.key_id or len(self._keys) != 1:
            return self._keys.get(claims.key_id)
        return next(iter(self._keys.values()))

    def _unknown_key(self, claims: JwtClaims) -> NoReturn:
        """Raises the error for a token whose key is unknown.

        The error is a retryable RpcError if the provider may have added the key since the keys were last read.
        Otherwise it is TokenProblem, which clients do not retry.
        """
        if self._clock() - self._read_at >= UNKNOWN_KEY_S:
            self._wanted.set()
        is_newer = claims.key_id and claims.issued_s > self._known_at_s - SKEW_S
        if is_newer or self._wanted.is_set() or not self._is_read:
            raise unavailable("the key of this token is being looked up: try again", retry_after_ms=RETRY_AFTER_MS)
        raise TokenProblem(
            f"the token's key is not one of the identity provider's: kid=`{ascii(claims.key_id)[1:100]}`"
        )

    def _count_signature(self, peer: str) -> None:
        """Counts a signature check. Raises RpcError if a rate limit has been reached."""
        second, address = int(self._clock()), _address(peer)
        if second != self._second:
            self._second, self._signatures, self._forged, self._forgers = second, Counter(), Counter(), set()
        if (
            self._signatures.total() >= SIGNATURES_PER_S
            or self._signatures[address] >= SIGNATURES_PER_S_OF_ADDRESS
            or (peer in self._forgers and self._forged[address] >= FORGED_PER_S_OF_ADDRESS)
        ):
            raise unavailable("too many new tokens to verify at once: try again", retry_after_ms=RETRY_AFTER_MS)
        self._signatures[address] += 1

    async def run(self) -> None:
        """Keeps the keys up to date. Runs until it is cancelled."""
        while True:
            await self.tasks.attempt_round(self.read, "read the identity provider's keys", self)
            self._wanted.clear()
            try:
                async with asyncio.timeout(READ_S if self._is_read else UNKNOWN_KEY_S):
                    await self._wanted.wait()
            except TimeoutError:
                continue

    async def read(self) -> None:
        """Reads the provider's keys and starts using them. Raises KeysUnreadable."""
        self._is_read = False
        begun_s = self._now_us() / 1e6
        try:
            self._keys = read_keys(await asyncio.to_thread(_content, self._source, self._access))
            if not self._keys:
                raise ValueError("none of the keys can be used: they must be for ES256, EdDSA, RS256 or PS256")
            self._is_read, self._known_at_s = True, begun_s
        except ValueError as problem:
            raise KeysUnreadable(f"{problem} (jwt_keys=`{self._source}`)") from None
        finally:
            self._read_at = self._clock()
            self._is_current.set(self._is_read)


def _address(peer: str) -> str:
    return peer.rpartition(":")[0]


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Disables HTTP redirects.

    Otherwise the server could make this broker send requests to any host that it reaches.
    """

    def redirect_request(self, *_: Any) -> None:
        return None


def _opened(source: str, access: KeysAccess) -> Any:
    if not source.startswith("https://"):
        return Path(source).open("rb")
    # Some CDNs reject urllib's own User-Agent.
    headers = {"User-Agent": f"magnetar/{VERSION}", "Accept": "application/jwk-set+json, application/json"}
    if access.token_file:
        headers["Authorization"] = f"Bearer {_token_in(access.token_file)}"
    try:
        context = trusting(file=access.ca_file)
    except OSError:
        raise KeysUnreadable(
            f"cannot read certificates from the CA file: name a PEM file (jwt_keys_ca_file=`{access.ca_file}`)"
        ) from None
    opener = urllib.request.build_opener(_NoRedirect, urllib.request.HTTPSHandler(context=context))
    return opener.open(urllib.request.Request(source, headers=headers), timeout=RESPONSE_S_MAX)


def _token_in(file: str) -> str:
    """Reads the token for each request, because Kubernetes replaces it every hour. Raises KeysUnreadable."""
    try:
        with Path(file).open("rb") as opened:
            token = opened.read(DOCUMENT_BYTES_MAX).strip().decode("latin-1")
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise KeysUnreadable(f"cannot read the token file: {reason} (jwt_keys_token_file=`{file}`)") from None
    if not (token and token.isascii() and token.isprintable()):
        raise KeysUnreadable(f"the token file must contain one token on one line (jwt_keys_token_file=`{file}`)")
    return token


def _content(source: str, access: KeysAccess) -> bytes:
    """Returns the JWKS document from a file or an HTTPS URL. Raises KeysUnreadable."""
    deadline = time.monotonic() + RESPONSE_S_MAX
    content = b""
    try:
        with _opened(source, access) as opened:
            while len(content) <= DOCUMENT_BYTES_MAX and (piece := opened.read1(DOCUMENT_BYTES_MAX)):
                content += piece
                if time.monotonic() > deadline:
                    raise TimeoutError("the identity provider's response takes too long")
    except urllib.error.HTTPError as error:
        raise KeysUnreadable(f"the server responded with an error: status=`{error.code}` jwt_keys=`{source}`") from None
    except OSError as error:
        reason = str(getattr(error, "reason", None) or error.strerror or error).lower()
        raise KeysUnreadable(f"cannot read the keys: {reason}: jwt_keys=`{source}`") from None
    except http.client.HTTPException:
        raise KeysUnreadable(f"the server's response is incomplete or is not HTTP: jwt_keys=`{source}`") from None
    if len(content) > DOCUMENT_BYTES_MAX:
        raise KeysUnreadable(f"a JWKS document can have at most {DOCUMENT_BYTES_MAX} bytes (jwt_keys=`{source}`)")
    return content
