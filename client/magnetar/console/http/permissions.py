"""What a console offers, to all or to one person. The cluster decides what a person may do: this only hides the rest.
Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Permissions:
    """changes    False: it only looks
    messages   False: it shows no content of messages
    servers    False: it offers changes of topics alone
    cluster    False: it shows topics alone
    """

    changes: bool = True
    messages: bool = True
    servers: bool = True
    cluster: bool = True


def permissions_of(actions: Iterable[str], offered: Permissions) -> Permissions:
    """What a person may do who was granted these actions, on any topics, at a console that offers so much."""
    granted = frozenset(actions)
    return Permissions(
        changes=offered.changes and bool(granted - {"view"}),
        messages=offered.messages and not granted.isdisjoint({"consume", "admin"}),
        servers="operate" in granted,
        cluster=not granted.isdisjoint({"view", "operate"}),
    )
