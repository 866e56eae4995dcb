"""The calls to bookies that failure detection makes. Bookies respond to them without using their disks."""

import asyncio
from collections.abc import Sequence

from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, LacQuery, LacResult
from magnetar.ledger.transport.probe import NO_LEDGER
from magnetar.metadata.model.records import Owner
from magnetar.placement.ownership import Ownership

WITNESSES = 3
"""The number of bookies that get heartbeats if no third broker can be the witness."""


class BookieProbes:
    """Sends heartbeats to bookies, with at most one in flight to each."""

    def __init__(self, bookies: Bookies, ownership: Ownership) -> None:
        self._bookies = bookies
        self._ownership = ownership
        self._in_flight: dict[str, asyncio.Future[LacResult]] = {}

    def names(self) -> list[str]:
        return sorted(bookie.bookie_id for bookie in self._bookies.registered())

    def send_to_witnesses(self) -> None:
        for name in self.names()[:WITNESSES]:
            self._send(name)

    async def reached(self, names: Sequence[str], timeout_s: float) -> set[str]:
        """Returns the bookies that respond within this time, even if it is to an earlier heartbeat."""
        results = await _results({name: self._send(name) for name in names}, timeout_s)
        return {name for name, result in results.items() if result.outcome is EntryOutcome.PROVABLY_NOT}

    async def silence_s(self, suspect: Owner, timeout_s: float) -> float | None:
        """Returns the time since any witness has heard from the session, or None if no witness can tell."""
        results = await _results(
            {name: self._ask(name, suspect.session) for name in self.names()[:WITNESSES]}, timeout_s
        )
        return min((result.silence_ms / 1000 for result in results.values() if result.silence_ms), default=None)

    def _send(self, name: str) -> asyncio.Future[LacResult]:
        if name not in self._in_flight:
            self._in_flight[name] = self._ask(name)
            self._in_flight[name].add_done_callback(lambda _: self._in_flight.pop(name))
        return self._in_flight[name]

    def _ask(self, name: str, suspect: int = 0) -> asyncio.Future[LacResult]:
        query = LacQuery(NO_LEDGER, 0, b"-", session=self._ownership.latest_session, suspect=suspect)
        return self._bookies.rpc(name).read_lac(query)


async def _results(calls: dict[str, asyncio.Future[LacResult]], timeout_s: float) -> dict[str, LacResult]:
    if calls:
        await asyncio.wait(calls.values(), timeout=timeout_s)
    return {name: call.result() for name, call in calls.items() if call.done()}
