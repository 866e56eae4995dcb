"""Which shards split and merge by themselves, and why. Loads that come and go do not cause cuts forever."""

from collections import Counter
from dataclasses import replace

import pytest

from magnetar.catalog import layout
from magnetar.catalog.policy import DEFAULT as DEFAULT_POLICY
from magnetar.metadata.model.records import ReshardKind, Scaling, ShardState, TopicRecord
from magnetar.placement.balancing.loads import ShardLoad
from magnetar.placement.resharding.autoscale import (
    FailedReshards,
    MergeDecision,
    Overload,
    QuietShards,
    SplitDecision,
    decide,
    has_capacity,
    load_of,
)

SECOND = 1_000_000
HOUR = 3600 * SECOND
DAY = 24 * HOUR
NOW = 1_000 * DAY
DEFAULT = DEFAULT_POLICY.scaling


def topic(*shard_ids: int) -> TopicRecord:
    return layout.new_topic("t/n/t", shard_ids, NOW)[0]


def quiet(*shard_ids: int, seconds: int = 300) -> dict[int, int]:
    return dict.fromkeys(shard_ids, NOW - seconds * SECOND)


def test_a_load_is_the_traffic_that_is_nearest_to_its_limit() -> None:
    assert load_of(ShardLoad(1, 8e6, 1e9)) == 0.5
    assert load_of(ShardLoad(1, 8e6, 0.0, batches_per_s=7_000.0)) == 2.0
    assert load_of(ShardLoad(1, 0.0, 0.0, delivered_bytes_per_s=120e6)) == 1.5
    assert load_of(ShardLoad(1, 8e6, 0.0), split_above=2_000_000) == 4.0


def test_the_busiest_shard_is_split_into_parts_with_half_of_the_limit() -> None:
    decision = decide(topic(1, 2, 3), {1: 1.1, 2: 1.6}, quiet(3), DEFAULT, True, NOW)
    assert isinstance(decision, SplitDecision)
    assert (decision.shard_id, decision.parts, decision.reason) == (2, 3, "traffic was 1.6 times the split threshold")
    assert decide(topic(1), {1: 1.0}, {}, DEFAULT, True, NOW) is None
    many = decide(topic(1), {1: 50.0}, {}, DEFAULT, True, NOW)
    assert isinstance(many, SplitDecision)
    assert many.parts == layout.CHILDREN_MAX


def test_a_policy_limits_the_number_of_shards() -> None:
    policy = replace(DEFAULT, min_shards=2, max_shards=3)
    limited = decide(topic(1, 2), {1: 9.0}, {}, policy, True, NOW)
    assert isinstance(limited, SplitDecision)
    assert limited.parts == limited.parts_max == 2
    assert decide(topic(1, 2, 3), {1: 9.0}, {}, policy, True, NOW) is None
    assert decide(topic(1, 2), {}, quiet(1, 2), policy, True, NOW) is None
    assert decide(topic(1, 2, 3), {}, quiet(1, 2, 3), policy, True, NOW) is not None


def test_what_cannot_be_split_is_named_with_the_remedy() -> None:
    alone = topic(1)
    alone = replace(alone, shards=(replace(alone.shards[0], last_slot=0),))
    hot = decide(alone, {1: 2.0}, {}, DEFAULT, True, NOW)
    assert isinstance(hot, Overload)
    assert hot.kind == "hot_key"
    assert hot.problem.endswith("use more keys")
    crowded = decide(topic(1), {1: 2.0}, {}, DEFAULT, False, NOW)
    assert isinstance(crowded, Overload)
    assert crowded.kind == "no_room"
    assert crowded.problem.endswith("add brokers")


def test_quiet_shards_are_merged_beside_a_busy_one_that_cannot_be_split() -> None:
    """Else a topic with one busy key would keep all of its shards, and one with the most shards would never split."""
    three = topic(1, 2, 3)
    one_slot = replace(three, shards=(replace(three.shards[0], last_slot=0), *three.shards[1:]))
    at_most_three = replace(DEFAULT, max_shards=3)
    for record, policy, capacity in ((one_slot, DEFAULT, True), (three, at_most_three, True), (three, DEFAULT, False)):
        merge = decide(record, {1: 9.0}, quiet(2, 3), policy, capacity, NOW)
        assert isinstance(merge, MergeDecision)
        assert merge.shard_ids == (2, 3)
    assert isinstance(decide(three, {1: 9.0}, quiet(2, 3), DEFAULT, True, NOW), SplitDecision)


def test_a_busy_shard_whose_split_was_refused_is_named_with_the_reason() -> None:
    refused = FailedReshards()
    refused.refused((1,), NOW, "a producer is too old: upgrade it")
    overload = decide(topic(1), {1: 2.0}, {}, DEFAULT, True, NOW, refused.left_out(NOW))
    assert isinstance(overload, Overload)
    assert (overload.kind, overload.shard_id) == ("refused", 1)
    assert overload.problem.endswith("and could not be split: a producer is too old: upgrade it")
    assert decide(topic(1), {}, {}, DEFAULT, True, NOW, refused.left_out(NOW)) is None


def test_a_broker_has_room_below_seven_tenths_of_what_it_takes() -> None:
    assert has_capacity([ShardLoad(1, 16e6, 0.0), ShardLoad(2, 16e6, 0.0)])
    assert not has_capacity([ShardLoad(1, 16e6, 0.0), ShardLoad(2, 16e6, 0.0), ShardLoad(3, 2e6, 0.0)])


