"""Which copy of a bookie is next."""

from typing import NoReturn

from magnetar.metadata.model.records import CopyReason
from magnetar.repair.copy_queue import RETRY_FIRST_S, RETRY_MAX_S, CopyQueue


def test_the_most_urgent_copy_is_next_and_never_a_second_one_of_a_ledger() -> None:
    queue = CopyQueue()
    queue.put((1, "a"), CopyReason.REBALANCE)
    queue.put((2, "a"), CopyReason.LOST)
    queue.put((2, "b"), CopyReason.LOST)
    queue.put((3, "a"), CopyReason.SCRUB)
    assert queue.next(0.0, ()) == (2, "a")
    assert queue.next(0.0, {2}) == (3, "a")
    assert queue.next(0.0, {2, 3}) == (1, "a")
    assert queue.next(0.0, {1, 2, 3}) is None
    queue.remove((2, "a"))
    queue.put((3, "a"), CopyReason.LOST)
    assert queue.next(0.0, {2}) == (3, "a")
    assert list(queue) == [(1, "a"), (2, "b"), (3, "a")]


def test_a_copy_that_fails_again_pauses_for_longer_until_its_ledger_changes() -> None:
    queue = CopyQueue()
    one, other = (1, "a"), (1, "b")
    queue.put(one, CopyReason.LOST)
    now = 0.0
    for pause_s in (0.5, 1.0, 2.0, 4.0, 8.0, 16.0, 30.0, RETRY_MAX_S):
        queue.retry_later(one, now, 1.0)
        assert queue.next_end() == now + pause_s
        assert queue.next(now, ()) is None
        now += pause_s
        assert queue.next(now, ()) == one
        assert queue.next_end() is None
    queue.retry_later(one, now, 1.0)
    queue.resume(1)
    assert (queue.next(now, ()), queue.next_end()) == (one, None)
    queue.retry_later(one, now, 1.0)
    assert queue.next_end() == now + RETRY_FIRST_S
    queue.put(other, CopyReason.LOST)
    queue.pause(other, now + 0.1)
    queue.remove(other)
    assert queue.next_end() == now + RETRY_FIRST_S


def test_a_copy_that_fails_when_its_task_has_ended_is_forgotten() -> None:
    queue = CopyQueue()
    queue.put((1, "a"), CopyReason.LOST)
    queue.remove((1, "a"))
    queue.retry_later((1, "a"), 0.0, 1.0)
    assert (queue.next(99.0, ()), queue.next_end(), queue._pauses) == (None, None, {})


def test_no_call_goes_through_all_copies() -> None:
    class Pauses(dict):  # type: ignore[type-arg]
        def items(self) -> NoReturn:
            raise AssertionError

        __iter__ = keys = values = items

    compared = 0

    class Ledger(int):
        def __lt__(self, other: int) -> bool:
            nonlocal compared
            compared += 1
            return int(self) < int(other)

    queue = CopyQueue()
    queue._pauses = Pauses()
    keys = [(Ledger(ledger_id), "a") for ledger_id in range(1, 1001)]
    for key in keys:
        queue.put(key, CopyReason.UNREPLICATED)
        queue.pause(key, 10.0)
    for key in keys:
        assert queue.next(10.0, ()) == key
        queue.remove(key)
    assert compared < 20 * len(keys)
