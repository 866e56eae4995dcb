"""Explores all interleavings of a small model of claims (`claims.py`) and of the sweeper, which uses the real plan.

The store has one object. The original cluster can be copied at any moment, and either cluster can trim the object. A
broker can crash between any two steps. The only assumption about time is that the original completes a claim in the
day that a marker needs to become old. Two rules must hold:

1. The object is deleted only if the original has trimmed it.
2. There is no conflict unless there is a copy.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

import pytest

from magnetar.broker.tier.sweep import Marker, plan_sweep

ORIGINAL, COPY = 0, 1
CLAIMS_MAX = 3


class Record(NamedTuple):
    claim: int = 0
    token: int = ORIGINAL
    held: int = 0
    held_day: int = 0
    held_token: int = ORIGINAL
    is_stopped: bool = False
    first: int = 0


class Broker(NamedTuple):
    cluster: int
    step: str = "idle"
    claim: int = 0
    token: int = ORIGINAL
    day: int = 0
    sees_copy: bool = False
    began_after_marker: bool = False


class State(NamedTuple):
    brokers: tuple[Broker, ...]
    records: tuple[Record, ...] = (Record(),)
    claims: frozenset[tuple[int, int, int]] = frozenset()
    """The number, token and day of each claim in the store."""
    has_conflict: bool = False
    has_marker: bool = False
    has_object: bool = True
    was_checked: bool = False
    day: int = 0

    def with_record(self, cluster: int, **changes: int) -> State:
        records = (one._replace(**changes) if at == cluster else one for at, one in enumerate(self.records))
        return self._replace(records=tuple(records))


def claim_step(state: State, broker: Broker, bug: str) -> tuple[State, Broker]:
    cluster, idle = broker.cluster, Broker(broker.cluster)
    record = state.records[cluster]
    is_current = (record.claim, record.token) == (broker.claim, broker.token) and record.held < broker.claim
    match broker.step:
        case "idle" if not record.is_stopped and record.held < CLAIMS_MAX:
            if record.claim == record.held or (bug == "an unfinished claim is skipped" and record.claim < CLAIMS_MAX):
                state = state.with_record(cluster, claim=record.claim + 1, token=cluster)
            is_check = cluster == ORIGINAL and state.has_marker
            return state, Broker(cluster, "create", *state.records[cluster][:2], began_after_marker=is_check)
        case "create":
            found = next((one for one in state.claims if one[0] == broker.claim), (*broker[2:4], state.day))
            differs = found[1] != broker.token and bug != "tokens are not compared"
            after = broker._replace(step="list", day=found[2], sees_copy=differs)
            return state._replace(claims=state.claims | {found}), after
        case "list":
            higher = any(one[0] > broker.claim for one in state.claims) and bug != "higher claims are ignored"
            return state, broker._replace(step="confirm", sees_copy=broker.sees_copy or higher or state.has_conflict)
        case "confirm" if is_current or bug == "the record is not read again":
            return state, broker._replace(step="conflict" if broker.sees_copy else "hold")
        case "conflict":
            return state._replace(has_conflict=bug != "the other cluster is not told"), broker._replace(step="stop")
        case "stop" if is_current:
            return state.with_record(cluster, is_stopped=True), idle
        case "hold" if is_current:
            state = state._replace(was_checked=state.was_checked or broker.began_after_marker)
            state = state.with_record(cluster, held=broker.claim, held_day=broker.day, held_token=broker.token)
            return state, Broker(cluster, "clean", broker.claim)
        case "clean":
            return state._replace(claims=frozenset(one for one in state.claims if one[0] >= broker.claim)), idle
    return state, idle


def swept(state: State, record: Record, bug: str) -> State:
    day = state.day if bug == "markers age by the present time" else record.held_day
    old = day if bug == "markers need not age" else day - 1
    plan = plan_sweep([0], [Marker(1, 0, "")] * state.has_marker, record.first, old, is_restored=False)
    has_marker = (state.has_marker or (plan.marks and not state.day)) and not plan.contradicted
    return state._replace(
        has_marker=has_marker, has_object=not plan.objects, was_checked=state.was_checked and has_marker
    )


def moves(state: State, bug: str, trims: int) -> Iterator[State]:
    for at, broker in enumerate(state.brokers):
        if broker.cluster == len(state.records):
            yield state._replace(records=state.records * 2)
            continue
        for after, moved in (claim_step(state, broker, bug), (state, Broker(broker.cluster))):
            yield after._replace(brokers=(*state.brokers[:at], moved, *state.brokers[at + 1 :]))
    for cluster, record in enumerate(state.records):
        if cluster == trims:
            yield state.with_record(cluster, first=1)
        if not record.is_stopped and (record.held_token == cluster or bug == "a copied claim counts"):
            yield swept(state, record, bug)
    if state.has_marker and (state.was_checked or state.records[ORIGINAL].is_stopped):
        yield state._replace(day=1)


def outcomes(second_broker: int, bug: str = "") -> set[str]:
    """Returns what can happen if the second broker belongs to this cluster, which also trims the object."""
    first = State((Broker(ORIGINAL), Broker(second_broker)))
    seen, waiting, found = {first}, deque([first]), set()
    while waiting:
        state = waiting.popleft()
        if state.has_conflict:
            if len(state.records) == 1:
                return {"false conflict"}
            found.add("conflict")
        if not state.has_object:
            if not state.records[ORIGINAL].first:
                return {"loss"}
            found.add("swept")
            continue
        following = set(moves(state, bug, second_broker)) - seen
        seen |= following
        waiting += following
    return found


def test_the_brokers_of_one_cluster_sweep_and_never_conflict() -> None:
    assert outcomes(ORIGINAL) == {"swept"}
    assert outcomes(ORIGINAL, "the record is not read again") == {"false conflict"}


@pytest.mark.slow
def test_a_copy_is_stopped_before_it_deletes_anything() -> None:
    assert outcomes(COPY) == {"conflict"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        "a copied claim counts",
        "tokens are not compared",
        "higher claims are ignored",
        "an unfinished claim is skipped",
        "the other cluster is not told",
        "markers age by the present time",
        "markers need not age",
    ],
)
def test_each_rule_is_needed(bug: str) -> None:
    assert outcomes(COPY, bug) == {"loss"}
