"""Makes the copy that `copying.py` describes: reads, adds and compares entries within the rate limit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import structlog

from magnetar.ledger.priority import Priority
from magnetar.ledger.transport.bookie_rpc import AddGroup, AddStatus, BookieRpc, Bookies, ReadGroup, ReadResult
from magnetar.metadata.model.records import CopyTask, LedgerRecord
from magnetar.repair.copying import (
    NO_SOURCE,
    CopyStalled,
    HeldEntries,
    Lacking,
    Run,
    first_difference,
    first_group,
    runs_of,
    verified_prefix,
)

CHUNK_S = 0.025
CHUNK_BYTES_MIN = 256 << 10
CHUNK_BYTES_MAX = 1 << 20
"""A chunk holds as many bytes as the rate limit allows in CHUNK_S, within these bounds.

Larger chunks would delay producers longer.
"""
COMPARED_BYTES = 1 << 20
"""The total size of the entries whose headers are read in one request."""

log = structlog.get_logger("magnetar.repair")


class CopyingTask:
    """Makes one copy of a ledger. Call `run` only once.

    Args:
        chunk_lock: Held while a chunk is added. With two concurrent chunks, producers would wait behind both.
        priority: Gives each chunk its turn. The wait for the rate limit is not part of the turn.
        rate: Returns the rate limit in bytes per second.
        pace: Called with the number of entries and bytes just copied. It returns when more may be copied.
        is_needed: Returns False if the task was deleted or assigned to another bookie, which stops the copy.
    """

    def __init__(
        self,
        record: LedgerRecord,
        task: CopyTask,
        target: BookieRpc,
        bookies: Bookies,
        chunk_lock: asyncio.Lock,
        priority: Priority,
        rate: Callable[[], float],
        pace: Callable[[int, int], Awaitable[None]],
        is_needed: Callable[[], bool],
    ) -> None:
        self._record = record
        self._task = task
        self._target = target
        self._bookies = bookies
        self._chunk_lock = chunk_lock
        self._priority = priority
        self._rate = rate
        self._pace = pace
        self._is_needed = is_needed

    async def run(self) -> None:
        """Returns once the target has a verified copy of every entry that it must store. Raises CopyStalled."""
        for run in runs_of(self._record, self._task):
            following = run.first
            while following <= run.last:
                following += await self._advance(run, following)

    async def _advance(self, run: Run, first: int) -> int:
        """Compares or copies the next entries, and returns how many entries were verified."""
        self._check_needed()
        group = await self._headers_at_target(first, run.last)
        if isinstance(group, HeldEntries):
            await self._compare(run, first, group.headers)
            return len(group.headers)
        last = min(run.last, first + group.entries - 1)
        following = first
        while following <= last:
            following += await self._copy(run, following, last)
        return following - first

    def _check_needed(self) -> None:
        if not self._is_needed():
            raise CopyStalled("the copy is not needed, or was assigned to another bookie")

    async def _headers_at_target(self, first: int, last: int) -> HeldEntries | Lacking:
        result = await self._target.read(self._read(first, last, COMPARED_BYTES, headers_only=True))
        return first_group(self._record.ledger_id, first, result.responses)

    def _read(self, first: int, last: int, max_bytes: int, *, headers_only: bool = False) -> ReadGroup:
        record = self._record
        return ReadGroup(
            record.ledger_id,
            record.epoch,
            record.token,
            first,
            last,
            max_bytes=max_bytes,
            headers_only=headers_only,
        )

    async def _compare(self, run: Run, first: int, headers: Sequence[bytes]) -> None:
        """Checks that the other members' entries match the target's.

        It is not an error if those members lack the entries.
        """
        compared = 0
        while compared < len(headers):
            compared += await self._compare_some(run, first + compared, headers[compared:])
        await self._pace(0, 0)

    async def _compare_some(self, run: Run, first: int, headers: Sequence[bytes]) -> int:
        for source in self._order(run.sources):
            read = self._read(first, first + len(headers) - 1, COMPARED_BYTES, headers_only=True)
            group = first_group(self._record.ledger_id, first, (await self._bookies.rpc(source).read(read)).responses)
            if isinstance(group, HeldEntries):
                self._check_equal(first, headers, group.headers, source)
                return len(group.headers)
        return 1

    def _check_equal(self, first: int, expected: Sequence[bytes], found: Sequence[bytes], source: str) -> None:
        position = first_difference(expected, found)
        if position is not None:
            facts = f"ledger=`{self._record.ledger_id}` entry=`{first + position}` bookie=`{source}`"
            log.error("copies of an entry differ", target=self._task.target, detail=facts)
            raise CopyStalled(f"copies of an entry differ: {facts}")

    def _order(self, sources: Sequence[str]) -> list[str]:
        """Returns the sources in the order in which to try them, with the bookies that have a session first."""
        living = {bookie.bookie_id for bookie in self._bookies.registered()}
        rotation = self._record.ledger_id % max(1, len(sources))
        return sorted((*sources[rotation:], *sources[:rotation]), key=lambda bookie: bookie not in living)

    async def _copy(self, run: Run, first: int, last: int) -> int:
        async with self._priority.turn():
            entries = await self._fetch(run, first, last)
            async with self._chunk_lock:
                self._check_needed()
                await self._store(first, entries)
            await self._verify(first, entries)
        await self._pace(len(entries), sum(map(len, entries)))
        return len(entries)

    async def _store(self, first: int, entries: tuple[bytes, ...]) -> None:
        record = self._record
        group = AddGroup(record.ledger_id, record.epoch, record.token, entries, recovery=True)
        result = await self._target.add(group)
        if result.status is not AddStatus.OK:
            raise CopyStalled(f"the target refused an entry: {result.status.name} {result.message}".rstrip())

    async def _fetch(self, run: Run, first: int, last: int) -> tuple[bytes, ...]:
        responses: dict[str, str] = {}
        chunk_bytes = max(CHUNK_BYTES_MIN, min(round(self._rate() * CHUNK_S), CHUNK_BYTES_MAX))
        for source in self._order(run.sources):
            result = await self._bookies.rpc(source).read(self._read(first, last, chunk_bytes))
            entries = verified_prefix(self._record.ledger_id, first, result.responses)
            if entries:
                return entries
            responses[source] = _describe(result)
        facts = " ".join(f"{source}=`{response}`" for source, response in responses.items())
        raise CopyStalled(f"{NO_SOURCE}: ledger=`{self._record.ledger_id}` entry=`{first}` {facts}")

    async def _verify(self, first: int, entries: Sequence[bytes]) -> None:
        verified = 0
        while verified < len(entries):
            group = await self._headers_at_target(first + verified, first + len(entries) - 1)
            if not isinstance(group, HeldEntries):
                raise CopyStalled(f"cannot read a copied entry back from the target bookie: entry=`{first + verified}`")
            self._check_equal(first + verified, entries[verified:], group.headers, self._task.target)
            verified += len(group.headers)


def _describe(result: ReadResult) -> str:
    outcome = result.responses[0].outcome.name if result.responses else "UNKNOWN"
    return f"{outcome} {result.message}".rstrip()
