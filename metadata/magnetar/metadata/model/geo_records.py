"""The records of geo-replication: the other clusters, and the namespaces that are replicated to them.

Pure: this module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class GeoMode(Enum):
    ONE_WAY = 1
    ACTIVE_ACTIVE = 2


class GeoPhase(Enum):
    ACTIVE = 1
    DRAINING = 2
    """The primary has stopped its clients for a switch, and waits until the standby has caught up."""
    DISABLED = 3
    """The namespace is no longer replicated. The record remains so that terms never repeat."""


@dataclass(frozen=True, slots=True)
class GeoPeer:
    """Another cluster.

    Attributes:
        instance: The instance id of that cluster.
        context: The path of the context file on the brokers. The metadata store holds no secret.
    """

    name: str
    instance: str
    context: str


@dataclass(frozen=True, slots=True)
class GeoNamespace:
    """The replication of a namespace, as this cluster knows it.

    Attributes:
        peer: The name of the other cluster.
        term: Increases whenever the primary changes. If the clusters disagree, the higher term wins.
        is_primary: Whether this cluster is the primary.
        is_paused: Whether an operator has paused sending from this cluster.
        bytes_per_s: The limit on the rate at which each broker sends; 0 means no limit.
    """

    namespace: str
    peer: str
    mode: GeoMode
    term: int
    is_primary: bool
    phase: GeoPhase = GeoPhase.ACTIVE
    is_paused: bool = False
    bytes_per_s: int = 0

    @property
    def is_enabled(self) -> bool:
        return self.phase is not GeoPhase.DISABLED


def is_primary_in(term: int, instance: str, peer_instance: str) -> bool:
    """Returns whether the cluster with this instance id is the primary in a term.

    The term alone determines the primary, so two clusters that have the same term cannot both be the primary.
    """
    return (term % 2 == 1) == (instance < peer_instance)
