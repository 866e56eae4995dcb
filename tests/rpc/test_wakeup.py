"""One task waits, others notify it."""

import asyncio

import pytest

from magnetar.rpc.wakeup import Wakeup


async def test_a_notification_ends_the_wait_and_is_not_remembered():
    wakeup = Wakeup()
    wakeup.notify()
    first = wakeup.wait()
    assert not first.done()
    wakeup.notify()
    wakeup.notify()
    await first
    assert not wakeup.wait().done()


@pytest.mark.parametrize("is_notified", [False, True])
async def test_another_task_can_wait_after_one_was_cancelled(is_notified):
    wakeup = Wakeup()

    async def wait():
        await wakeup.wait()

    cancelled = asyncio.create_task(wait())
    await asyncio.sleep(0)
    cancelled.cancel()
    if is_notified:
        wakeup.notify()
    following = wakeup.wait()
    await asyncio.wait({cancelled})
    assert cancelled.cancelled()
    assert not following.done()
    wakeup.notify()
    await following


async def test_a_second_waiter_is_a_defect_and_the_first_one_is_still_notified():
    wakeup = Wakeup()
    first = wakeup.wait()
    with pytest.raises(AssertionError, match="only one task"):
        wakeup.wait()
    wakeup.notify()
    await first
