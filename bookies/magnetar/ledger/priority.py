"""Gives live traffic priority over the bulk transfers of a broker or a bookie.

An event loop cannot interrupt its work, so a write or a tail read waits behind all the bulk data that is in flight.
Background work therefore moves its data in *steps* of at most about STEP_BYTES, and takes a turn for each step:

1. While the server stores no new messages, every step starts at once.
2. Otherwise one step runs at a time, in the order of arrival.
3. A step loses its turn after TURN_MAX_S and continues without it, so a hung bookie does not hold up other steps.
4. A step that has waited for WAIT_MAX_S starts anyway, so no amount of other work can starve it.

Writes, tail reads and recovery take no turns. A step waits before it sends its request, so the wait is never mistaken
for a slow bookie, and the other server needs to know nothing about it.

Reads from the object store take no turns either. A shard's readers stop giving way when they are less than twice as
fast as its producers, so a lagging consumer still catches up.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from math import inf

STEP_BYTES = 2 << 20
"""Two reads: a bookie serves one while the broker parses the other. With one, a replay loses 40 % of its rate."""
LIVE_S = 0.1
"""How long after a write the server counts as having live traffic."""
TURN_MAX_S = 0.1
WAIT_MAX_S = 0.25


class Priority:
    """The turns of one server's background work. `on_waited` is called with the seconds of each wait."""

    def __init__(self, on_waited: Callable[[float], object] = lambda _: None) -> None:
        self._on_waited = on_waited
        self._live_until = -inf
        self._lock = asyncio.Lock()

    def note_write(self) -> None:
        self._live_until = _now() + LIVE_S

    @property
    def has_live_traffic(self) -> bool:
        return _now() < self._live_until

    @property
    def idle_s(self) -> float:
        """The time since the last write, which is infinite if there was none."""
        return _now() - (self._live_until - LIVE_S)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Runs the block as one step of background work."""
        with ExitStack() as turn:
            if self.has_live_traffic and await self._acquire():
                turn.callback(self._lock.release)
                expiry = asyncio.get_running_loop().call_later(TURN_MAX_S, turn.close)
                turn.callback(expiry.cancel)
            yield

    async def _acquire(self) -> bool:
        began = _now()
        try:
            async with asyncio.timeout(WAIT_MAX_S):
                return await self._lock.acquire()
        except TimeoutError:
            return False
        finally:
            self._on_waited(_now() - began)


def _now() -> float:
    return asyncio.get_running_loop().time()
