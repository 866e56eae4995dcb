"""When the pool closes an object that requests share."""

import asyncio
from contextlib import asynccontextmanager

from magnetar.gateway.core.pool import Pool

IDLE_S = 0.05


async def test_the_idle_time_counts_from_the_end_of_the_last_request():
    loop = asyncio.get_running_loop()
    closed_s = loop.create_future()

    @asynccontextmanager
    async def opener():
        yield
        closed_s.set_result(loop.time())

    pool = Pool("producers", 1, IDLE_S)
    async with pool.use("key", opener):
        await asyncio.sleep(1.5 * IDLE_S)
        used_s = loop.time()
    assert await closed_s >= used_s + 0.9 * IDLE_S
    assert "key" not in pool
    await pool.close(1.0)
