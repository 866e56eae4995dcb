"""Validates JWTs from an identity provider and determines their subject.

Everything that can be checked from the token's text is checked before the signature, because unauthenticated callers
can send anything. The algorithm must match the provider's key, and is never taken from the token alone.

Pure: this module does no I/O.
"""

import json
import sys
from base64 import urlsafe_b64decode
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import jwt

from magnetar.node.authorization import GROUP_PREFIX, TokenProblem

SKEW_S = 30
"""The allowed clock skew. A token is accepted this long before it becomes valid and after it expires."""
RSA_BITS_MIN = 2048
KEYS_MAX = 100
KEYS_OF_ID_MAX = 4
"""The maximum number of keys that are used for one key id. A token may cost a signature check for each of them."""
SUBJECT_CHARACTERS_MAX = 250
GROUPS_MAX = 1_000
TIME_S_MAX = 1e12
"""An upper bound for the times in a token, needed because JSON numbers can be of any size."""

_ALGORITHMS = {("EC", "P-256"): ("ES256",), ("OKP", "Ed25519"): ("EdDSA",), ("RSA", ""): ("RS256", "PS256")}
"""Algorithms by type and curve of a key."""
_KNOWN_ALGORITHMS = [name for names in _ALGORITHMS.values() for name in names]


@dataclass(frozen=True, slots=True)
class JwtRules:
    """The required claims of a token. A token that is valid for longer than `life_s_max` is rejected."""

    issuer: str
    audience: str
    life_s_max: float
    groups_claim: str = ""


@dataclass(frozen=True, slots=True)
class VerificationKey:
    """A public key of the provider, and any `others` with the same id. Keys are equal if their texts are."""

    text: str
    by_algorithm: Mapping[str, jwt.PyJWK] = field(repr=False, compare=False)
    others: tuple[VerificationKey, ...] = ()


@dataclass(frozen=True, slots=True)
class JwtClaims:
    """The claims of a token whose signature has not been checked yet.

    `key_id` is empty if the token has no `kid`, and `issued_s` is 0 if it has no `iat`. `groups` has the principals of
    the user's groups.
    """

    key_id: str
    algorithm: str
    subject: str
    ends_s: float
    issued_s: float = 0.0
    groups: tuple[str, ...] = ()


def read_keys(document: bytes) -> dict[str, VerificationKey]:
    """Returns the usable keys of a JWKS document by id. Raises ValueError if it is not such a document."""
    try:
        found = json.loads(document)["keys"]
        if not isinstance(found, list):
            raise TypeError
        keys = [(str(one.get("kid", "")), _key(one)) for one in found[:KEYS_MAX]]
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        raise ValueError('this is not a JWKS document, which is JSON with a list "keys"') from None
    usable: dict[str, list[VerificationKey]] = {}
    for key_id, key in keys:
        if key is not None:
            usable.setdefault(key_id, []).append(key)
    return {key_id: replace(same[-1], others=tuple(same[-KEYS_OF_ID_MAX:-1])) for key_id, same in usable.items()}


def _key(described: Mapping[str, Any]) -> VerificationKey | None:
    algorithms = _ALGORITHMS.get((described.get("kty", ""), described.get("crv", "")), ())
    if "alg" in described:
        algorithms = tuple(name for name in algorithms if name == described["alg"])
    if not algorithms or described.get("use", "sig") != "sig":
        return None
    try:
        by_algorithm = {name: jwt.PyJWK(dict(described), name) for name in algorithms}
    except jwt.PyJWTError:
        return None
    if described["kty"] == "RSA" and by_algorithm[algorithms[0]].key.key_size < RSA_BITS_MIN:
        return None
    return VerificationKey(json.dumps(described, sort_keys=True), by_algorithm)


