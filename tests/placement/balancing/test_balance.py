"""Which shards the balancer moves, and that it comes to an end; what loads are."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.placement.balancing.balance import (
    COOL_DOWN_S,
    MOVES_PER_ROUND,
    TARGET,
    TRIGGER,
    Balancer,
    BrokerLoad,
    weights_of,
)
from magnetar.placement.balancing.loads import CORRECTION_MAX, HALF_LIFE_S, Loads, ShardLoad

MB = 1_000_000.0


def broker(name: str, *loads: float, first: int = 0) -> BrokerLoad:
    return BrokerLoad(name, tuple(ShardLoad(first + i, load * MB, load * 1000) for i, load in enumerate(loads, 1)))


def test_a_shard_moves_from_the_busiest_broker_to_the_least_busy_one_with_the_reason() -> None:
    brokers = [broker("a", 4, 2, 2), broker("b", 3, first=10), broker("c", 1, first=20)]
    move, _ = Balancer().plan(brokers, 0.0)
    assert (move.shard_id, move.source, move.target) == (2, "a", "c")
    assert move.reason == "a has 2.00 times the average load, c 0.25; the shard has 0.50"


def test_nearly_even_loads_move_nothing() -> None:
    assert Balancer().plan([broker("a", 2, 2, 2), broker("b", 2, 1, 1, first=10)], 0.0) == []


def test_balancing_stops_at_a_smaller_difference_than_it_starts_at() -> None:
    between = [broker("a", *[0.1] * 62), broker("b", *[0.1] * 38, first=100)]
    assert TARGET < 0.24 < TRIGGER
    assert Balancer().plan(between, 0.0) == []
    assert len(Balancer(balancing=True).plan(between, 0.0)) == MOVES_PER_ROUND


def test_one_busy_shard_does_not_move_back_and_forth() -> None:
    assert Balancer().plan([broker("a", 8), broker("b", 0.1, first=10)], 0.0) == []


def test_a_shard_above_half_the_gap_moves_if_that_helps_enough() -> None:
    move, *_ = Balancer().plan([broker("a", 4, 4), broker("b", 1, first=10), broker("c", 1, first=20)], 0.0)
    assert (move.source, move.target) == ("a", "b")


def test_a_broker_with_one_hot_shard_does_not_keep_the_others_uneven() -> None:
    brokers = [broker("a", 10), broker("b", 3, 3, 3, first=10), broker("c", first=20), broker("d", first=30)]
    assert [move.source for move in Balancer().plan(brokers, 0.0)] == ["b", "b"]


@pytest.mark.parametrize(
    ("costly", "cheap"),
    [
        (ShardLoad(1, 40e3, 5, 5, 1e6, 125, 125), ShardLoad(2, 80e3, 10, 10)),
        (ShardLoad(1, 40e3, 400, 400), ShardLoad(2, 4e6, 40e3, 40)),
        (ShardLoad(1, 0, 0, 0, 50e6, 50e3, 50), ShardLoad(2, 1e6, 1e3, 10)),
    ],
    ids=["many subscriptions", "single sends", "a replay"],
)
def test_the_shard_with_fewer_published_bytes_can_be_the_heavier_one(costly, cheap) -> None:
    assert weights_of([BrokerLoad("a", (costly,)), BrokerLoad("b", (cheap,))])[1] > 0.75


def test_measured_times_count_only_if_every_shard_has_one() -> None:
    def weights(*cores):
        return weights_of([BrokerLoad("a", (ShardLoad(n, MB, 1, cores=one),)) for n, one in enumerate(cores)])

    assert weights(0.3, 0.1) == pytest.approx({0: 0.75, 1: 0.25})
    assert weights(0.3, 0.0) == pytest.approx({0: 0.5, 1: 0.5})


def test_cpu_time_is_divided_among_the_shards_and_leaves_with_them() -> None:
    loads = Loads()
    loads.sample(0.0, [(1, 0, 0, 0), (2, 0, 0, 0)], cpu_s=7.0)
    loads.sample(10.0, [(1, 3000, 3000, 3000), (2, 1000, 1000, 1000)], cpu_s=11.0)
    assert [one.cores for one in loads.report()] == pytest.approx([0.3, 0.1])
    loads.sample(20.0, [(2, 2000, 2000, 2000)], cpu_s=12.0)
    assert [one.cores for one in loads.report()] == pytest.approx([0.1])


def test_little_traffic_is_not_charged_for_the_other_work_of_its_broker() -> None:
    loads = Loads()
    loads.sample(0.0, [(1, 0, 0, 0)], cpu_s=0.0)
    loads.sample(10.0, [(1, 1000, 10, 10)], cpu_s=9.0)
    [load] = loads.report()
    assert load.cores == pytest.approx(CORRECTION_MAX * load.usual_cores)


def test_a_shard_that_moved_stays_for_a_while() -> None:
    brokers = [broker("a", 1, 1, 1, 1), broker("b", first=10)]
    balancer = Balancer()
    first = {move.shard_id for move in balancer.plan(brokers, 0.0)}
    for shard in first:
        balancer.moved(shard, 0.0)
    assert first.isdisjoint(move.shard_id for move in balancer.plan(brokers, COOL_DOWN_S - 1))
    assert {move.shard_id for move in balancer.plan(brokers, COOL_DOWN_S)} == first


def test_a_quiet_cluster_and_a_single_broker_move_nothing() -> None:
    assert Balancer().plan([broker("a", 0.01, 0.01), broker("b", first=10)], 0.0) == []
    assert Balancer().plan([broker("a", 9, 9)], 0.0) == []
    assert Balancer().plan([], 0.0) == []


@pytest.mark.slow
@given(st.lists(st.lists(st.floats(0.01, 100.0, allow_nan=False), max_size=8), min_size=2, max_size=5))
def test_every_move_brings_two_brokers_closer_together_and_moves_end(loads: list[list[float]]) -> None:
    placed = {f"b{i}": {i * 100 + n: load for n, load in enumerate(one)} for i, one in enumerate(loads)}
    balancer, rounds = Balancer(), 0
    while True:
        brokers = [
            BrokerLoad(name, tuple(ShardLoad(shard, load * MB, load) for shard, load in shards.items()))
            for name, shards in placed.items()
        ]
        moves = balancer.plan(brokers, rounds * 60.0)
        assert len(moves) <= MOVES_PER_ROUND
        if not moves:
            return
        rounds += 1
        assert rounds < 50
        for move in moves:
            source, target = placed[move.source], placed[move.target]
            before = sum(source.values()) - sum(target.values())
            target[move.shard_id] = source.pop(move.shard_id)
            assert abs(sum(source.values()) - sum(target.values())) <= before * (1 + 1e-9)
            balancer.moved(move.shard_id, rounds * 60.0)


def test_a_load_is_an_average_in_which_traffic_of_a_half_life_ago_weighs_half() -> None:
    loads = Loads()
    loads.sample(0.0, [(1, 0, 0), (2, 0, 0)])
    loads.sample(HALF_LIFE_S, [(1, 600_000, 6_000), (2, 0, 0)])
    [load] = loads.report()
    assert load == ShardLoad(1, pytest.approx(10_000.0), pytest.approx(100.0))
    loads.sample(2 * HALF_LIFE_S, [(1, 600_000, 6_000)])
    # 10,000 with half the weight of the nothing that followed.
    assert loads.report()[0].bytes_per_s == pytest.approx(10_000.0 / 3)
    # It moved away and back again: its totals start from 0, and so does its average.
    loads.sample(2 * HALF_LIFE_S + 5, [])
    assert loads.report() == []
    loads.sample(2 * HALF_LIFE_S + 10, [(1, 10, 1)])
    assert loads.report() == [ShardLoad(1, pytest.approx(2.0), pytest.approx(0.2))]


def test_a_shard_that_has_just_arrived_counts_with_its_full_load() -> None:
    loads = Loads()
    for second in range(0, 600, 5):
        loads.sample(float(second), [(1, 1000 * second, 10 * second)])
    for age in (5, 10, 60):
        loads.sample(595.0 + age, [(1, 1000 * (595 + age), 10 * (595 + age)), (2, 1000 * age, 10 * age)])
        old, new = loads.report()
        assert (new.bytes_per_s, new.messages_per_s) == pytest.approx((old.bytes_per_s, old.messages_per_s))


def test_a_busy_shard_that_is_opened_again_between_two_samples_stays_busy() -> None:
    loads = Loads()
    for second in range(0, 600, 5):
        loads.sample(float(second), [(1, 1000 * second, 10 * second)])
    loads.sample(600.0, [(1, 3000, 30)])
    loads.sample(605.0, [(1, 8000, 80)])
    [load] = loads.report()
    assert load.bytes_per_s == pytest.approx(800.0, rel=0.02)


def test_loads_that_are_requested_again_at_once_do_not_change() -> None:
    loads = Loads()
    loads.sample(0.0, [(1, 0, 0)])
    loads.sample(10.0, [(1, 1000, 10)])
    before = loads.report()
    loads.sample(10.1, [(1, 9000, 90)])
    assert loads.report() == before
