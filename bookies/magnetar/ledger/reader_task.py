"""Performs the I/O for reads: queries bookies, verifies their responses and reports damaged copies."""

import asyncio
from collections.abc import Callable, Sequence
from itertools import count, repeat
from math import inf
from typing import NamedTuple

from magnetar.ledger.driver import NO_READ_RESPONSE, log_report, response_of
from magnetar.ledger.effects import AskEntries, Found, NotFound, ReadEffect, Report, ReportKind, Wake
from magnetar.ledger.errors import EntryMissing, EntryUnavailable
from magnetar.ledger.metrics import LedgerMetrics
from magnetar.ledger.reader import ReaderCore, ReadLimits, ReplicaOrder, SlowBookies
from magnetar.ledger.transport.bookie_rpc import Bookies, EntryOutcome, EntryReply, ReadResult, leading_entries
from magnetar.metadata.model.records import LedgerRecord, LedgerState
from magnetar.wire import envelope

READ_BYTES_MAX = 1 << 20
SIZE_LIMIT_BYTES_MIN = 16 << 10
SIZE_LIMIT_MARGIN = 4


class Entry(NamedTuple):
    """A verified entry. `lac` is the last entry that was confirmed when the writer added this entry."""

    entry_id: int
    payload: memoryview
    lac: int
    envelope: bytes


class ReaderTask:
    """Reads one ledger, preferring the same bookie for all reads. Created by `LedgerClient.reader`."""

    def __init__(
        self,
        record: LedgerRecord,
        bookies: Bookies,
        *,
        lac: Callable[[], int] | None,
        limits: ReadLimits,
        metrics: LedgerMetrics,
        slow: SlowBookies,
        rack: str = "",
    ) -> None:
        if record.state is not LedgerState.CLOSED and lac is None:
            raise ValueError(
                f"reading an open ledger requires its writer's last add confirmed (LAC): ledger=`{record.ledger_id}`"
            )
        self._record = record
        self._bookies = bookies
        self._lac = lac
        self._rack = rack
        self._limits = limits
        self._metrics = metrics
        self._order = ReplicaOrder(record.ledger_id, slow)

    @property
    def record(self) -> LedgerRecord:
        return self._record

    @property
    def last_entry(self) -> int:
        """The last entry that may be read. Entries beyond it are not confirmed, though bookies may have them."""
        if self._record.state is LedgerState.CLOSED or self._lac is None:
            return self._record.last_entry
        return self._lac()

    def update(self, record: LedgerRecord) -> None:
        """Replaces the ledger's record after the ledger was closed or its replicas were moved."""
        assert record.ledger_id == self._record.ledger_id
        self._record = record

    async def read(self, first: int, last: int, max_bytes: int = READ_BYTES_MAX) -> list[Entry]:
        """Like `read_envelopes`, with an object for each entry."""
        return entries_of(first, await self.read_envelopes(first, last, max_bytes))

    async def read_envelopes(self, first: int, last: int, max_bytes: int = READ_BYTES_MAX) -> Sequence[bytes]:
        """Returns the verified envelopes of a non-empty prefix of the entries first..last (inclusive).

        Raises:
            ValueError: Entry `first` is not confirmed.
            EntryUnavailable: The entry cannot be read at the moment. Retry later.
            EntryMissing: The entry is lost.
        """
        last = min(last, self.last_entry)
        if not 0 <= first <= last:
            raise ValueError(
                f"the entries are not confirmed: ledger=`{self._record.ledger_id}` first=`{first}` last=`{last}`"
            )
        if self._rack:
            self._order.near = {one.bookie_id for one in self._bookies.registered() if one.rack == self._rack}
        max_bytes = self._size_limit(first, last, max_bytes)
        core = ReaderCore(self._record, first, last, max_bytes, self._order, self._limits)
        outcome = await self._run(core)
        if isinstance(outcome, Found):
            if self._rack and outcome.bookie not in self._order.near:
                self._metrics.other_rack_read_bytes.inc(sum(map(len, outcome.entries)))
            return outcome.entries
        self._metrics.failed_reads.inc()
        kind = EntryMissing if outcome.proven else EntryUnavailable
        raise kind(self._record.ledger_id, first, outcome.responses)

    def _size_limit(self, first: int, last: int, max_bytes: int) -> int:
        """Lowers the size limit for entries of a closed ledger that are probably much smaller.

        A bookie reserves memory for the limit of each read, so it serves only a few reads with a high limit at a time.
        """
        record = self._record
        if record.state is not LedgerState.CLOSED:
            return max_bytes
        mean_bytes = envelope.HEADER_SIZE + record.length // (record.last_entry + 1)
        return min(max_bytes, max(SIZE_LIMIT_BYTES_MIN, SIZE_LIMIT_MARGIN * mean_bytes * (last - first + 1)))

    async def _run(self, core: ReaderCore) -> Found | NotFound:
        """Runs the read to completion. This terminates because every call completes within its connection's timeout."""
        loop = asyncio.get_running_loop()
        asked: dict[asyncio.Future[ReadResult], AskEntries] = {}
        wake_at = inf
        effects: list[ReadEffect] = core.begin(loop.time())
        while True:
            for effect in effects:
                match effect:
                    case AskEntries(_, bookie, group):
                        asked[self._bookies.rpc(bookie).read(group)] = effect
                    case Wake(at):
                        wake_at = at
                    case Found() | NotFound():
                        return effect
            timeout = None if wake_at == inf else max(0.0, wake_at - loop.time())
            done, _ = await asyncio.wait(asked, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if done:
                effects = self._on_responses(core, {asked.pop(future): future for future in done}, loop.time())
            else:
                wake_at = inf
                effects = core.tick(loop.time())
                self._metrics.hedges.inc(sum(isinstance(effect, AskEntries) for effect in effects))

    def _on_responses(
        self, core: ReaderCore, done: dict[AskEntries, asyncio.Future[ReadResult]], now: float
    ) -> list[ReadEffect]:
        effects: list[ReadEffect] = []
        for ask, future in sorted(done.items(), key=lambda item: item[0].sequence):
            responses, message = self._verified(ask, response_of(future, NO_READ_RESPONSE))
            effects += core.on_response(ask.sequence, responses, message, now)
        return effects

    def _verified(self, ask: AskEntries, result: ReadResult) -> tuple[Sequence[EntryReply], str]:
        """Returns the replies before the first damaged copy, and the error message."""
        ledger_id, first = ask.group.ledger_id, ask.group.first_entry
        entries = leading_entries(result.responses)
        intact = envelope.count_intact(entries, ledger_id, first)
        try:
            if intact < len(entries):
                envelope.verify(entries[intact], ledger_id, first + intact)
        except envelope.DamagedEnvelope as damage:
            detail = f"ledger=`{ledger_id}` entry=`{first + intact}` damage=`{damage}`"
            log_report(Report(ReportKind.DAMAGED_ENTRY, ask.bookie, detail), self._metrics)
            return (*result.responses[:intact], EntryReply(EntryOutcome.UNKNOWN)), f"damaged: {damage}"
        return result.responses, result.message


def entries_of(first: int, envelopes: Sequence[bytes]) -> list[Entry]:
    fields = zip(count(first), envelope.payloads(envelopes), envelope.lacs(envelopes), envelopes)
    return list(map(tuple.__new__, repeat(Entry), fields))  # Calling the class would run Python code for each entry.