def claims_of(token: str, rules: JwtRules, now_s: float) -> JwtClaims:
    """Checks everything except the signature and returns the claims. Raises TokenProblem."""
    header, claims = _decoded(token)
    if header.get("alg") not in _KNOWN_ALGORITHMS:
        raise TokenProblem(f"the token's algorithm is never accepted: alg=`{_shown(header.get('alg'))}`")
    if "crit" in header:
        raise TokenProblem("the token has extensions that this broker does not know: crit")
    if claims.get("iss") != rules.issuer:
        raise TokenProblem(f"the token has another issuer: iss=`{_shown(claims.get('iss'))}`")
    audience = claims.get("aud")
    if rules.audience not in (audience if isinstance(audience, list) else [audience]):
        raise TokenProblem(f"the token is for another audience: aud=`{_shown(audience)}`")
    ends_s, begins_s = _time(claims, "exp"), _time(claims, "nbf", 0.0)
    if now_s > ends_s + SKEW_S:
        token_id = claims.get("jti")
        token_id = _shown(token_id)[1:-1] if isinstance(token_id, str) else ""
        raise TokenProblem(f"the token has expired: sub=`{_shown(claims.get('sub'))}`", token_id)
    if now_s < begins_s - SKEW_S:
        raise TokenProblem("the token is not valid yet")
    if ends_s - min(now_s, _time(claims, "iat", now_s)) > rules.life_s_max + SKEW_S:
        raise TokenProblem("the token is valid for longer than jwt_life_max_s allows")
    subject = claims.get("sub")
    if not isinstance(subject, str) or not 0 < len(subject) <= SUBJECT_CHARACTERS_MAX or not subject.isprintable():
        raise TokenProblem("the token has no subject, or its subject is not a valid name: sub")
    key_id = header.get("kid", "")
    issued_s = _time(claims, "iat", 0.0)
    groups = _groups(claims, rules.groups_claim) if rules.groups_claim else ()
    key_id = key_id if isinstance(key_id, str) else ""
    return JwtClaims(key_id, str(header.get("alg")), subject, ends_s, issued_s, groups)


def _groups(claims: Mapping[str, Any], claim: str) -> tuple[str, ...]:
    """Returns the principals of the groups in a claim. Unless a claim has the whole name, dots lead into objects."""
    value: Any = claims
    for part in [claim] if claim in claims else claim.split("."):
        value = value.get(part) if isinstance(value, dict) else None
    names = [] if value is None else [value] if isinstance(value, str) else value
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names) or len(names) > GROUPS_MAX:
        raise TokenProblem(f"the claim of jwt_groups_claim is not a list of at most {GROUPS_MAX} names: {claim}")
    # No grant can name the other groups.
    usable = {name for name in names if 0 < len(name) <= SUBJECT_CHARACTERS_MAX and name.isprintable()}
    return tuple(sys.intern(GROUP_PREFIX + name) for name in sorted(usable))


def check_signature(token: str, claims: JwtClaims, key: VerificationKey) -> None:
    """Verifies the token's signature with this key. Raises TokenProblem if it is wrong."""
    for other in key.others:
        with suppress(TokenProblem):
            check_signature(token, claims, other)
            return
    if claims.algorithm not in key.by_algorithm:
        raise TokenProblem(f"the token's algorithm is not that of the key: alg=`{_shown(claims.algorithm)}`")
    try:
        jwt.PyJWS().decode_complete(token, key.by_algorithm[claims.algorithm], algorithms=[claims.algorithm])
    except jwt.PyJWTError as problem:
        raise TokenProblem(f"the token's signature is wrong: {type(problem).__name__}") from None


def _decoded(token: str) -> tuple[dict[str, Any], dict[str, Any]]:
    try:
        header, claims = (json.loads(_bytes(part)) for part in token.split(".")[:2])
    except ValueError, RecursionError:
        raise TokenProblem("the token is not a JWT") from None
    if not isinstance(header, dict) or not isinstance(claims, dict):
        raise TokenProblem("the token is not a JWT")
    return header, claims


def _bytes(part: str) -> bytes:
    return urlsafe_b64decode(part + "=" * (-len(part) % 4))


def _time(claims: Mapping[str, Any], name: str, missing: float | None = None) -> float:
    """Returns a time claim in seconds since 1970."""
    value = claims.get(name, missing)
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < TIME_S_MAX:
        raise TokenProblem(f"a time claim is missing or is not a number: {name}")
    return float(value)


def _shown(value: object) -> str:
    return ascii(value)[:100]
