"""Work for all shards of a topic: a few at a time, and nothing left over when the caller goes away."""

import asyncio
import inspect

from magnetar.broker.server.limits import SHARDS_AT_ONCE, for_each_shard


async def test_a_caller_that_goes_away_leaves_no_work_that_was_never_started():
    started = []
    full = asyncio.Event()

    async def one(number):
        started.append(number)
        if len(started) == SHARDS_AT_ONCE:
            full.set()
        await asyncio.Event().wait()

    work = [one(number) for number in range(3 * SHARDS_AT_ONCE)]
    calling = asyncio.create_task(for_each_shard(work))
    await full.wait()
    calling.cancel()
    await asyncio.wait({calling})

    assert started == list(range(SHARDS_AT_ONCE))
    assert {inspect.getcoroutinestate(each) for each in work} == {inspect.CORO_CLOSED}
