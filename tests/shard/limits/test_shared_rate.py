"""The pure parts of a subscription's limits: the shared bucket, the division into places, and the pause."""

import math
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from magnetar.metadata.model.controls import NO_CONTROLS
from magnetar.runtime.message_rates import message_rate_text, parse_message_rate
from magnetar.shard.limits.places import divide
from magnetar.shard.limits.shared_rate import SharedRate

SECOND_US = 1_000_000


def grants(rate, shards, seconds, wanted=1 << 20):
    """Lets busy shards repeat their requests every second, the first one always first. Returns each grant."""
    shared, now_s, found = SharedRate(0.0), 0.0, []
    shared.follow(NO_CONTROLS.limited(rate, None), 0, now_s)
    while now_s < seconds:
        for shard in range(shards):
            shared.remove(shard)
            shared.add(shard, shard, wanted)
        served, wait_s = shared.serve(now_s)
        found += [(now_s, shard, tokens) for shard, tokens in served]
        now_s += min(wait_s, 1.0) if wait_s < math.inf else 0.001
    return found


@pytest.mark.parametrize("shards", [1, 3, 64])
@pytest.mark.parametrize("rate", [1 / 60, 0.5, 20, 333, 50_000])
def test_every_period_of_ten_seconds_or_twenty_messages_has_the_rate(rate, shards):
    period_s = max(10, 20 / rate)
    found = grants(rate, shards, 2 * period_s)
    for start_s in (period_s * step / 7 for step in range(7)):
        tokens = sum(tokens for at_s, _, tokens in found if start_s <= at_s < start_s + period_s)
        assert tokens == pytest.approx(rate * period_s, rel=0.051)


def test_at_a_low_rate_the_shards_take_turns_and_no_two_messages_are_close():
    found = grants(1 / 60, 3, 60 * 29.5)
    assert Counter(shard for _, shard, _ in found) == {0: 10, 1: 10, 2: 10}
    assert min(later[0] - earlier[0] for earlier, later in zip(found, found[1:], strict=False)) > 59.8  # noqa: RUF007


def test_a_higher_rate_applies_to_a_waiting_shard_and_a_stale_one_does_not():
    slow = NO_CONTROLS.limited(1 / 60, None)
    shared = SharedRate(0.0)
    shared.follow(slow, 0, 0.0)
    shared.add("first", 1, 1)
    shared.add("second", 2, 1)
    assert shared.serve(0.0) == ([("first", 1)], pytest.approx(59.9))
    shared.follow(slow.limited(10, None), 0, 0.0)
    shared.follow(slow, 0, 0.0)
    assert shared.serve(0.1) == ([("second", 1)], math.inf)


def test_returned_tokens_are_used_again_but_cause_no_burst():
    controls, shared = NO_CONTROLS.limited(1, None), SharedRate(0.0)
    shared.follow(controls, 1000, 0.0)
    for shard in range(3):
        shared.add(shard, shard, 1)
    assert shared.serve(0.0)[0] == [(0, 1)]
    shared.follow(controls, 1, 0.0)
    assert shared.serve(0.0)[0] == [(1, 1)]


@given(st.integers(1, 40), st.integers(1, 12), st.integers(0, 12))
def test_the_places_add_up_to_the_limit_and_only_grow_when_a_sealed_shard_is_consumed(concurrency, count, sealed_count):
    sealed, open_shards = list(range(sealed_count)), list(range(100, 100 + count))
    places = divide(concurrency, open_shards, sealed)
    if count > concurrency:
        assert all(places[shard] == 1 for shard in open_shards)
        return
    assert sum(places.values()) == concurrency
    assert max(places.values()) - min(places.values()) <= 1
    for consumed in sealed:
        later = divide(concurrency, open_shards, [shard for shard in sealed if shard != consumed])
        assert all(count >= places[shard] for shard, count in later.items())


def test_a_worker_extends_a_pause_but_never_shortens_it():
    timed = NO_CONTROLS.paused("worker", SECOND_US, 30 * SECOND_US, only_extends=True)
    assert (timed.is_paused(31 * SECOND_US - 1), timed.is_paused(31 * SECOND_US)) == (True, False)
    assert timed.paused("other", SECOND_US + 1000, 30 * SECOND_US, only_extends=True) is timed
    assert timed.paused("other", 9 * SECOND_US, 30 * SECOND_US, only_extends=True).paused_until_us == 39 * SECOND_US
    endless = timed.paused("operator", 2 * SECOND_US, 0)
    assert endless.paused("worker", 3 * SECOND_US, SECOND_US, only_extends=True) is endless
    assert endless.paused("operator", 3 * SECOND_US, SECOND_US).paused_until_us == 4 * SECOND_US
    assert (endless.paused_us, endless.changes, endless.resumed().changes) == (SECOND_US, 2, 3)


@pytest.mark.parametrize("text", ["20/s", "1/min", "90/min", "100/h", "0.123457/s"])
def test_a_rate_is_printed_as_it_was_typed(text):
    assert message_rate_text(parse_message_rate(text)) == text


def test_a_rate_may_name_several_units_of_time():
    assert message_rate_text(parse_message_rate("100/15min")) == "400/h"


@pytest.mark.parametrize("text", ["", "fast", "1/0s", "-1/s", "20/", "20/d", "1e3/s", "nan", "1,5/s"])
def test_other_texts_are_not_rates(text):
    assert parse_message_rate(text) is None
