import asyncio

import pytest

from magnetar.runtime.shielding import shield


async def test_an_error_reaches_the_remaining_caller_and_is_not_logged_for_a_cancelled_one(caplog):
    work = asyncio.get_running_loop().create_future()
    cancelled, remaining = shield(work), shield(work)
    cancelled.cancel()
    await asyncio.sleep(0)
    work.set_exception(OSError("no route"))
    with pytest.raises(OSError, match="no route"):
        await remaining
    assert "no route" not in caplog.text
