"""The features that a console offers to all users or to one user.

The cluster enforces what a user may do. These settings only hide the features that the user cannot use.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Permissions:
    """The features that a console offers.

    Attributes:
        changes: If False, the console is read-only.
        messages: If False, the content of messages is hidden.
        servers: If False, only changes to topics are offered.
        cluster: If False, only topics are shown.
    """

    changes: bool = True
    messages: bool = True
    servers: bool = True
    cluster: bool = True


def permissions_of(actions: Iterable[str], offered: Permissions) -> Permissions:
    """Returns the features for a user who was granted `actions` on any topic, at a console that offers `offered`."""
    granted = frozenset(actions)
    return Permissions(
        changes=offered.changes and bool(granted - {"view", "replicate"}),
        messages=offered.messages and not granted.isdisjoint({"consume", "admin"}),
        servers="operate" in granted,
        cluster=not granted.isdisjoint({"view", "operate"}),
    )
