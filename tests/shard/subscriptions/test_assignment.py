"""Which consumer of a stream gets which shard, and when a shard moves."""

import random
from collections import Counter

from magnetar.shard.subscriptions.assignment import (
    BUSY_S,
    BUSY_SETTLED_S,
    MOVES_MAX,
    SETTLED_S,
    Settling,
    assigned,
    longest_running,
)


def test_every_shard_has_a_consumer_and_shares_differ_by_at_most_one() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        shards = rng.sample(range(1000), rng.randint(1, 20))
        consumers = [f"host-{rng.random()}" for _ in range(rng.randint(1, 25))]
        chosen = assigned(shards, consumers)
        assert list(chosen) == shards
        counts = [Counter(chosen.values())[name] for name in consumers]
        assert max(counts) - min(counts) <= 1, (seed, counts)


def test_all_owners_choose_the_same_whatever_the_order_of_arrival() -> None:
    consumers = [f"consumer{number}" for number in range(5)]
    assert assigned(range(16), consumers) == assigned(range(16), [*reversed(consumers), "consumer3"])


def test_it_is_the_same_in_every_version() -> None:
    """Else the shares would be uneven during an upgrade of the brokers."""
    assert assigned([1, 2, 3, 4], ["a", "b"]) == {1: "b", 2: "b", 3: "a", 4: "a"}


def test_without_consumers_no_shard_is_assigned() -> None:
    assert assigned([1, 2], []) == {}
    assert assigned([], ["a"]) == {}


def test_few_shards_move_when_a_consumer_comes() -> None:
    moved = least = 0
    for seed in range(100):
        consumers = [f"{seed}-{number}" for number in range(4)]
        before, after = assigned(range(64), consumers[:3]), assigned(range(64), consumers)
        moved += sum(before[shard] != after[shard] for shard in range(64))
        least += 16
    assert moved < 1.3 * least


def test_a_shard_moves_when_nothing_has_changed_for_a_while() -> None:
    settling = Settling()
    settling.changed(10.0)
    settling.changed(10.9)
    assert settling.settled_at == 10.9 + SETTLED_S


def test_a_shard_that_moves_again_and_again_stays_longer() -> None:
    settling = Settling()
    for now_s in range(100, 100 + MOVES_MAX):
        settling.changed(now_s)
        assert settling.settled_at == now_s + SETTLED_S
        settling.moved(now_s)
    settling.changed(105.0)
    assert settling.settled_at == 105.0 + BUSY_SETTLED_S
    settling.changed(100.0 + BUSY_S)
    assert settling.settled_at == 100.0 + BUSY_S + SETTLED_S


def test_a_new_standby_moves_no_shard() -> None:
    for seed in range(100):
        shards = range(1 + seed % 5)
        started_us = {f"{seed}-{number}": 1 + number for number in shards}
        before = assigned(shards, longest_running(started_us, len(shards)))
        started_us[f"{seed}-new"] = 100
        assert assigned(shards, longest_running(started_us, len(shards))) == before


def test_consumers_without_a_start_time_get_the_same_shards_as_from_older_brokers() -> None:
    for seed in range(100):
        names = [f"{seed}-{number}" for number in range(7)]
        assert assigned(range(3), longest_running(dict.fromkeys(names, 0), 3)) == assigned(range(3), names)
