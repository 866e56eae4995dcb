"""Decides which cluster is the primary of a namespace when the two clusters compare their records.

The clusters share two counters. The *term* determines the primary, and the *generation* determines whether the
namespace is replicated and in which mode. For each counter, the higher value wins. The result therefore does not depend
on the order in which calls arrive, and a late call changes nothing.

In odd terms, the cluster with the lower instance id is the primary, so no term has two. In a failover, the standby
stores the next term alone. Messages are accepted from any term, so a former primary can deliver what it had not sent.

Pure: this module does no I/O.
"""

from dataclasses import replace
from typing import NamedTuple

from magnetar.metadata.model.geo_records import GeoMode, GeoNamespace, GeoPeer, GeoPhase, is_primary_in


class SharedState(NamedTuple):
    """The part of a namespace's record on which both clusters agree eventually."""

    term: int = 0
    generation: int = 0
    is_enabled: bool = False
    mode: GeoMode = GeoMode.ONE_WAY


def state_of(record: GeoNamespace) -> SharedState:
    return SharedState(record.term, record.generation, record.is_enabled, record.mode)


def next_own_term(after: int, instance: str, peer_instance: str) -> int:
    """Returns the first term above `after` in which this cluster is the primary."""
    return after + 1 if is_primary_in(after + 1, instance, peer_instance) else after + 2


def in_term(record: GeoNamespace, term: int, *, is_primary: bool, is_failover: bool) -> GeoNamespace:
    """Returns the record at the beginning of a term. A new term ends a switch that is in progress."""
    return replace(
        record,
        term=term,
        is_primary=is_primary and not record.is_restored,
        phase=GeoPhase.ACTIVE if record.is_enabled else GeoPhase.DISABLED,
        is_failover=is_failover,
        merges=False,
        deadline_us=0,
        switch_problem="",
        compared_keys=(),
    )


def failed_over(record: GeoNamespace, instance: str, peer: GeoPeer) -> GeoNamespace:
    """Returns the record after an operator has made this cluster the primary without the peer."""
    term = next_own_term(record.term, instance, peer.instance)
    return in_term(replace(record, is_restored=False), term, is_primary=True, is_failover=True)


def with_peer_term(record: GeoNamespace, term: int, instance: str, peer: GeoPeer) -> GeoNamespace:
    """Returns the record after this cluster has learned the peer's term."""
    if term <= record.term:
        return record
    is_primary = is_primary_in(term, instance, peer.instance)
    # Only a switch makes a cluster store a term in which the other cluster is the primary.
    is_switch = is_primary and term == record.term + 1
    return in_term(record, term, is_primary=is_primary, is_failover=not is_switch)


def merged(
    namespace: str, record: GeoNamespace | None, theirs: SharedState, instance: str, peer: GeoPeer
) -> GeoNamespace | None:
    """Returns this cluster's record after it has learned the peer's state, or None if it still has no record."""
    if record is None or record.peer != peer.name:
        is_free = record is None or (not record.is_enabled and record.generation < theirs.generation)
        if not theirs.is_enabled or not is_free:
            return record
        is_primary = is_primary_in(theirs.term, instance, peer.instance)
        return GeoNamespace(namespace, peer.name, theirs.mode, theirs.term, is_primary, generation=theirs.generation)
    after = with_peer_term(record, theirs.term, instance, peer)
    if _rank(theirs) <= _rank(state_of(record)):
        return after
    if not theirs.is_enabled:
        return disabled(replace(after, mode=theirs.mode), theirs.generation)
    return replace(after, generation=theirs.generation, mode=theirs.mode, phase=GeoPhase.ACTIVE, deadline_us=0)


def _rank(state: SharedState) -> tuple[int, bool, int]:
    """If both clusters make a change at once, replication stays enabled, because disabling it drops the backlog."""
    return state.generation, state.is_enabled, state.mode.value


def disabled(record: GeoNamespace, generation: int) -> GeoNamespace:
    return replace(record, generation=generation, phase=GeoPhase.DISABLED, is_paused=False, conflict="", deadline_us=0)


def with_term_confirmed(record: GeoNamespace, instance: str, peer: GeoPeer) -> GeoNamespace:
    """Returns the record of a restored cluster that has just asked the peer for its term and merged the response.

    If the term makes the peer the primary, this cluster follows it and contributes none of its old schema subjects.
    Otherwise the namespace has no primary until an operator chooses a copy with a failover in one of the clusters.
    """
    if not record.is_restored or (record.is_enabled and is_primary_in(record.term, instance, peer.instance)):
        return record
    return replace(record, is_restored=False, is_failover=True, subjects_term=record.term)
