"""What a worker handles at once, and what waits."""

from magnetar.client._consumer.worker import LEFT_RUNNING, LEFT_RUNNING_MAX, WAITING_MAX, Workload


def test_no_more_messages_are_taken_than_can_be_handled() -> None:
    load: Workload[str] = Workload(2)
    assert load.took("a", None)
    assert load.has_capacity
    assert load.took("b", None)
    assert not load.has_capacity
    assert load.succeeded(None) is None
    assert load.has_capacity


def test_the_messages_of_a_slot_are_handled_one_after_the_other() -> None:
    load: Workload[str] = Workload(3)
    assert load.took("a1", 7)
    assert not load.took("a2", 7)
    assert load.took("b1", 8)
    assert not load.took("a3", 7)
    assert load.succeeded(7) == "a2"
    assert load.succeeded(7) == "a3"
    assert load.succeeded(7) is None
    assert load.took("a4", 7)


def test_what_waits_behind_a_failed_message_is_given_back_with_it() -> None:
    load: Workload[str] = Workload(2)
    for message in ("a1", "a2", "a3"):
        load.took(message, 7)
    assert load.failed(7) == ["a2", "a3"]
    assert load.took("a1", 7)
    assert load.failed(7) == []


def test_what_waits_behind_a_message_that_its_handler_gave_back_follows_it() -> None:
    load: Workload[str] = Workload(2)
    for message, slot in (("a1", 7), ("a2", 7), ("b1", 8), ("b2", 8)):
        load.took(message, slot)
    assert load.release(7) == ["a2"]
    assert load.release(9) == []
    assert load.succeeded(7) is None
    assert load.succeeded(8) == "b2"


def test_the_next_message_does_not_wait_for_a_handler_that_was_left_running() -> None:
    load: Workload[str] = Workload(2)
    for message in ("a1", "a2"):
        load.took(message, 7)
    assert load.leave_running(7) == ["a2"]
    assert load.took("a1 again", 7)
    assert load.succeeded(LEFT_RUNNING) is None
    assert not load.took("a2", 7)
    assert load.succeeded(7) == "a2"


def test_handlers_that_were_left_running_take_places_only_above_their_limit() -> None:
    load: Workload[int] = Workload(2)
    for number in range(LEFT_RUNNING_MAX + 2):
        assert (load.has_capacity, load.is_stuck) == (True, False)
        load.took(number, None)
        load.leave_running(None)
    assert (load.has_capacity, load.is_stuck) == (False, True)
    for _ in range(LEFT_RUNNING_MAX + 1):
        load.failed(LEFT_RUNNING)
    for number in range(2):
        assert load.has_capacity
        load.took(number, None)
    assert not load.has_capacity


def test_a_slot_with_many_messages_cannot_fill_the_memory() -> None:
    load: Workload[int] = Workload(2)
    load.took(0, 7)
    for number in range(WAITING_MAX):
        assert load.has_capacity
        load.took(number, 7)
    assert not load.has_capacity


def test_after_the_stop_nothing_begins() -> None:
    load: Workload[str] = Workload(5)
    for message, slot in (("a1", 7), ("a2", 7), ("b1", 8)):
        load.took(message, slot)
    assert load.stop() == ["a2"]
    assert not load.has_capacity
    assert load.succeeded(7) is None
    assert load.failed(8) == []
