"""When tombstones expire, and which segments are joined."""

from magnetar.managed_log.segments.compaction import (
    MARKS_MAX,
    CompactionRules,
    after_round,
    exceeds_ratio,
    expired_below,
    first_group,
)
from magnetar.metadata.model.records import CompactionState, Segment, TombstoneMark

RULES = CompactionRules(tombstone_retention_us=800)


def test_tombstones_expire_no_earlier_than_their_retention_after_the_round() -> None:
    state = after_round(CompactionState(), 10, 0, 1001, RULES)
    state = after_round(state, 20, 0, 1099, RULES)
    state = after_round(state, 25, 0, 0, RULES)
    state = after_round(state, 30, 0, 1101, RULES)
    assert state.marks == (TombstoneMark(20, 1100), TombstoneMark(30, 1200))
    assert [expired_below(state, RULES, now_us) for now_us in (1900, 1901, 2001)] == [0, 20, 30]
    assert after_round(state, 30, 20, 0, RULES).marks == (TombstoneMark(30, 1200),)


def test_a_slow_clock_or_too_many_marks_only_delay_expiry() -> None:
    state = after_round(after_round(CompactionState(), 10, 0, 5000, RULES), 20, 0, 1000, RULES)
    assert state.marks == (TombstoneMark(20, 5000),)
    for number in range(1, 40):
        state = after_round(state, 20 + number, 0, 5000 + 100 * number, RULES)
    assert (len(state.marks), state.marks[-1]) == (MARKS_MAX, TombstoneMark(59, 8900))


def test_a_round_needs_both_the_ratio_and_the_minimum_size() -> None:
    sizes = [(100, 100), (100, 101), (99, 0)]
    assert [exceeds_ratio(dirty, clean, RULES, 100) for dirty, clean in sizes] == [True, False, False]


def test_joined_segments_are_limited_in_number_size_and_time() -> None:
    segments = [*(Segment(n + 1, 10 * n, 100 * (n + 1), 10, 50) for n in range(12)), Segment(99, 120)]
    assert len(first_group(segments, 120, 10_000, 0)) == 8
    assert len(first_group(segments, 21, 10_000, 0)) == 3
    assert len(first_group(segments, 120, 100, 0)) == 2
    assert len(first_group(segments, 120, 10, 0)) == 1
    assert len(first_group(segments, 120, 10_000, 400)) == 4
    assert len(first_group(segments[10:], 130, 10_000, 0)) == 2
