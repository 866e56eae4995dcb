"""How long the other topics of a consumer wait for a more urgent one."""

import pytest

from magnetar.client._consumer.priority_wait import UrgentWait


def test_a_wait_ends_after_its_time_and_begins_again_with_a_delivery() -> None:
    wait = UrgentWait(1.0)
    assert (wait.until(5.0), wait.until(5.5), wait.until(60.0)) == (6.0, 6.0, 6.0)
    wait.delivered(61.0)
    assert wait.until(62.0) == 63.0


def test_time_in_which_the_consumer_works_is_not_counted() -> None:
    wait = UrgentWait(1.0)
    for now in range(0, 9_000, 10):
        assert wait.until(now) > now
        wait.delivered(now + 0.01)


@pytest.mark.parametrize("every", [1, 10, 99])
def test_others_have_half_of_the_time_however_often_urgent_messages_come(every: int) -> None:
    wait, free = UrgentWait(100.0), 0
    for now in range(50_000):
        if now % every == 0:
            wait.delivered(now)
        free += wait.until(now) <= now
    assert 23_000 <= free <= 27_000
