"""The sample of slots by which a busy shard is divided."""

import random

import pytest

from magnetar.shard.producers.slot_sample import (
    BUSY_BYTES_PER_S,
    HALF_LIFE_US,
    INTERVAL_US,
    OBSERVATIONS_MIN,
    SLOTS_KEPT,
    SLOTS_PER_BATCH_MAX,
    WINDOW_US,
    SlotSample,
)

SECOND_US = 1_000_000


def observe(sample: SlotSample, slots: list[int], seconds: int = 1, start_us: int = SECOND_US) -> int:
    """So many seconds of traffic above the threshold, in groups of 50 messages. Returns how many slots it read."""
    read = 0
    groups = [slots[at : at + 50] for at in range(0, len(slots), 50)]
    for second in range(seconds):
        for number, group in enumerate(groups):
            now_us = start_us + second * WINDOW_US + number * WINDOW_US // len(groups)
            if sample.stored(now_us, 1, BUSY_BYTES_PER_S * 2 // len(groups)):
                sample.add(group, now_us)
                read += len(group)
    return read


def test_a_shard_is_divided_where_its_traffic_has_its_middle() -> None:
    rng = random.Random(1)
    sample = SlotSample()
    observe(sample, [rng.randrange(10_000) for _ in range(1500)] + [50_000] * 100, seconds=4)
    division = sample.division(0, 65535, 2)
    assert division is not None
    assert division.first_slots[0] == pytest.approx(5300, abs=500)
    assert division.shares == pytest.approx([0.5, 0.5], abs=0.01)
    four = sample.division(0, 65535, 4)
    assert four is not None
    assert four.shares == pytest.approx([0.25] * 4, abs=0.02)


@pytest.mark.parametrize(("hot", "bounds"), [(700, [700, 701]), (0, [1]), (999, [999])])
def test_a_slot_with_half_of_the_traffic_gets_a_part_of_its_own(hot: int, bounds: list[int]) -> None:
    rng = random.Random(1)
    sample = SlotSample()
    slots = [hot] * 900 + [rng.randrange(1000) for _ in range(700)]
    rng.shuffle(slots)
    observe(sample, slots, seconds=3)
    division = sample.division(0, 999, 2)
    assert division is not None
    assert division.first_slots == bounds


def test_old_traffic_counts_less() -> None:
    sample = SlotSample()
    observe(sample, [10, 20] * 800, seconds=3)
    observe(sample, [500, 510] * 800, seconds=3, start_us=20 * HALF_LIFE_US)
    division = sample.division(0, 999, 2)
    assert division is not None
    assert 500 < division.first_slots[0] <= 510


def test_a_quiet_shard_is_not_sampled_and_not_divided() -> None:
    sample = SlotSample()
    assert not any(sample.stored(number * SECOND_US, 10, 10_000) for number in range(100))
    assert sample.division(0, 65535, 2) is None
    assert sample.traffic_fractions([0, 5, 10]) == [0.0, 0.0]


def test_the_sample_has_a_limit_in_time_and_in_memory() -> None:
    rng = random.Random(1)
    sample = SlotSample()
    read = observe(sample, [rng.randrange(65536) for _ in range(50_000)], seconds=8)
    assert read <= 8 * WINDOW_US // INTERVAL_US * SLOTS_PER_BATCH_MAX
    assert len(sample._weights) <= 2 * SLOTS_KEPT
    division = sample.division(0, 65535, 2)
    assert division is not None
    assert division.first_slots[0] == pytest.approx(32768, abs=3000)


def test_few_observations_say_nothing() -> None:
    sample = SlotSample()
    sample.add(list(range(200)), SECOND_US)
    assert OBSERVATIONS_MIN > 200
    assert sample.division(0, 65535, 2) is None
