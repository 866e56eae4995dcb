"""Problems are grouped by their cause, and a problem with another cause stays visible."""

from dataclasses import replace

import pytest

from magnetar.broker.health.checks import Findings
from magnetar.broker.health.incidents import Incident, incidents_of
from magnetar.metadata.model.records import (
    BookieRegistration,
    BookieState,
    Fragment,
    LedgerPurpose,
    LedgerRecord,
    LedgerState,
    Owner,
    Replicas,
)


def cluster(writable: str, state: LedgerState = LedgerState.OPEN, full: str = "") -> Findings:
    """Returns the findings for 15 topics with two shards each, whose ledgers are on the bookies a, b and c."""
    states = dict.fromkeys(writable, BookieState.WRITABLE) | dict.fromkeys(full, BookieState.READ_ONLY)
    found = Findings({name: BookieRegistration(name, name, "", one) for name, one in states.items()}, [Owner("x", 9)])
    for shard in range(1, 31):
        found.topics[shard] = f"t/n/orders{shard % 15}"
        found.ledger(LedgerRecord(shard, shard, LedgerPurpose.DATA, state, 1, b"t", 3, 2, (Fragment(0, tuple("abc")),)))
    return found


def grouped(found: Findings) -> tuple[list[Incident], list[str]]:
    problems = found.problems(3)
    incidents = incidents_of(found, problems, Replicas(3, 3, 2))
    return incidents, [one.text for one in problems if not any(one.text in cause.problems for cause in incidents)]


@pytest.mark.parametrize(
    ("state", "effect"), [(LedgerState.OPEN, "cannot store messages"), (LedgerState.IN_RECOVERY, "are unavailable")]
)
def test_lost_bookies_are_one_incident(state: LedgerState, effect: str) -> None:
    found = cluster("a", state)
    found.lost_since_us = {"a": 1, "b": 7, "c": 5}
    [incident], others = grouped(found)
    assert (incident.cause, incident.action, others) == ("2 of 3 bookies are down: b, c.", "Start b, c again.", [])
    assert incident.effect.startswith(f"15 topics {effect}.")
    assert (len(incident.topics), incident.since_us) == (15, 5)


@pytest.mark.parametrize(("writable", "is_advised"), [("abd", True), ("ab", False), ("def", False)])
def test_waiting_for_repair_is_advised_only_if_it_can_work(writable: str, is_advised: bool) -> None:
    [incident], _ = grouped(cluster(writable))
    assert any("wait for repair" in detail for detail in incident.details) == is_advised


def test_full_disks_explain_only_the_shards_that_wait_for_bookies() -> None:
    found = cluster("", full="abc")
    found.stalled = {1: ("t/n/orders1", "not enough writable bookies"), 2: ("t/n/orders2", "something else")}
    [incident], [other] = grouped(found)
    assert (incident.kind, incident.topics) == ("bookies_read_only", ["t/n/orders1"])
    assert "something else" in other


def test_independent_failures_are_separate_incidents_with_the_widest_first() -> None:
    found = cluster("ab")
    found.metadata_error, found.cut_off = "no space", {("a", "x"): "timeout", ("a", "y"): "timeout"}
    found.orphans = {Owner("z", 1): {1}, Owner("x", 2): {2}}
    incidents, others = grouped(found)
    assert not others
    assert [one.cause for one in incidents] == [
        "Broker z is down.",
        "The metadata store accepts no changes.",
        "Bookie c is down.",
        "Bookie a is not responding.",
    ]


def restored(running: str, incomplete: str = "", purpose: LedgerPurpose = LedgerPurpose.DATA) -> Findings:
    """Returns the findings for a restored ledger on the bookies a, b and c, in a cluster that also had d and e."""
    bookies = {
        name: BookieRegistration(name, name, "", BookieState.WRITABLE, ledger_floor=9 if name in incomplete else 0)
        for name in running
    }
    found = Findings(bookies, [], topics={1: "t/n/orders"})
    record = LedgerRecord(1, 1, purpose, LedgerState.IN_RECOVERY, 1, b"t", 3, 2, (Fragment(0, tuple("abc")),))
    found.ledger(replace(record, possible_bookies=tuple("abcde")))
    return found


@pytest.mark.parametrize(("running", "incomplete", "awaited"), [("abe", "", "cd"), ("abdef", "f", "c")])
def test_a_restored_ledger_also_waits_for_bookies_outside_its_record(
    running: str, incomplete: str, awaited: str
) -> None:
    found = restored(running, incomplete)
    [incident], others = grouped(found)
    assert (incident.effect, found.unavailable_shards, others) == ("1 topic is unavailable.", 1, [])
    assert found.unrecoverable == {1: set(awaited)}
    assert not any("wait for repair" in detail for detail in incident.details)


def test_a_restored_ledger_does_not_wait_if_its_recovery_can_finish() -> None:
    assert restored("abde").unavailable_shards == 0
    assert restored("abe", purpose=LedgerPurpose.CURSOR).unavailable_shards == 0


def test_a_restored_ledger_whose_own_bookies_run_is_reported_once() -> None:
    found = restored("abc")
    assert (found.unrecoverable, found.recovering) == ({}, {1: {1}})
