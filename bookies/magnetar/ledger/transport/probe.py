"""Checks whether a bookie responds. A session in the metadata store does not prove that calls reach the bookie."""

import asyncio
from contextlib import suppress
from typing import Protocol, runtime_checkable

from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, LacQuery
from magnetar.runtime.delays import Delays

NO_LEDGER = (1 << 63) - 1
"""A ledger id that is never allocated, for probing a bookie.

Even a bookie that has lost data denies having this ledger, so a response of UNKNOWN always means a failed call.
"""

REACHED_BY = b"reached by "
"""A probe whose token is this prefix and a broker's id confirms that the broker got a response from the bookie."""
TEST_COMMIT = b"test commit"
"""A probe with this token asks the bookie to time an empty commit, unless it has made a small one recently."""
CONFIRM_S = 3.0
"""The pause between two rounds of confirmations, and the timeout of each."""
RATES_S = 0.5
"""How long a listing waits for the write rate of a bookie."""

SLOW_WRITES_S = 0.05, 0.2
"""The durations from which writes are counted as slow. The second, TCP's shortest timeout, stands out on busy hosts."""


async def why_silent(bookies: Bookies, bookie_id: str, timeout_s: float) -> str:
    """Returns the reason why the bookie did not respond, or an empty string if it responded."""
    return (await probe(bookies, bookie_id, timeout_s))[0]


async def probe(bookies: Bookies, bookie_id: str, timeout_s: float) -> tuple[str, int]:
    """Returns the result of `why_silent`, and the bookie's `LacResult.slow_commit_ms`."""
    try:
        async with asyncio.timeout(timeout_s):
            result = await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, b"-"))
    except TimeoutError:
        return f"no response in {timeout_s:g} s", 0
    return "" if result.outcome is EntryOutcome.PROVABLY_NOT else result.message or "no response", result.slow_commit_ms


async def write_rates(bookies: Bookies) -> dict[str, int]:
    """Returns the bytes per second that each bookie is writing. Silent bookies are left out."""
    rates = {}

    async def ask(bookie_id: str) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(RATES_S):
                result = await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, b"-"))
            if result.load is not None:
                rates[bookie_id] = result.load.bytes_per_s

    await asyncio.gather(*(ask(bookie.bookie_id) for bookie in bookies.registered()))
    return rates


async def keep_confirming(bookies: Bookies, broker_id: str) -> None:
    """Tells each bookie regularly that this broker reaches it, until cancelled (see `repair/reachability.py`)."""

    async def confirm(bookie_id: str) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(CONFIRM_S):
                if not await why_silent(bookies, bookie_id, CONFIRM_S):
                    await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, REACHED_BY + broker_id.encode()))

    changed = asyncio.Event()
    unsubscribe = bookies.on_change(changed.set)
    try:
        while True:
            changed.clear()
            await asyncio.gather(*(confirm(bookie.bookie_id) for bookie in bookies.registered()))
            with suppress(TimeoutError):
                async with asyncio.timeout(CONFIRM_S):
                    await changed.wait()
    finally:
        unsubscribe()


@runtime_checkable
class _TimedConnection(Protocol):
    def write_delays(self, threshold_s: float) -> Delays: ...


def write_delays(bookies: Bookies, bookie_id: str, threshold_s: float) -> Delays:
    """Returns how many recent writes to the bookie were slow. Only writes over a network are counted."""
    connection = bookies.rpc(bookie_id)
    return connection.write_delays(threshold_s) if isinstance(connection, _TimedConnection) else Delays()


async def read_clock(bookies: Bookies, bookie_id: str, timeout_s: float) -> int | None:
    """Returns the bookie's wall-clock time, 0 if its version does not report it, or None if it does not respond."""
    try:
        async with asyncio.timeout(timeout_s):
            result = await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, b"-"))
    except TimeoutError:
        return None
    return result.time_us if result.time_us or result.outcome is EntryOutcome.PROVABLY_NOT else None
