"""An offset is lowered by exactly the restores that happened after it was stored."""

from magnetar.metadata.model.records import LostTail
from magnetar.metadata.model.restored_ends import (
    LOST_TAILS_MAX,
    RESTORED_ENDS_MAX,
    before_lost_tails,
    surviving_offset,
    with_lost_tail,
    with_recovery,
    with_restore,
)


def test_only_later_restores_lower_an_offset() -> None:
    ends = with_restore(with_recovery(with_restore((), 3), 10), 2)
    assert surviving_offset(ends, 50, 2) is None
    ends = with_recovery(ends, 20)
    assert [surviving_offset(ends, 50, since) for since in (0, 2, 5)] == [50, 20, 10]
    assert surviving_offset(ends, 7, 5) == 7


def test_the_oldest_end_outlasts_any_number_of_restores() -> None:
    ends = ()
    for end in range(1, 41):
        ends = with_recovery(with_restore(ends, 1), end)
    assert len(ends) == RESTORED_ENDS_MAX
    assert [surviving_offset(ends, 99, since) for since in (1, 40)] == [40, 1]


def test_only_later_losses_of_its_shard_lower_an_offset() -> None:
    tails = (LostTail(2, 50, 0),)
    for epoch in range(1, 10):
        tails = with_lost_tail(tails, LostTail(1, epoch, 10 * epoch))
    assert len(tails) == LOST_TAILS_MAX + 1
    assert [before_lost_tails(tails, 1, 99, epoch) for epoch in (0, 8, 9)] == [10, 90, 99]
