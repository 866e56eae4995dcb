"""The rules by which an observer suspects a session and ends it."""

from collections import Counter

import pytest

from magnetar.bookie.heartbeats import SESSIONS_MAX, BrokerHeartbeats
from magnetar.metadata.model.records import Owner
from magnetar.placement.detection.detector import HEARTBEAT_S, OBSERVERS, Contact, Detector, Reason, neighbours

B = Owner("b", 7)
LEASE_S = 6.0


class Observer:
    def __init__(self) -> None:
        self.now = 0.0
        self.core = Detector(0.0)
        self.core.observe([B], 0.0)
        self.core.reached(B, LEASE_S, 0.0)

    def after(self, seconds: float, *witnessed: Contact, brokers: str = "abcd") -> Reason | None:
        for _ in range(round(seconds / HEARTBEAT_S)):
            self.now += HEARTBEAT_S
            self.core.tick(self.now)
        return self.core.verdict(B, witnessed, list(brokers), self.now)


def test_silence_ends_a_session_after_a_third_of_its_lease() -> None:
    observer = Observer()
    assert observer.after(1.75, Contact.SILENT) is None
    assert observer.after(0.25, Contact.SILENT, Contact.UNKNOWN) is Reason.UNRESPONSIVE
    observer.core.reached(B, LEASE_S, observer.now)
    assert observer.after(0, Contact.SILENT) is None


@pytest.mark.parametrize("witnessed", [(), (Contact.UNKNOWN,), (Contact.GONE, Contact.REACHED)])
@pytest.mark.parametrize("contact", [Contact.GONE, Contact.SILENT])
def test_a_witness_must_confirm_and_none_may_disagree(contact: Contact, witnessed: tuple[Contact, ...]) -> None:
    observer = Observer()
    observer.core.missed(B, contact, "")
    assert observer.after(60, *witnessed) is None


def test_only_a_confirmed_crash_needs_no_wait() -> None:
    observer = Observer()
    assert observer.after(0, Contact.GONE) is None
    observer.core.missed(B, Contact.GONE, "refused")
    assert observer.after(0, Contact.SILENT) is None
    assert observer.after(0, Contact.GONE) is Reason.CRASHED


def test_a_session_that_was_never_reached_is_only_reported() -> None:
    observer, later = Observer(), Owner("b", 8)
    observer.core.observe([later], 0.0)
    observer.core.reached(B, LEASE_S, 0.0)
    observer.core.missed(later, Contact.GONE, "refused")
    assert observer.core.unreached(5, 0.0) == {}
    assert observer.after(60, Contact.GONE) is None
    assert observer.core.suspicion(later, observer.now) is None
    assert observer.core.unreached(5, observer.now) == {"b": "refused"}


def test_a_broker_that_rejects_heartbeats_is_alive() -> None:
    observer = Observer()
    observer.core.missed(B, Contact.UNKNOWN, "not authorized")
    assert observer.after(60, Contact.SILENT) is None


def test_the_time_during_which_the_observer_did_not_run_does_not_count() -> None:
    observer = Observer()
    observer.now += 100
    assert observer.after(0, Contact.SILENT) is None
    assert observer.after(1, Contact.SILENT) is None
    assert observer.after(1, Contact.SILENT) is Reason.UNRESPONSIVE


@pytest.mark.parametrize(("freezes", "ago_s", "allowed_s"), [(1, 0, 4), (2, 0, 6), (50, 0, 6), (2, 4000, 2)])
def test_the_allowance_grows_up_to_the_lease_for_an_hour(freezes: int, ago_s: float, allowed_s: float) -> None:
    observer = Observer()
    for _ in range(freezes):
        observer.core.ended("b", Reason.UNRESPONSIVE, -ago_s)
    assert observer.after(allowed_s - 0.25, Contact.SILENT) is None
    assert observer.after(0.25, Contact.SILENT) is Reason.UNRESPONSIVE


def test_silence_ends_at_most_half_of_the_sessions_within_a_lease() -> None:
    observer = Observer()
    observer.core.ended("d", Reason.UNRESPONSIVE, 0.0)
    assert observer.after(2, Contact.SILENT, brokers="abc") is Reason.UNRESPONSIVE
    observer.core.ended("c", Reason.UNRESPONSIVE, 0.0)
    assert observer.after(0, Contact.SILENT, brokers="abc") is None
    assert observer.after(4, Contact.SILENT, brokers="abc") is Reason.UNRESPONSIVE


@pytest.mark.parametrize(("hosts", "workers"), [(3, 1), (2, 8), (3, 4), (50, 2)])
def test_observers_are_on_other_hosts_and_share_the_work(hosts: int, workers: int) -> None:
    brokers = {Owner(f"h{host}-{one}", 1): f"h{host}" for host in range(hosts) for one in range(workers)}
    pairs = [(one, other) for one, near in neighbours(brokers).items() for other in near[:OBSERVERS]]
    assert all(brokers[one] != brokers[other] for one, other in pairs)
    assert Counter(other for _, other in pairs) == dict.fromkeys(brokers, OBSERVERS)


def test_a_bookie_is_no_witness_for_a_session_that_it_does_not_remember() -> None:
    heartbeats = BrokerHeartbeats()
    for session in range(2, SESSIONS_MAX + 2):
        heartbeats.heard(1, 5.0)
        heartbeats.heard(session, 3.0)
    assert [heartbeats.silence_ms(session, 5.0) for session in (1, 2, 3)] == [1, 0, 2000]
