"""When brokers that joined get their part of the shards, and which shards these are."""

from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.metadata.model.records import Owner
from magnetar.placement.balancing.joining import DOUBLINGS_MAX, PATIENCE, JoiningBrokers, newcomers
from magnetar.placement.balancing.planner import BrokerSnapshot, plan

QUIET_S = 60.0
STEP_S = 5.0


class Elected:
    """Looks at the brokers every few seconds, and gives all that are due their part at once."""

    def __init__(self) -> None:
        self.joining = JoiningBrokers(QUIET_S)
        self.now_s = 1000.0
        self.given: list[tuple[float, str, int]] = []

    def see(self, sessions: Mapping[str, int], for_s: float = STEP_S) -> list[str]:
        """Those that got their part meanwhile."""
        found: list[str] = []
        end_s = self.now_s + for_s
        while self.now_s < end_s:
            self.now_s += STEP_S
            self.joining.seen(sessions, self.now_s)
            due = self.joining.due(self.now_s)
            self.joining.mark_considered(due)
            self.given += [(self.now_s, name, sessions[name]) for name in due]
            found += due
        return found


def test_brokers_that_join_together_get_their_parts_together_and_once() -> None:
    elected = Elected()
    assert elected.see({"a": 1}, 300) == ["a"]
    assert elected.see({"a": 1, "b": 2}, 40) == []
    assert elected.see({"a": 1, "b": 2, "c": 3}, 50) == []
    assert elected.see({"a": 1, "b": 2, "c": 3}, 600) == ["b", "c"]


def test_nothing_moves_between_the_steps_of_a_rolling_restart() -> None:
    elected = Elected()
    sessions = {name: number for number, name in enumerate("abcdef")}
    elected.see(sessions, 300)
    for number, name in enumerate("abcdef", 10):
        without = {other: session for other, session in sessions.items() if other != name}
        assert elected.see(without, 30) == []
        sessions[name] = number
        assert elected.see(sessions, 30) == []
    assert sorted(elected.see(sessions, 60)) == list("abcdef")


def test_a_broker_that_keeps_crashing_gets_shards_ever_less_often_and_holds_others_up_for_ten_minutes_only() -> None:
    elected = Elected()
    elected.see({"a": 1}, 300)
    began_s = elected.now_s
    for session in range(2, 60):
        elected.see({"a": 1, "new": 2, "bad": session}, 90)
    given = [name for _, name, _ in elected.given]
    assert given.count("new") == 1
    assert given.count("bad") == 2
    [given_s] = [at_s for at_s, name, _ in elected.given if name == "new"]
    assert given_s - began_s <= PATIENCE * QUIET_S + STEP_S


def test_a_broker_that_is_undrained_has_joined() -> None:
    elected = Elected()
    elected.see({"a": 1, "b": 2}, 300)
    elected.see({"a": 1}, 300)
    assert elected.see({"a": 1, "b": 2}, 300) == ["b"]


def test_a_broker_that_did_not_get_all_of_its_part_has_another_turn() -> None:
    joining = JoiningBrokers(QUIET_S)
    joining.seen({"a": 1}, 0.0)
    assert joining.due(QUIET_S) == ["a"]
    joining.wait_again(["a"], QUIET_S)
    assert joining.due(2 * QUIET_S - 1) == []
    assert joining.due(2 * QUIET_S) == ["a"]


EVENTS = st.lists(
    st.tuples(st.sampled_from("abcd"), st.sampled_from(["leaves", "joins"]), st.integers(0, 40)), max_size=40
)


@pytest.mark.slow
@given(EVENTS)
def test_each_session_has_its_turn_once_after_the_pause_and_before_long(events: list[tuple[str, str, int]]) -> None:
    elected = Elected()
    sessions: dict[str, int] = {}
    joined_s: dict[int, float] = {}
    for session, (name, event, steps) in enumerate(events):
        sessions.pop(name, None)
        if event == "joins":
            sessions[name] = session
            joined_s[session] = elected.now_s
        elected.see(dict(sessions), steps * STEP_S)
    elected.see(dict(sessions), QUIET_S * (1 << DOUBLINGS_MAX) + STEP_S)
    served = [session for _, _, session in elected.given]
    assert len(set(served)) == len(served)
    assert set(sessions.values()) <= set(served)
    assert all(at_s - joined_s[session] >= QUIET_S for at_s, _, session in elected.given)


@given(st.dictionaries(st.sampled_from("abcdef"), st.integers(0, 60), min_size=1), st.sets(st.sampled_from("abcdef")))
def test_only_empty_brokers_get_shards_and_no_other_falls_below_its_part(counts: dict[str, int], due: set[str]) -> None:
    names = [name for name, count in counts.items() for _ in range(count)]
    owners = {shard: Owner(name, 1) for shard, name in enumerate(names, 1)}
    snapshot = BrokerSnapshot(0, dict.fromkeys(counts, 1), owners, {})
    targets = newcomers(due, snapshot.placed())
    even = len(names) / len(counts)
    assert targets == [name for name in due if name in counts and counts[name] < even / 2]
    if not targets:
        return
    found = plan(snapshot, targets=targets)
    assert {move.target for move in found.moves} <= set(targets)
    for broker in found.brokers:
        if broker.broker_id in targets:
            assert abs(broker.shards_after - even) <= 1 + 0.01 * even
        else:
            assert broker.shards_after >= min(broker.shards_before, even - 1)
