"""Counts and delays of returned messages against a dictionary."""

from collections.abc import ItemsView, Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyroaring import BitMap64

from magnetar.managed_log.cursors.redeliveries import (
    DELAY_MAX_US,
    DELIVERIES_MAX,
    DUE_STEP_US,
    CursorRedelivery,
    Redeliveries,
    due_at,
)

OFFSETS = st.sets(st.integers(0, 40), max_size=8)


@pytest.mark.slow
@given(st.lists(st.tuples(st.booleans(), OFFSETS, st.integers(0, 40)), max_size=30))
def test_deliveries_are_counted_for_each_message(steps: list[tuple[bool, set[int], int]]) -> None:
    returned, model = Redeliveries(), dict[int, int]()
    for up, offsets, start in steps:
        if up:
            returned.apply(CursorRedelivery(BitMap64(offsets), count=1))
            for offset in offsets:
                model[offset] = model.get(offset, 0) + 1
        else:
            returned.forget([(start, start + 10)])
            model = {offset: count for offset, count in model.items() if not start <= offset < start + 10}
        returned.check()
        assert bool(returned) == bool(model)
        bits = sum(1 << offset for offset in offsets)
        assert returned.counts(0, bits) == tuple(n for o in sorted(offsets) if o in model for n in (o, model[o]))
    copy = Redeliveries()
    for change in returned.changes():
        copy.apply(change)
    assert {offset: copy.count(offset) for offset in range(60) if copy.count(offset)} == model


def test_a_count_stops_at_its_limit() -> None:
    returned = Redeliveries()
    returned.apply(CursorRedelivery(BitMap64([7]), count=1 << 15))
    returned.apply(CursorRedelivery(BitMap64([7]), count=1 << 15))
    returned.apply(CursorRedelivery(BitMap64([7, 8]), count=1))
    assert (returned.count(7), returned.count(8)) == (DELIVERIES_MAX, 1)


@given(now_us=st.integers(0, 1 << 50), delay_us=st.integers(1, DELAY_MAX_US))
def test_a_delay_is_never_cut_short_and_little_longer(now_us: int, delay_us: int) -> None:
    late_us = due_at(now_us, delay_us) - now_us - delay_us
    assert 0 <= late_us < max(DUE_STEP_US, delay_us / 16 + 1)


def test_a_cursor_has_few_due_times_however_many_delays_there_are() -> None:
    delays = [*range(1, DELAY_MAX_US, 9_999_991), *(round(1.01**power) for power in range(1, 2500))]
    assert len({due_at(now, min(delay, DELAY_MAX_US)) for now in (0, 77_777_777) for delay in delays}) < 650


def test_messages_are_due_oldest_time_first_and_at_most_so_many() -> None:
    returned = Redeliveries()
    returned.apply(CursorRedelivery(BitMap64([5, 6]), due_us=20, slots=b"\x01\x00\x02\x00"))
    returned.apply(CursorRedelivery(BitMap64([1, 2, 3]), due_us=30))
    returned.apply(CursorRedelivery(BitMap64([9]), due_us=40))
    assert returned.next_due_us == 20
    assert returned.take_due(19, 100) == (BitMap64(), {})
    assert returned.take_due(30, 3) == (BitMap64([1, 5, 6]), {5: 1, 6: 2})
    assert returned.take_due(30, 3) == (BitMap64([2, 3]), {})
    assert returned.delayed_bits(8, 3) == 0b10
    returned.check()


def test_a_newer_delay_replaces_the_older_one() -> None:
    returned = Redeliveries()
    returned.apply(CursorRedelivery(BitMap64([5, 6]), due_us=20))
    returned.apply(CursorRedelivery(BitMap64([5]), due_us=90))
    assert returned.take_due(50, 9)[0] == BitMap64([6])
    assert returned.delays == {90: BitMap64([5])}


def test_no_delay_is_longer_than_a_day_after_a_clock_was_years_ahead() -> None:
    returned, now_us = Redeliveries(), 1_000 * DELAY_MAX_US
    returned.apply(CursorRedelivery(BitMap64([5, 6]), due_us=9_000 * DELAY_MAX_US, slots=b"\x01\x00\x02\x00"))
    assert returned.take_due(now_us, 9)[0] == BitMap64()
    returned.check()
    assert returned.take_due(now_us + DELAY_MAX_US + DELAY_MAX_US // 16, 9) == (BitMap64([5, 6]), {5: 1, 6: 2})


def test_delays_of_a_schedule_end_at_their_times_however_messages_were_delayed_before() -> None:
    returned = Redeliveries()
    for due_us, offsets in ((9, [1, 2, 3]), (5, [3, 4]), (7, [4, 5]), (5, [2])):
        returned.apply(CursorRedelivery(BitMap64(offsets), due_us=due_us))
        returned.check()
    assert returned.first_us == 5
    returned.forget([(3, 4)])
    assert returned.end_due(7) == [(5, BitMap64([2])), (7, BitMap64([4, 5]))]
    returned.check()
    assert returned.end_due(9) == [(9, BitMap64([1]))]
    assert returned.first_us is None


class Counted(dict[int, BitMap64]):
    """Counts how many delays were looked at."""

    looked_at = 0

    def __getitem__(self, due_us: int) -> BitMap64:
        self.looked_at += 1
        return super().__getitem__(due_us)

    def __iter__(self) -> Iterator[int]:
        self.looked_at += len(self)
        return super().__iter__()

    def items(self) -> ItemsView[int, BitMap64]:
        self.looked_at += len(self)
        return super().items()


def test_a_message_that_is_due_is_found_at_once_among_thousands_of_delays() -> None:
    """Else a new owner of a schedule would be busy for minutes, and lose its session."""
    count, returned = 1_000, Redeliveries()
    for offset in range(count):
        returned.apply(CursorRedelivery(BitMap64([offset]), due_us=1 + offset))
    delays = returned.delays = Counted(returned.delays)
    for offset in range(0, count, 2):
        returned.forget([(offset, offset + 1)])
        assert returned.end_due(2 + offset) == [(2 + offset, BitMap64([offset + 1]))]
    assert not returned
    assert delays.looked_at < 3 * count
