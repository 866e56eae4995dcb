"""The records of geo-replication: the other clusters, and the namespaces that are replicated to them.

Pure: this module does no I/O.
"""

from dataclasses import dataclass, replace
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
        without_schemas: Whether schemas are not copied to or from that cluster.
        is_restored: Whether this cluster was restored or copied since the peer was added. Nothing is exchanged with the
            peer until an operator adds it again, because the original of this cluster may still be running.
        address: The addresses that the context file had when the peer was added. Errors show them to clients.
    """

    name: str
    instance: str
    context: str
    without_schemas: bool = False
    is_restored: bool = False
    address: str = ""


@dataclass(frozen=True, slots=True)
class Marker:
    """A random value that a cluster leaves with its peer. Each marker has a higher number than the one before it."""

    number: int = 0
    value: bytes = b""


@dataclass(frozen=True, slots=True)
class GeoMarkers:
    """The markers that show whether this cluster or its peer has gone back to an earlier state.

    Attributes:
        confirmed: The newest marker of this cluster that the peer is known to have stored.
        offered: A newer marker that the peer may have stored, if there is one.
        of_peer: The newest marker of the peer.
        peer_residue: The residue of the peer's new schema ids, as of its last marker.
    """

    confirmed: Marker = Marker()
    offered: Marker | None = None
    of_peer: Marker = Marker()
    peer_residue: int | None = None


@dataclass(frozen=True, slots=True)
class GeoNamespace:
    """The replication of a namespace, as this cluster knows it.

    Attributes:
        peer: The name of the other cluster.
        term: Increases whenever the primary changes. If the clusters disagree, the higher term wins.
        is_primary: Whether this cluster is the primary.
        is_paused: Whether an operator has paused sending from this cluster.
        bytes_per_s: The limit on the rate at which each broker sends; 0 means no limit.
        generation: Increases when replication is enabled or disabled, or its mode changes. If the clusters disagree,
            the higher generation wins.
        is_failover: Whether the term began without a switch, so that the former primary may have unsent changes.
        merges: Whether, in this term, the peer's older messages may supersede newer values in compacted topics.
        is_restored: Whether this cluster was restored or copied, and neither cluster is known to be the primary
            since. It then exchanges nothing but the term with its peer (see `broker/geo/terms.py`).
        subjects_term: The last term in which the primary was found to have all schema versions of this standby.
        conflict: The schema subject that stops all links of the namespace, as an error message, or "".
        deadline_us: While draining, the time at which the switch is undone.
        switch_problem: Why the last switch of this term was undone, or "".
        compared_keys: The fingerprints of the topics whose keys the standby had when that switch began.
    """

    namespace: str
    peer: str
    mode: GeoMode
    term: int
    is_primary: bool
    phase: GeoPhase = GeoPhase.ACTIVE
    is_paused: bool = False
    bytes_per_s: int = 0
    generation: int = 0
    is_failover: bool = False
    merges: bool = False
    is_restored: bool = False
    subjects_term: int = 0
    conflict: str = ""
    deadline_us: int = 0
    switch_problem: str = ""
    compared_keys: tuple[int, ...] = ()

    @property
    def is_enabled(self) -> bool:
        return self.phase is not GeoPhase.DISABLED


def as_restored(record: GeoNamespace) -> GeoNamespace:
    """Returns the record of a cluster that has gone back to an earlier state, and may have missed a newer term."""
    phase = GeoPhase.ACTIVE if record.is_enabled else GeoPhase.DISABLED
    return replace(record, is_restored=True, is_primary=False, phase=phase, subjects_term=0, deadline_us=0)


def is_primary_in(term: int, instance: str, peer_instance: str) -> bool:
    """Returns whether the cluster with this instance id is the primary in a term.

    The term alone determines the primary, so two clusters that have the same term cannot both be the primary.
    """
    return (term % 2 == 1) == (instance < peer_instance)
