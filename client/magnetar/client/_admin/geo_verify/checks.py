"""Decides what is compared in a topic, and what each kind of difference means.

In the text of a check, {here} is the cluster in which the query looks, and {there} is the other one.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from magnetar.client._admin.geo_results import GeoDifference
from magnetar.client._admin.geo_verify import digest_table as table
from magnetar.client._admin.geo_verify.session import DIVERGENCE, HERE, LAG, NOTICE, SIDES
from magnetar.v1 import geo_inspection_pb2 as pb
from magnetar.wire.names import retains_messages

Copies = Sequence[pb.TopicCopy]
"""A topic in this cluster and at the peer."""

WAIT = "see `magnetar geo status`, and verify again when the clusters have caught up"
RESEED = "make the cluster whose copy you keep the primary, and run `magnetar geo reseed TOPIC` at the other"


class Check(NamedTuple):
    """A query for messages that differ. With `needs_stored`, a message counts only if it has not been deleted since."""

    severity: str
    kind: str
    side: int
    query: str
    text: str
    needs_stored: bool = False


def are_paired(copies: Copies) -> bool:
    own, peer = copies
    return bool(own.origin and peer.origin) and (own.origin, own.peer_origin) == (peer.peer_origin, peer.origin)


def shared_subscriptions(copies: Copies) -> dict[str, int]:
    """Returns the replication ids of the subscriptions that both clusters have."""
    own, peer = (
        {(one.name, one.replication_id) for one in copy.subscriptions if one.replication_id} for copy in copies
    )
    return dict(sorted(own & peer))


def of_definitions(topic: str, copies: Copies, names: Sequence[str]) -> Iterator[GeoDifference]:
    """Compares the records. Brokers copy them until they are equal, so they diverge only if there is a conflict."""
    own, peer = copies
    problem = own.problem or peer.problem
    severity, remedy = (DIVERGENCE, problem) if problem else (LAG, WAIT)
    if not own.origin or not peer.origin:
        yield GeoDifference(severity, "topics", topic, f"{names[bool(own.origin)]} has no copy", remedy)
        return
    if problem or not are_paired(copies):
        detail = "replication is stopped" if problem else "replication has not started"
        yield GeoDifference(severity, "topics", topic, detail, remedy)
    for name in sorted({*own.settings, *peer.settings}):
        here, there = (copy.settings.get(name, "unset") for copy in copies)
        if here != there:
            detail = f"{name} is {here} at {names[0]} and {there} at {names[1]}"
            yield GeoDifference(severity, "policies", topic, detail, remedy)
    subscriptions = [*own.subscriptions, *peer.subscriptions]
    conflicts = {one.name: one.problem for one in subscriptions if one.problem}
    for name in sorted({one.name for one in subscriptions}.difference(shared_subscriptions(copies))):
        outcome, advice = (DIVERGENCE, conflicts[name]) if name in conflicts else (severity, remedy)
        yield GeoDifference(outcome, "subscriptions", f"{topic} {name}", "only one cluster has it", advice)


def of_messages(copies: Copies) -> Iterator[Check]:
    if copies[HERE].is_schedule:
        return  # The link leaves out the cancelled and the published messages.
    compacts = any(copy.compacts for copy in copies)
    yield Check(DIVERGENCE, "messages", HERE, table.CHANGED, "messages with different contents")
    for side in SIDES:
        yield Check(DIVERGENCE, "messages", side, table.OUT_OF_ORDER, "messages repeated or out of order at {here}")
        yield Check(LAG, "messages", side, table.missing(table.UNSENT), "messages that have not reached {there}")
        yield Check(NOTICE, "messages", side, table.missing(table.DELETED), "messages older than {there} retains")
        if compacts:
            yield Check(DIVERGENCE, "keys", side, table.KEY_MISSING, "keys that {there} lacks", True)
        else:
            yield Check(DIVERGENCE, "messages", side, table.missing(table.SENT), "messages that {there} lacks")
    # Only a compacted topic has one order for the messages that were published in different clusters.
    severity = DIVERGENCE if compacts else NOTICE
    yield Check(severity, "keys", HERE, table.KEY_CHANGED, "keys with different last values", compacts)


def of_subscription(copies: Copies, name: str) -> Iterator[Check]:
    if copies[HERE].is_schedule:
        yield from _of_schedule()
        return
    kind = "acknowledgements"
    for side, copy in enumerate(copies):
        # A standby acknowledges nothing by itself, but a former primary has unsent acknowledgements.
        severity = DIVERGENCE if copy.is_primary and not copy.is_failover else LAG
        yield Check(DIVERGENCE, kind, side, table.ACK_LOST, "acknowledgements that {here} has lost", True)
        yield Check(severity, kind, side, table.ACK_UNSENT, "messages acknowledged only at {there}", True)
        if retains_messages(name) and not copy.compacts:
            severity, query = DIVERGENCE if copy.is_primary else LAG, table.waiting_and_missing(table.DELETED)
            yield Check(severity, kind, side, query, "unacknowledged messages that {there} has deleted", True)


def _of_schedule() -> Iterator[Check]:
    yield Check(DIVERGENCE, "schedules", HERE, table.WAITING_AND_CHANGED, "waiting messages with different contents")
    for side in SIDES:
        for severity, query, text in (
            (DIVERGENCE, table.waiting_and_missing(table.SENT, table.DELETED), "that {there} lacks"),
            (LAG, table.waiting_and_missing(table.UNSENT), "that have not reached {there}"),
            (DIVERGENCE, table.ACK_LOST, "that {there} has reported as cancelled or published"),
            (LAG, table.ACK_UNSENT, "that {there} has cancelled or published"),
        ):
            yield Check(severity, "schedules", side, query, f"waiting messages {text}", True)


def difference_of(check: Check, subject: str, match: table.Match, names: Sequence[str]) -> GeoDifference:
    here, there = names[check.side], names[1 - check.side]
    first = f"{match.first} at {here}" + ("" if match.other is None else f" and {match.other} at {there}")
    detail = f"{check.text.format(here=here, there=there)}: {match.total:,}, first {first}"
    remedy = {DIVERGENCE: RESEED, LAG: WAIT}.get(check.severity, "")
    return GeoDifference(check.severity, check.kind, subject, detail, remedy)
