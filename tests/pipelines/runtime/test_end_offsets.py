"""A shard without new rows, or one that is out of reach without notice?"""

from magnetar.pipelines._runtime.end_offsets import GIVEN_UP_S, KnownEnds

SHARD = ("clicks", 7)


def test_a_shard_has_more_until_what_its_owner_has_was_handled():
    ends = KnownEnds(100.0)
    assert not ends.has_more(SHARD)
    ends.on_response(102.0, {SHARD: 12})
    assert ends.has_more(SHARD)
    assert not ends.has_more(("clicks", 8))
    ends.on_response(104.0, {})
    assert not ends.has_more(SHARD)


def test_what_is_known_is_true_for_the_time_of_the_question():
    """Not for that of the answer: a row may have come between them. A process that stands still asks nothing."""
    ends = KnownEnds(100.0)
    assert ends.known_at == 100.0
    ends.on_response(102.0, {})
    assert ends.known_at == 102.0


def test_messages_that_never_come_keep_no_window_open():
    """They were deleted. The wait starts over with a new one."""
    ends = KnownEnds(100.0)
    ends.on_response(102.0, {SHARD: 12})
    ends.on_response(102.0 + GIVEN_UP_S - 0.1, {SHARD: 12})
    assert ends.has_more(SHARD)
    ends.on_response(102.0 + GIVEN_UP_S, {SHARD: 12})
    assert not ends.has_more(SHARD)
    ends.on_response(104.0 + GIVEN_UP_S, {SHARD: 13})
    assert ends.has_more(SHARD)


def test_messages_of_a_paused_subscription_are_expected_for_any_time():
    ends = KnownEnds(100.0)
    for now_s in (102.0, 1000.0):
        ends.on_response(now_s, {SHARD: 12}, {SHARD[0]})
    ends.on_response(1002.0, {SHARD: 12})
    assert ends.has_more(SHARD)
