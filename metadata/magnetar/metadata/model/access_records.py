"""The access control records: grants, tokens, and the access mode, which says whether brokers enforce grants.

Pure: this module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class Action(Enum):
    """An action that a grant allows on its topics or on the cluster."""

    PRODUCE = "produce"
    CONSUME = "consume"
    ADMIN = "admin"
    VIEW = "view"
    OPERATE = "operate"
    REPLICATE = "replicate"


OF_THE_CLUSTER = frozenset({Action.VIEW, Action.OPERATE})
"""The actions that apply to the whole cluster.

A grant with one of these actions must cover all topics, and only a caller with the `operate` permission may issue it.
"""


class AccessMode(Enum):
    OFF = "off"
    """Every caller may do everything."""
    OBSERVE = "observe"
    """Like OFF, but calls that ENFORCE would reject are logged and counted."""
    ENFORCE = "enforce"
    """Calls that no grant allows are rejected."""


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """A principal's permissions on a set of topics, identified by principal, topics and subscriptions.

    Attributes:
        topics: A "tenant/namespace/topic" pattern. Each part is a name, a prefix pattern such as "in-*", or "*".
        subscriptions: A name, a prefix pattern or "*", which selects the subscriptions to which `consume` applies.
    """

    principal: str
    topics: str
    actions: frozenset[Action]
    subscriptions: str = "*"
    granted_by: str = ""
    granted_us: int = 0


@dataclass(frozen=True, slots=True)
class ScramKeys:
    """The SCRAM keys (RFC 5802) that a server needs to verify that a client knows a token."""

    salt: bytes = field(repr=False)
    rounds: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """A token issued by this cluster. Its principal is "token:<name>", and several tokens may share a name.

    Attributes:
        digest: The SHA-256 hash of the token's secret part. The secret itself is not stored. The digest is empty if
            the record holds the password of a SCRAM user (`auth/passwords.py`).
    """

    token_id: str
    name: str
    expires_us: int
    digest: bytes = field(repr=False)
    scram_sha_256: ScramKeys
    scram_sha_512: ScramKeys
    created_by: str = ""
    created_us: int = 0

    @property
    def principal(self) -> str:
        return f"token:{self.name}"

    @property
    def is_password(self) -> bool:
        return not self.digest

    def scram_keys(self, algorithm: str) -> ScramKeys:
        """Returns the keys for the hash algorithm "sha256" or "sha512"."""
        return self.scram_sha_256 if algorithm == "sha256" else self.scram_sha_512
