"""Checks whether a bookie responds. A session in the metadata store does not prove that calls reach the bookie."""

from __future__ import annotations

import asyncio

from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, LacQuery

NO_LEDGER = (1 << 63) - 1
"""A ledger id that is never allocated, for probing a bookie.

Even a bookie that has lost data denies having this ledger, so a response of UNKNOWN always means a failed call.
"""


async def why_silent(bookies: Bookies, bookie_id: str, timeout_s: float) -> str:
    """Returns the reason why the bookie did not respond, or an empty string if it responded."""
    try:
        async with asyncio.timeout(timeout_s):
            result = await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, b"-"))
    except TimeoutError:
        return f"no response in {timeout_s:g} s"
    return "" if result.outcome is EntryOutcome.PROVABLY_NOT else result.message or "no response"


async def read_clock(bookies: Bookies, bookie_id: str, timeout_s: float) -> int | None:
    """Returns the bookie's wall-clock time, 0 if its version does not report it, or None if it does not respond."""
    try:
        async with asyncio.timeout(timeout_s):
            result = await bookies.rpc(bookie_id).read_lac(LacQuery(NO_LEDGER, 0, b"-"))
    except TimeoutError:
        return None
    return result.time_us if result.time_us or result.outcome is EntryOutcome.PROVABLY_NOT else None