def test_the_quietest_neighbours_are_merged_when_both_were_quiet_for_long_enough() -> None:
    four = topic(1, 2, 3, 4)
    assert decide(four, {1: 0.05, 2: 0.04}, quiet(1, 2, 3, 4), DEFAULT, True, NOW) == MergeDecision(
        (3, 4), "both shards had little traffic for long enough"
    )
    assert decide(four, {}, quiet(1, 3) | quiet(2, 4, seconds=299), DEFAULT, True, NOW) is None
    patient = replace(four, scaling=Scaling(quiet_s=600, quiet_us=NOW))
    assert decide(patient, {}, quiet(1, 2, 3, 4), DEFAULT, True, NOW) is None


def test_what_was_refused_leaves_others_their_turn_and_is_tried_again_with_growing_pauses() -> None:
    refused = FailedReshards()

    def choose(now_us: int, loads: dict[int, float]) -> tuple[int, ...] | None:
        known = dict.fromkeys((1, 2, 3), 0)
        decision = decide(topic(1, 2, 3), loads, known, DEFAULT, True, now_us, refused.left_out(now_us))
        if isinstance(decision, MergeDecision):
            return decision.shard_ids
        return (decision.shard_id,) if isinstance(decision, SplitDecision) else None

    for loads, first, second in (({1: 0.01}, (2, 3), (1, 2)), ({1: 3.0, 2: 2.0}, (1,), (2,))):
        assert choose(NOW, loads) == first
        refused.refused(first, NOW, "why")
        assert choose(NOW, loads) == second
        refused.refused(second, NOW, "why")
        assert choose(NOW + 59 * SECOND, loads) is None
        assert choose(NOW + 60 * SECOND, loads) == first
        refused.refused(first, NOW + 60 * SECOND, "why")
        assert choose(NOW + 179 * SECOND, loads) == second
        assert choose(NOW + 180 * SECOND, loads) == first
    refused.keep([1, 2])
    assert set(refused.refusals) == {(1, 2), (1,), (2,)}


def test_nothing_happens_in_the_pause_after_a_cut() -> None:
    for scaling, after_s in ((Scaling(split_us=NOW), 60), (Scaling(merged_us=NOW), 300)):
        paused = replace(topic(1), scaling=scaling)
        assert decide(paused, {1: 2.0}, {}, DEFAULT, True, NOW + (after_s - 1) * SECOND) is None
        assert decide(paused, {1: 2.0}, {}, DEFAULT, True, NOW + after_s * SECOND) is not None
        assert decide(paused, {1: 2.0}, {}, DEFAULT, True, NOW - SECOND) is None
        assert decide(paused, {1: 2.0}, {}, DEFAULT, True, NOW - DAY) is not None, "a clock was ahead at the cut"


def test_a_shard_is_quiet_from_when_its_traffic_fell() -> None:
    shards = QuietShards()
    shards.measured([1, 2], {1: 0.5}, 10)
    shards.measured([1, 2], {1: 0.01}, 20)
    assert shards.since_us == {1: 20, 2: 10}
    shards.measured([2], {2: 0.5}, 30)
    assert shards.since_us == {1: 20}
    shards.keep([2])
    assert shards.since_us == {}


class Simulated:
    """A topic whose keys are evenly used, and the decisions of a balancer about it each minute."""

    def __init__(self, peak: float, busy_s: int, period_s: int) -> None:
        self.peak, self.busy_s, self.period_s = peak, busy_s, period_s
        self.record = topic(1)
        self.next_id = 2
        self.quiet = QuietShards()
        self.cuts: list[tuple[int, ReshardKind]] = []

    def step(self, now_us: int) -> None:
        total = self.peak if (now_us - NOW) // SECOND % self.period_s < self.busy_s else 0.0
        is_open = [shard for shard in self.record.shards if shard.state is ShardState.OPEN]
        loads = {s.shard_id: total * (s.last_slot - s.first_slot + 1) / 65536 for s in is_open}
        self.quiet.measured(loads, loads, now_us)
        decision = decide(self.record, loads, self.quiet.since_us, DEFAULT, True, now_us)
        if isinstance(decision, SplitDecision):
            plan = layout.split_evenly(self.record, decision.shard_id, decision.parts)
        elif isinstance(decision, MergeDecision):
            plan = layout.merge(self.record, decision.shard_ids)
        else:
            return
        ids = range(self.next_id, self.next_id + len(plan.ranges))
        self.next_id = ids.stop
        after = layout.resharded(self.record, plan, ids, now_us=now_us, mark=b"m", reason="")
        self.record = replace(after, shards=tuple(s for s in after.shards if s.state is ShardState.OPEN))
        self.cuts.append(((now_us - NOW) // DAY, plan.kind))

    def run(self, days: int) -> Counter[int]:
        """The number of cuts of each day."""
        for now_us in range(NOW, NOW + days * DAY, 60 * SECOND):
            self.step(now_us)
        return Counter(day for day, _ in self.cuts)


@pytest.mark.parametrize("peak", [1.2, 1.6])
@pytest.mark.parametrize("period_s", [900, 1800, 3600, 5400, 7140])
def test_a_load_that_comes_and_goes_within_two_hours_soon_cuts_little(period_s: int, peak: float) -> None:
    cuts = Simulated(peak, period_s // 2, period_s).run(3)
    assert cuts[0] <= 20
    assert cuts[2] <= 6


@pytest.mark.parametrize("hours", [4, 12, 24])
def test_shards_follow_a_slow_rhythm_with_one_split_a_period(hours: int) -> None:
    simulated = Simulated(1.6, hours * 1800, hours * 3600)
    simulated.run(3)
    kinds = Counter(kind for _, kind in simulated.cuts)
    assert kinds == {ReshardKind.SPLIT: 72 // hours, ReshardKind.MERGE: 2 * 72 // hours}
