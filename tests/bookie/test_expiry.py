"""Which deleted ledgers a bookie gives up, and when."""

import pytest

from magnetar.bookie.deleted.expiry import Kept, Limits, Origin, budget_bytes, due_ledgers
from magnetar.metadata.model.undo import Fate

GIB = 1 << 30


def kept(since_us, fate=Fate.UNDO, is_cursor=False):
    return Kept(since_us, True, 10, Origin(1, is_cursor, "a/b/c", 1, fate))


LEDGERS = {
    1: kept(20, is_cursor=True),
    2: kept(20),
    3: kept(10),
    4: kept(30),
    5: kept(30, Fate.ERASE),
    6: Kept(25, False),
}


@pytest.mark.parametrize(
    ("limits", "due"),
    [
        (Limits(0, 100, 40), [5, 6]),
        (Limits(0, 30, 40), [5, 6, 3]),
        (Limits(0, 100, 25), [5, 6, 3, 2]),
        (Limits(0, 100, 0), [5, 6, 3, 2, 1, 4]),
        (Limits(21, 0, 0), [5, 3]),
    ],
)
def test_the_oldest_deletions_go_first_and_cursors_outlive_their_data(limits, due):
    assert due_ledgers(LEDGERS, limits, now_us=40) == due


@pytest.mark.parametrize(
    ("used_gib", "held_gib", "sharers", "budget_gib"),
    [(100, 0, 1, 100), (100, 0, 4, 25), (660, 0, 1, 40), (720, 100, 1, 80), (850, 50, 1, 1), (901, 1, 1, 0)],
)
def test_the_budget_is_a_share_of_the_disk_and_shrinks_as_it_fills(used_gib, held_gib, sharers, budget_gib):
    assert budget_bytes(0.1, 1000 * GIB, (950 - used_gib) * GIB, held_gib * GIB, sharers) == budget_gib * GIB
