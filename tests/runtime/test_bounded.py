"""`bounded_map` runs a few calls at a time."""

import asyncio

import pytest

from magnetar.runtime.bounded import AT_ONCE, bounded_map


@pytest.mark.parametrize("count", [0, 1, 2, 50])
async def test_results_are_in_the_order_of_the_items_and_few_calls_run_at_once(count):
    running, counts = set(), [0]

    async def square(number):
        running.add(number)
        counts.append(len(running))
        for _ in range(5 - number % 5):
            await asyncio.sleep(0)
        running.remove(number)
        return number**2

    assert await bounded_map(square, range(count), 4) == [number**2 for number in range(count)]
    assert max(counts) == min(count, 4)


async def test_an_error_reaches_the_caller_while_other_calls_continue():
    released, finished = asyncio.Event(), asyncio.Event()

    async def call(number):
        if number:
            raise KeyError(number)
        await released.wait()
        finished.set()

    with pytest.raises(KeyError):
        await bounded_map(call, range(2))
    released.set()
    await finished.wait()


async def test_a_cancelled_caller_cancels_the_running_calls_and_starts_no_more():
    started, cancelled, full = [], [], asyncio.Event()

    async def call(number):
        started.append(number)
        if len(started) == AT_ONCE:
            full.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(number)

    calling = asyncio.create_task(bounded_map(call, range(3 * AT_ONCE)))
    await full.wait()
    calling.cancel()
    await asyncio.wait({calling})
    assert started == sorted(cancelled) == list(range(AT_ONCE))
