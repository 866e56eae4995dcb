"""Acknowledgements, holds and credits of a consumer in a shard."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.client._core import acks
from magnetar.client._core.acks import AdaptiveBudget, CreditBudget, Hold, Holds, ShardAcks, merged, ranges_of
from magnetar.client.errors import RetriableError


def test_what_is_queued_together_is_one_group_with_one_answer() -> None:
    shard = ShardAcks()
    group = shard.open
    group.offsets += [5, 3, 4, 9]
    assert shard.take(1) is group
    assert group.ranges == [(3, 6), (9, 10)]
    assert shard.open is not group
    assert shard.on_response(1) is group
    assert not shard


def test_groups_without_an_answer_are_sent_again_first_and_in_order() -> None:
    shard = ShardAcks()
    groups = []
    for number in range(3):
        shard.open.floor = 10 + number
        groups.append(shard.take(number))
    shard.open.floor = 50
    shard.on_response(0)
    shard.lost()
    assert [shard.take(100 + n) for n in range(2)] == groups[1:]
    assert shard.take(200).floor == 50
    assert shard.on_response(1) is None
    assert shard.on_response(101) is groups[2]


def test_too_many_unanswered_groups_make_the_next_one_wait_and_grow() -> None:
    shard = ShardAcks()
    for number in range(acks.GROUPS_IN_FLIGHT_MAX):
        shard.open.offsets.append(number)
        shard.take(number)
    shard.open.offsets += [100, 101]
    assert not shard.queued
    shard.on_response(0)
    assert shard.queued
    assert shard.take(99).ranges == [(100, 102)]


def test_a_group_too_large_for_a_frame_is_answered_when_its_rest_is() -> None:
    shard = ShardAcks()
    group = shard.open
    group.offsets += range(0, 2 * (acks.RANGES_PER_GROUP_MAX + 5), 2)
    first = shard.take(1)
    rest = shard.take(2)
    assert rest is group
    assert len(first.ranges) == acks.RANGES_PER_GROUP_MAX
    assert len(rest.ranges) == 5
    first.end(RetriableError("no"))
    rest.end()
    assert isinstance(group.error, RetriableError)


def test_unanswered_acknowledgements_are_known_in_every_state() -> None:
    shard = ShardAcks()
    shard.open.offsets.append(1)
    shard.take(1)
    shard.lost()
    shard.open.offsets.append(2)
    shard.take(2)
    shard.open.ranges.append((5, 7))
    assert shard.unconfirmed_ranges() == [(1, 3), (5, 7)]


@pytest.mark.slow
@given(st.sets(st.integers(0, 60)))
def test_ranges_are_the_same_offsets(offsets: set[int]) -> None:
    ranges = ranges_of(list(offsets))
    assert [offset for start, end in ranges for offset in range(start, end)] == sorted(offsets)
    assert all(a[1] < b[0] for a, b in pairwise(ranges))
    assert merged(ranges_of([offset])[0] for offset in offsets) == ranges


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 19), st.integers(0, 20)), max_size=30))
def test_a_hold_knows_what_is_held(steps: list[tuple[bool, int, int]]) -> None:
    hold, held = Hold(100, 20), set[int]()
    for deliver, start, size in steps:
        if deliver:
            delivered = set(range(start, min(20, start + size)))
            added = hold.add(bytes(i in delivered for i in range(20)))
            assert {i for i, bit in enumerate(added) if bit} == delivered - held
            held |= delivered
        else:
            assert hold.drop(start) == (start in held)
            held.discard(start)
        assert hold.left == len(held)
        assert list(hold.ranges()) == [(a + 100, b + 100) for a, b in ranges_of(list(held))]


def test_holds_of_several_batches_are_named_together_with_what_is_not_answered_yet() -> None:
    holds = Holds()
    holds.of(0, 4).add(b"\x01\x01\x00\x01")
    second = holds.of(4, 2)
    second.add(b"\x01\x01")
    assert holds.ranges([(2, 3)]) == [(0, 6)]
    second.drop(0)
    second.drop(1)
    holds.forget(second)
    assert holds.ranges() == [(0, 2), (3, 4)]
    assert len(holds) == 3


@given(st.integers(1, 50), st.lists(st.tuples(st.booleans(), st.integers(1, 10)), max_size=60))
def test_credit_never_exceeds_the_budget_and_never_runs_dry(budget: int, steps: list[tuple[bool, int]]) -> None:
    """The broker's view: what it was granted and has not used, plus what is here, is at most the budget."""
    credits = CreditBudget(budget, budget * 100)
    at_broker, at_broker_bytes = credits.opened()
    buffered = 0
    for deliver, count in steps:
        if deliver:
            count = min(count, at_broker)
            at_broker -= count
            at_broker_bytes -= count * 100
            buffered += count
            credits.delivered(count, count * 100)
        else:
            count = min(count, buffered)
            buffered -= count
            credits.taken(count, count * 100)
        if (grant := credits.grant()) is not None:
            at_broker += grant[0]
            at_broker_bytes += grant[1]
        assert at_broker + buffered <= budget
        assert buffered > 0 or (at_broker > 0 and at_broker_bytes > 0)


