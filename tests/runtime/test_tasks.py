"""Background tasks stay referenced exactly as long as they run."""

import asyncio

from magnetar.runtime.tasks import TaskSet


async def test_a_task_is_in_the_set_until_it_finishes_or_is_cancelled():
    tasks, finish = TaskSet(), asyncio.Event()
    finishing = tasks.spawn(finish.wait(), name="finishing")
    cancelled = tasks.track(asyncio.create_task(asyncio.Event().wait()))
    assert (tasks, finishing.get_name()) == ({finishing, cancelled}, "finishing")
    finish.set()
    await asyncio.wait([finishing])
    assert tasks == {cancelled}
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert not tasks
