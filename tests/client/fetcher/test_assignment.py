"""What a stream consumer reports to its user about its shards."""

import asyncio

import pytest

from magnetar.client._fetcher.assignment import ShardAssignment
from magnetar.client._fetcher.assignment_task import AssignmentTask
from magnetar.client.errors import InvalidArgument


def test_changes_are_told_once() -> None:
    shares = ShardAssignment()
    shares.gain(2)
    shares.gain(1)
    assert shares.take_changes() == ([1, 2], [])
    shares.gain(2)
    assert not shares.has_changed
    shares.lose(1)
    assert shares.take_changes() == ([], [1])
    shares.lose(1)
    assert not shares.has_changed


def test_a_shard_that_was_lost_before_the_user_knew_of_it_is_not_told() -> None:
    shares = ShardAssignment()
    shares.gain(1)
    shares.lose(1)
    assert not shares.has_changed


def test_a_shard_that_came_back_meanwhile_is_in_both_lists() -> None:
    shares = ShardAssignment()
    shares.gain(1)
    shares.take_changes()
    shares.lose(1)
    shares.gain(1)
    assert shares.take_changes() == ([1], [1])
    assert not shares.has_changed


async def test_a_caller_that_gives_up_cancels_no_call() -> None:
    calls: list[tuple[list[int], list[int]]] = []
    released: list[int] = []
    may_end = asyncio.Event()

    async def on_shards(gained: list[int], released: list[int]) -> None:
        calls.append((gained, released))
        await may_end.wait()

    task = AssignmentTask(on_shards, released.append)
    may_end.set()
    task.gain(1)
    await task.announce()
    may_end.clear()
    task.lose(1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await task.announce()
    assert calls == [([1], []), ([], [1])]
    assert task.is_due
    assert task.knows_to_have(1)
    assert released == []
    may_end.set()
    await task.announce()
    assert released == [1]
    assert len(calls) == 2
    assert not task.is_due


@pytest.mark.parametrize("is_async", [True, False])
async def test_its_error_is_raised_once(is_async: bool) -> None:
    def fail(gained: list[int], released: list[int]) -> None:
        raise KeyError("cache")

    async def fail_later(gained: list[int], released: list[int]) -> None:
        fail(gained, released)

    task = AssignmentTask(fail_later if is_async else fail, lambda shard: None)
    task.gain(1)
    with pytest.raises(KeyError):
        await task.announce()
    await task.announce()


def test_something_that_is_no_function_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="on_shards must be a function"):
        AssignmentTask([1], lambda shard: None)  # type: ignore[arg-type]
