"""Serves reads in batches. Each batch is one round trip to the store's reader threads.

A read returns only durable entries, so it waits for a group that is still being committed. Entries that are read while
their ledger is being garbage collected may be deleted before the response arrives, so they are reported as UNKNOWN. If
they were reported as present, a repair that is copying the ledger to this bookie would skip them, and their deletion
would leave a gap in the copy. A garbage collection that starts after the read is harmless, because it finds the copy
registered in the ledger's record, and keeps the ledger.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

import structlog

from magnetar.bookie.admission import (
    ReadConditions,
    admit_lac_read,
    admit_read,
    all_present,
    headers_of,
    unknown_lac,
    unknown_read,
    verified,
)
from magnetar.bookie.group_commit import GroupCommit
from magnetar.bookie.metrics import BookieMetrics
from magnetar.bookie.storage.entry_store import Damaged, EntryQuery, EntryRead, EntryStore, StoreFull, Value
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, LacQuery, LacResult, ReadGroup, ReadResult
from magnetar.wire.envelope import count_intact

TRIPS_MAX = 2
TRIP_BYTES_MAX = 2 << 20
TRIP_READS_MAX = 64
READS_QUEUED_MAX = 4096
READ_BYTES_MAX = (1 << 20) - (16 << 10)
"""The maximum size of the envelopes in one response, which must fit in a frame of 1 MiB."""

DAMAGED_LOGGED_MAX = 1000
"""The maximum number of damaged ledgers that are logged. The metric counts all damage."""

log = structlog.get_logger("magnetar.bookie")

_Waiting = tuple[ReadGroup, "asyncio.Future[ReadResult]"]


def _query(group: ReadGroup) -> EntryQuery:
    """Returns the store's query for a read.

    Scrubbing and repair read only headers. Their reads also verify the store's own checksums, because damage next to an
    intact envelope would make a later compaction fail.
    """
    max_bytes = min(max(group.max_bytes, 1), READ_BYTES_MAX)
    return EntryQuery(group.ledger_id, group.first_entry, group.last_entry, max_bytes, not group.headers_only)


def _all_verified(values: Sequence[Value], ledger_id: int, first_entry: int) -> Sequence[Value]:
    """Returns the values with Damaged in place of each invalid envelope."""
    if bytes not in map(type, values):
        return values
    intact = count_intact(values, ledger_id, first_entry) if all_present(values) else 0
    rest = enumerate(values[intact:], first_entry + intact)
    return [*values[:intact], *(verified(value, ledger_id, entry_id) for entry_id, value in rest)]


class Reads:
    """Batches reads. At most TRIPS_MAX batches run concurrently, and further reads join the next batch."""

    def __init__(
        self,
        store: EntryStore,
        commits: GroupCommit,
        conditions: Callable[[int], ReadConditions],
        metrics: BookieMetrics,
    ) -> None:
        self._store = store
        self._commits = commits
        self._conditions = conditions
        self._metrics = metrics
        self._queue: deque[_Waiting] = deque()
        self._trips: set[asyncio.Task[None]] = set()
        self._logged: set[int] = set()

    def read(self, group: ReadGroup) -> asyncio.Future[ReadResult]:
        future: asyncio.Future[ReadResult] = asyncio.get_running_loop().create_future()
        if len(self._queue) >= READS_QUEUED_MAX:
            future.set_result(unknown_read("too many reads are queued"))
        else:
            self._queue.append((group, future))
            self._start_trip()
        return future

    async def read_lac(self, query: LacQuery) -> LacResult:
        ledger_id = query.ledger_id
        loaded = self._commits.remembered(ledger_id)
        if loaded is None:
            try:
                loaded = (await self._store.load([ledger_id]))[ledger_id]
            except StoreFull as full:
                return unknown_lac(str(full))
            await self._commits.wait_durable((ledger_id,))
        state = self._commits.remembered(ledger_id) or loaded
        result = admit_lac_read(query.token, state, self._conditions(ledger_id))
        if result.outcome is EntryOutcome.UNKNOWN:
            self._metrics.unknown_reads.inc()
        return result

    async def close(self) -> None:
        while self._trips:
            await asyncio.wait(self._trips)

    def _start_trip(self) -> None:
        if len(self._trips) < TRIPS_MAX and self._queue:
            trip = asyncio.create_task(self._run_trip(self._take_queued()), name="bookie reads")
            self._trips.add(trip)
            trip.add_done_callback(self._trip_ended)

    def _trip_ended(self, trip: asyncio.Task[None]) -> None:
        self._trips.discard(trip)
        if not trip.cancelled():
            self._start_trip()

    def _take_queued(self) -> list[_Waiting]:
        taken: list[_Waiting] = []
        size_bytes = 0
        while self._queue and len(taken) < TRIP_READS_MAX:
            size_bytes += min(self._queue[0][0].max_bytes, READ_BYTES_MAX)
            if taken and size_bytes > TRIP_BYTES_MAX:
                break
            taken.append(self._queue.popleft())
        return taken

    async def _run_trip(self, waiting: Sequence[_Waiting]) -> None:
        try:
            queries = [_query(group) for group, _ in waiting]
            before = [self._conditions(group.ledger_id) for group, _ in waiting]
            found = await self._store.read(queries)
            await self._commits.wait_durable(group.ledger_id for group, _ in waiting)
            for (group, future), conditions, read in zip(waiting, before, found, strict=True):
                if not future.done():
                    future.set_result(self._admit(group, conditions, read))
        except Exception as error:
            if not isinstance(error, StoreFull):
                log.exception("reading the store failed")
            for _, future in waiting:
                if not future.done():
                    future.set_result(unknown_read(f"the read failed: error=`{error}`"))

    def _admit(self, group: ReadGroup, before: ReadConditions, read: EntryRead) -> ReadResult:
        """Builds the response to a read.

        The cached ledger state is preferred, because the state that was read from the store may be older.
        """
        conditions = self._conditions(group.ledger_id)
        conditions = ReadConditions(conditions.incomplete, before.collecting or conditions.collecting)
        remembered = self._commits.remembered(group.ledger_id)
        mark = read.mark if remembered is None else remembered.mark
        values = _all_verified(read.values, group.ledger_id, group.first_entry)
        result = admit_read(group.token, values, mark, conditions)
        self._count(group, values, result)
        return headers_of(result) if group.headers_only else result

    def _count(self, group: ReadGroup, values: Sequence[bytes | Damaged | None], result: ReadResult) -> None:
        metrics = self._metrics
        entries = result.entries
        metrics.read_entries.inc(len(entries))
        metrics.read_bytes.inc(sum(map(len, entries)))
        if len(entries) == len(result.responses):
            return
        damaged = [(n, value) for n, value in enumerate(values, group.first_entry) if isinstance(value, Damaged)]
        if damaged:
            entry_id, first = damaged[0]
            metrics.damaged.inc(len(damaged))
            self._log_damage(group.ledger_id, entry_id, first.message)
        if any(response.outcome is EntryOutcome.UNKNOWN for response in result.responses):
            metrics.unknown_reads.inc()

    def _log_damage(self, ledger_id: int, entry_id: int, problem: str) -> None:
        """Logs damage once per ledger, because readers may keep retrying."""
        if ledger_id not in self._logged and len(self._logged) < DAMAGED_LOGGED_MAX:
            self._logged.add(ledger_id)
            log.warning(
                "an entry is damaged, its ledger needs repair", ledger=ledger_id, entry=entry_id, problem=problem
            )
