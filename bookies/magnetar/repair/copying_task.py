"""Makes the copy that `copying.py` describes: reads, adds and compares entries within the rate limit.

Three chunks are in progress at once: one is fetched, the one before it is stored, and the one before that is read back.
If the entries are large, many chunks are collected and stored together as one table (see `bookie/table_adds.py`).
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from itertools import chain
from typing import NamedTuple

import structlog

from magnetar.ledger.transport.bookie_rpc import (
    AddGroup,
    AddStatus,
    BookieRpc,
    Bookies,
    EntryOutcome,
    ReadGroup,
    ReadResult,
    TableTarget,
)
from magnetar.metadata.model.records import CopyTask, LedgerRecord
from magnetar.repair.chunk_writer import ChunkWriter
from magnetar.repair.copying import (
    NO_SOURCE,
    CopyStalled,
    HeldEntries,
    Lacking,
    Run,
    first_difference,
    first_group,
    matches_headers,
    runs_of,
    verified_prefix,
)
from magnetar.wire.envelope import HEADER_SIZE

CHUNK_S = 0.025
CHUNK_BYTES_MIN = 256 << 10
CHUNK_BYTES_MAX = 1 << 20
"""A chunk holds as many bytes as the rate limit allows in CHUNK_S, within these bounds.

Larger chunks would delay producers longer.
"""
COMPARED_BYTES = 1 << 20
"""The total size of the entries whose headers are read in one request."""
TABLE_ENTRY_BYTES_MIN = 4096
"""Smaller entries are not stored as tables, because checking so many at once would delay producers."""
LOOKAHEAD_READS = 16
"""The target is asked this often in a row which entries it lacks, so that few chunks end before they are full."""

log = structlog.get_logger("magnetar.repair")


class _Fetched(NamedTuple):
    """Verified entries with consecutive ids.

    Attributes:
        chunks: The entries, as they were read. Several chunks form a table, and have been paced already.
        is_last: Whether the copy needs no further entries.
    """

    first: int
    chunks: list[tuple[bytes, ...]]
    is_last: bool

    @property
    def entries(self) -> tuple[bytes, ...]:
        return self.chunks[0] if len(self.chunks) == 1 else tuple(chain.from_iterable(self.chunks))


class CopyingTask:
    """Makes one copy of a ledger. Call `run` only once.

    Args:
        writer: Adds the chunks of all copies to the target.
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
        writer: ChunkWriter,
        rate: Callable[[], float],
        pace: Callable[[int, int], Awaitable[None]],
        is_needed: Callable[[], bool],
    ) -> None:
        self._record = record
        self._task = task
        self._target = target
        self._bookies = bookies
        self._writer = writer
        self._rate = rate
        self._pace = pace
        self._is_needed = is_needed
        has_large_entries = record.length >= TABLE_ENTRY_BYTES_MIN * (record.last_entry + 1)
        self._tables = target if isinstance(target, TableTarget) and has_large_entries else None
        """None once the target has refused a table, because it would probably refuse the next one too."""

    async def run(self) -> None:
        """Returns once the target has a verified copy of every entry that it must store. Raises CopyStalled."""
        source = self._fetch_all()
        fetching: asyncio.Future[_Fetched | None] | None = None
        verifying: asyncio.Future[None] | None = None
        try:
            fetched = await anext(source, None)
            while fetched is not None:
                fetching = None if fetched.is_last else asyncio.create_task(_next(source))
                await self._store(fetched)
                if verifying is not None:
                    await verifying
                verifying = asyncio.create_task(self._verify(fetched.first, fetched.entries))
                if len(fetched.chunks) == 1:
                    await self._pace_chunk(fetched.entries)
                fetched = None if fetching is None else await fetching
            if verifying is not None:
                await verifying
        finally:
            pending = [task for task in (fetching, verifying) if task is not None]
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
            await source.aclose()

    async def _fetch_all(self) -> AsyncGenerator[_Fetched]:
        """Fetches the entries that the target lacks, and compares those that it has."""
        runs = runs_of(self._record, self._task)
        following = next(runs, None)
        while (run := following) is not None:
            following, first = next(runs, None), run.first
            while first <= run.last:
                self._check_needed()
                group = await self._look_ahead(first, run.last)
                if isinstance(group, HeldEntries):
                    await self._compare(run, first, group.headers)
                    first += len(group.headers)
                    continue
                last = min(run.last, first + group.entries - 1)
                while first <= last:
                    chunks = await self._fetch_chunks(run, first, last)
                    end = first + sum(map(len, chunks))
                    yield _Fetched(first, chunks, following is None and end > run.last)
                    first = end

    async def _fetch_chunks(self, run: Run, first: int, last: int) -> list[tuple[bytes, ...]]:
        """Fetches the chunks of a table if the entries first..last fill at least half of one, or else one chunk."""
        chunks = [await self._fetch(run, first, last)]
        size_bytes, first = sum(map(len, chunks[0])), first + len(chunks[0])
        table_bytes = 0 if self._tables is None else self._tables.table_bytes
        if 2 * (size_bytes + (last + 1 - first) * size_bytes // len(chunks[0])) < table_bytes:
            return chunks
        while first <= last and size_bytes + max(self._chunk_bytes(), len(chunks[-1][-1])) <= table_bytes:
            await self._pace_chunk(chunks[-1])
            self._check_needed()
            chunks.append(await self._fetch(run, first, last))
            size_bytes, first = size_bytes + sum(map(len, chunks[-1])), first + len(chunks[-1])
        if len(chunks) > 1:
            await self._pace_chunk(chunks[-1])
        return chunks

    async def _pace_chunk(self, entries: Sequence[bytes]) -> None:
        await self._pace(len(entries), sum(map(len, entries)))

    async def _look_ahead(self, first: int, last: int) -> HeldEntries | Lacking:
        """Returns the leading entries that the target has, or the number of leading entries that it lacks."""
        lacking = 0
        for _ in range(LOOKAHEAD_READS):
            group = await self._headers_at_target(first + lacking, last)
            if isinstance(group, HeldEntries):
                return Lacking(lacking) if lacking else group
            lacking += group.entries
            if first + lacking > last:
                break
        return Lacking(lacking)

    def _check_needed(self) -> None:
        if not self._is_needed():
            raise CopyStalled("the copy is not needed, or was assigned to another bookie")

    async def _headers_at_target(self, first: int, last: int) -> HeldEntries | Lacking:
        result = await self._target.read(self._read(first, last, COMPARED_BYTES, headers_only=True))
        return first_group(self._record.ledger_id, first, result.responses)

    def _read(self, first: int, last: int, max_bytes: int, *, headers_only: bool = False) -> ReadGroup:
        """Bookies reserve memory for `max_bytes`, so small ledgers ask for less, and many share a frame."""
        record = self._record
        return ReadGroup(
            record.ledger_id,
            record.epoch,
            record.token,
            first,
            last,
            max_bytes=min(max_bytes, record.length + HEADER_SIZE * (last - first + 1)),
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
        """Returns how many leading entries have been compared, or cannot be compared because no source has them.

        A source that does not respond is skipped for all these entries. Each attempt to reach it may take seconds, so
        asking again for every entry would delay the copy for hours.
        """
        lacking = len(headers)
        for source in self._order(run.sources):
            read = self._read(first, first + len(headers) - 1, COMPARED_BYTES, headers_only=True)
            responses = (await self._bookies.rpc(source).read(read)).responses
            group = first_group(self._record.ledger_id, first, responses)
            if isinstance(group, HeldEntries):
                self._check_equal(first, headers, group.headers, source)
                return len(group.headers)
            if [response.outcome for response in responses[:2]] != [EntryOutcome.UNKNOWN]:
                lacking = min(lacking, group.entries)
        return lacking

    def _check_equal(self, first: int, expected: Sequence[bytes], found: Sequence[bytes], source: str) -> None:
        position = first_difference(expected, found)
        if position is not None:
            facts = f"ledger=`{self._record.ledger_id}` entry=`{first + position}` bookie=`{source}`"
            log.error("copies of an entry differ", target=self._task.target, detail=facts)
            raise CopyStalled(f"copies of an entry differ: {facts}")

    def _order(self, sources: Sequence[str]) -> list[str]:
        """Returns the sources in the order in which to try them.

        Bookies with a session come first. Of these, those in the target's rack come first, because clouds charge for
        the traffic between zones.
        """
        racks = {bookie.bookie_id: bookie.rack for bookie in self._bookies.registered()}
        own, rotation = racks.get(self._task.target), self._record.ledger_id % max(1, len(sources))
        rotated = *sources[rotation:], *sources[:rotation]
        return sorted(rotated, key=lambda bookie: (bookie not in racks, not own or racks.get(bookie) != own))

    def _chunk_bytes(self) -> int:
        return max(CHUNK_BYTES_MIN, round(min(self._rate() * CHUNK_S, CHUNK_BYTES_MAX)))

    async def _store(self, fetched: _Fetched) -> None:
        self._check_needed()
        record = self._record
        group = AddGroup(record.ledger_id, record.epoch, record.token, fetched.entries, recovery=True)
        if self._tables is not None and len(fetched.chunks) > 1:
            if await self._tables.add_table(group):
                return
            self._tables = None
        for entries in fetched.chunks:
            result = await self._writer.add(self._target, group._replace(entries=entries), self._chunk_bytes())
            if result.status is not AddStatus.OK:
                raise CopyStalled(f"the target refused an entry: {result.status.name} {result.message}".rstrip())

    async def _fetch(self, run: Run, first: int, last: int) -> tuple[bytes, ...]:
        responses: dict[str, str] = {}
        for source in self._order(run.sources):
            result = await self._bookies.rpc(source).read(self._read(first, last, self._chunk_bytes()))
            entries = verified_prefix(self._record.ledger_id, first, result.responses)
            if entries:
                return entries
            responses[source] = _describe(result)
        facts = " ".join(f"{source}=`{response}`" for source, response in responses.items())
        raise CopyStalled(f"{NO_SOURCE}: ledger=`{self._record.ledger_id}` entry=`{first}` {facts}")

    async def _verify(self, first: int, entries: Sequence[bytes]) -> None:
        verified = 0
        while verified < len(entries):
            read = self._read(first + verified, first + len(entries) - 1, COMPARED_BYTES, headers_only=True)
            responses = (await self._target.read(read)).responses
            if matches_headers(entries[verified:], responses):
                verified += len(responses)
                continue
            group = first_group(self._record.ledger_id, first + verified, responses)
            if not isinstance(group, HeldEntries):
                raise CopyStalled(f"cannot read a copied entry back from the target bookie: entry=`{first + verified}`")
            self._check_equal(first + verified, entries[verified:], group.headers, self._task.target)
            verified += len(group.headers)


async def _next(source: AsyncIterator[_Fetched]) -> _Fetched | None:
    return await anext(source, None)


def _describe(result: ReadResult) -> str:
    outcome = result.responses[0].outcome.name if result.responses else "UNKNOWN"
    return f"{outcome} {result.message}".rstrip()
