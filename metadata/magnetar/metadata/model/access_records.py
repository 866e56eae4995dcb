"""What is stored about access: grants, tokens, and the mode in which brokers apply them. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum


class Action(Enum):
    """What a grant allows on its topics, or with the cluster."""

    PRODUCE = "produce"
    CONSUME = "consume"
    ADMIN = "admin"
    VIEW = "view"
    OPERATE = "operate"


OF_THE_CLUSTER = frozenset({Action.VIEW, Action.OPERATE})
"""Granted on all topics alone, and only by who may operate."""


class AccessMode(Enum):
    OFF = "off"
    """Every caller may do everything."""
    OBSERVE = "observe"
    """The same, but what ENFORCE would refuse is logged and counted."""
    ENFORCE = "enforce"
    """What no grant allows is refused."""


@dataclass(frozen=True, slots=True)
class GrantRecord:
    """What a principal may do with some topics. Principal, topics and subscriptions identify it.

    topics          "tenant/namespace/topic"; each part is a name, a beginning such as "in-*", or "*"
    subscriptions   one such part: for which subscriptions `consume` counts
    """

    principal: str
    topics: str
    actions: frozenset[Action]
    subscriptions: str = "*"
    granted_by: str = ""
    granted_us: int = 0


@dataclass(frozen=True, slots=True)
class ScramKeys:
    """What a server needs to check, by RFC 5802, that a client knows a token."""

    salt: bytes = field(repr=False)
    rounds: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class TokenRecord:
    """A token that was created here. Its principal is "token:<name>"; several tokens may have one name.

    digest   SHA-256 of the secret part, which is not stored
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
