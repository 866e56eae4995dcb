"""The rules that need no server."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kombu import Connection

from magnetar.integrations.celery import Refused
from magnetar.integrations.celery._holdings import EXCESS_S, EXTRA_MAX, STALL_S, TURN_S, Holdings, Outcome, Source
from magnetar.integrations.celery._routes import matches
from magnetar.integrations.celery._settings import Settings, escaped, settings_of
from magnetar.wire.names import is_name

NAMES = st.lists(
    st.sampled_from(["_", "__", "5f", "40", "@", ".", "-", "ü", "later", "dead", "p5", "a"]), min_size=1, max_size=4
).map("".join)


@settings(derandomize=True, max_examples=30, deadline=None)
@given(st.sets(NAMES, min_size=30, max_size=60))
def test_different_queues_have_different_topics(names):
    topics = [Settings(()).topic_of(name, level) for name in names for level in (0, 5)]
    assert len(set(topics)) == len(topics)
    assert all(is_name(topic) and not topic.endswith((".later", ".dead")) for topic in topics)


def test_usual_names_stay_readable():
    assert [escaped(name) for name in ("high_priority", "a@b.dq2", "x.later")] == [
        "high_priority",
        "a__40b.dq2",
        "x__2elater",
    ]


def test_a_topic_exchange_matches_whole_words():
    keys = ["a", "a.b", "a.b.c", "ab"]
    assert [[key for key in keys if matches(pattern, key)] for pattern in ("a.#", "a.*", "#.c", "#")] == [
        keys[:3], ["a.b"], ["a.b.c"], keys,
    ]  # fmt: skip


def test_a_token_leaves_the_host_only_over_tls():
    with pytest.raises(Refused, match="only over TLS"):
        settings_of(Connection("magnetar://:secret@gateway.invalid"))
    assert "secret" not in repr(settings_of(Connection("magnetars://:secret@gateway.invalid")))


def holdings_with(prefetch, *levels):
    holdings = Holdings(lease_s=60, deliveries_max=10)
    holdings.set_prefetch(prefetch)
    holdings.sources = [Source("tag", f"topic{number}", level) for number, level in enumerate(levels)]
    return holdings, *holdings.sources


def arrive(holdings, source, *receipts, failed_attempts=0):
    leases, others = holdings.admit(source, [{"receipt": one, "failed_attempts": failed_attempts} for one in receipts])
    holdings.end_pull(source, leases, has_more=True)
    return others


def test_an_empty_topic_loses_its_turn_and_excess_messages_are_released():
    holdings, urgent, usual = holdings_with(1, 0, 1)
    assert holdings.begin_pull(usual, 0) is None
    assert holdings.begin_pull(urgent, 0) == (1, [])
    assert holdings.begin_pull(usual, TURN_S) == (1, [])
    arrive(holdings, usual, "usual")
    arrive(holdings, urgent, "urgent")
    assert holdings.take(1).receipt == "urgent"
    assert (holdings.take(1), holdings.due(1)) == (None, {})
    assert holdings.due(1 + EXCESS_S) == {("topic1", Outcome.RELEASE): [holdings.held["usual"]]}


def test_a_message_whose_lease_may_have_ended_waits_for_its_renewal():
    holdings, source = holdings_with(2, 0)
    holdings.begin_pull(source, 0)
    arrive(holdings, source, "lost", "renewed")
    assert holdings.take(59) is None
    holdings.held["lost"].is_lost, holdings.held["renewed"].renewed_s = True, 59
    assert holdings.take(60).receipt == "renewed"


def test_only_one_suspect_is_held_and_an_acknowledgement_goes_with_the_next_pull():
    holdings, source = holdings_with(5, 0)
    holdings.begin_pull(source, 0)
    assert arrive(holdings, source, "a", "b", failed_attempts=5) == ["b"]
    holdings.end(lease := holdings.take(0), Outcome.ACK)
    assert holdings.begin_pull(source, 0.1) == (5, [lease])
    assert arrive(holdings, source, "b", failed_attempts=5) == []
    assert holdings.held.keys() == {"a", "b"}  # The acknowledgement is not confirmed yet.


def test_tasks_that_wait_for_their_eta_raise_the_prefetch_count_only_so_far():
    holdings, _ = holdings_with(8, 0)
    for count in 100_000, 0:
        holdings.set_prefetch(count)
        assert holdings.room == 8 + EXTRA_MAX


def test_a_stalled_application_returns_its_messages_and_then_pulls_only_when_it_asks():
    holdings, source = holdings_with(8, 0)
    holdings.begin_pull(source, 0)
    arrive(holdings, source, "long", "waiting")
    holdings.take(0)
    assert holdings.due(STALL_S / 2) == {}
    assert holdings.due(STALL_S) == {("topic0", Outcome.RELEASE): [holdings.held["waiting"]]}
    assert holdings.wanted(STALL_S) == 0
    assert holdings.take(10) is None
    assert holdings.begin_pull(source, 10) is None  # The released message must be back in its place first.
    holdings.confirmed([holdings.held["waiting"]])
    assert holdings.begin_pull(source, 10) == (1, [])
    arrive(holdings, source, "short")
    assert holdings.due(10) == holdings.due(15) == {}  # The application may just poll rarely.
    assert holdings.take(15).receipt == "short"
    assert holdings.wanted(15) == 0
    holdings.take(15.01)
    assert holdings.wanted(20) == 6


def test_a_worker_that_has_long_been_full_returns_a_further_message_at_once():
    holdings, first, second = holdings_with(1, 0, 0)
    holdings.begin_pull(first, 0)
    holdings.begin_pull(second, TURN_S)
    arrive(holdings, first, "long")
    assert (holdings.take(1).receipt, holdings.take(1)) == ("long", None)
    arrive(holdings, second, "further")
    assert holdings.due(5) == {("topic1", Outcome.RELEASE): [holdings.held["further"]]}