def test_a_new_opening_is_granted_what_does_not_wait_here() -> None:
    credits = CreditBudget(10, 1000)
    assert credits.opened() == (10, 1000)
    credits.delivered(4, 900)
    assert credits.opened() == (6, 100)


def take_for(budget: AdaptiveBudget, at_broker: int, now_s: float) -> int:
    """Everything that was granted is delivered and taken. Returns what the broker may deliver next."""
    budget.delivered(at_broker, 0)
    budget.taken(at_broker, 0)
    granted = budget.grant(now_s)
    assert granted is not None
    return granted[0]


def test_a_buffer_grows_to_what_is_taken_in_a_second_and_shrinks_again() -> None:
    budget = AdaptiveBudget(1000, 1 << 20)
    at_broker, _ = budget.opened()
    assert at_broker == 1
    now_s, sizes = 100.0, []
    for _ in range(12):
        at_broker = take_for(budget, at_broker, now_s)
        sizes.append(at_broker)
        now_s += 0.001
    assert sizes == [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1000, 1000]
    assert take_for(budget, at_broker, now_s + 100) == 10
    budget.delivered(10, 0)
    budget.taken(5, 0)
    assert budget.grant(now_s + 1000) == (0, 0)
    assert budget.messages == 5, "these are here, and no more are asked for"


def test_only_a_very_quick_application_gets_more_than_the_maximum() -> None:
    for per_s, expected in ((5_000, 1000), (40_000, 4000), (10**6, 10_000)):
        budget, now_s = AdaptiveBudget(1000, 1 << 20), 100.0
        budget.may_exceed = True
        at_broker, _ = budget.opened()
        for _ in range(20):
            now_s += at_broker / per_s
            at_broker = take_for(budget, at_broker, now_s)
        assert abs(at_broker - expected) <= 1


def test_a_buffer_that_was_given_back_has_room_again_for_what_is_taken_together() -> None:
    budget = AdaptiveBudget(1000, 1 << 20)
    assert [budget.start_over(at_once)[0] for at_once in (1, 500, 5000)] == [1, 500, 1000]


def test_who_takes_many_together_gets_as_many_however_long_the_work_takes() -> None:
    budget = AdaptiveBudget(1000, 1 << 20)
    at_broker, _ = budget.opened()
    for now_s in (100.0, 110.0, 120.0):
        budget.delivered(at_broker, 0)
        budget.taken(at_broker, 0)
        at_broker, _ = budget.grant(now_s, at_once=500) or (0, 0)
        assert at_broker == 500
    budget.delivered(500, 0)
    budget.taken(500, 0)
    assert budget.grant(130.0, at_once=5000) == (1000, 0), "its limit holds all the same"


def test_a_message_is_found_in_a_joined_hold_or_in_its_own() -> None:
    holds = Holds()
    (joined := holds.joined(10, 3)).add_all()
    assert (holds.joined_mask(11, 1), holds.holding(11, 11), holds.end_offset) == (b"\1", joined, 13)
    joined.drop(0)
    (own := holds.of(10, 1)).add_all()
    assert (holds.joined_mask(10, 1), holds.holding(10, 10), holds.holding(10, 12)) == (b"", own, joined)
    assert holds.ranges() == [(10, 13)]
    joined.drop(1)
    joined.drop(2)
    holds.forget(joined)
    assert (holds.ranges(), holds.holding(10, 12)) == ([(10, 11)], None)
