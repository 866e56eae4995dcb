"""Reads ledgers that may have been deleted, or may still be written, without changing them."""

import asyncio
from collections.abc import AsyncIterator

from magnetar.broker.undo.history import History
from magnetar.ledger.client import EntryUnavailable, LedgerClient, ReadError, ReaderTask
from magnetar.ledger.transport.bookie_rpc import EntryOutcome, LacQuery
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.records import NO_ENTRY, VACANT, LedgerRecord, LedgerState
from magnetar.wire import envelope

RETRY_S = 0.2


class OldLedgers:
    """The ledgers of one restore. The methods raise ReadError for a ledger that is gone or unavailable."""

    def __init__(self, client: LedgerClient, records: ClusterRecords, history: History) -> None:
        self._client = client
        self._bookies = client.bookies
        self._records = records
        self._history = history
        self._open: dict[int, ReaderTask] = {}
        """The readers of ledgers that were not closed. Each keeps the end that the ledger had when it was found."""

    async def reader(self, shard_id: int, ledger_id: int) -> ReaderTask:
        """Returns a reader for the ledger's newest record, because a ledger may have moved to other bookies."""
        if ledger_id in self._open:
            return self._open[ledger_id]
        stored = await self._records.closed_ledger(ledger_id)
        record = stored.record if stored is not None else await self._history.last_ledger(shard_id, ledger_id)
        if record is None:
            raise EntryUnavailable(ledger_id, 0, {"history": "no record"})
        if record.state is LedgerState.CLOSED:
            return self._client.reader(record)
        last_entry = await self._last_entry(record)
        self._open[ledger_id] = self._client.reader(record, lac=lambda: last_entry)
        return self._open[ledger_id]

    async def payloads(self, reader: ReaderTask, first: int = 0, last: int | None = None) -> AsyncIterator[bytes]:
        """Yields the entries `first` to `last`, which by default is the ledger's last entry."""
        last = reader.last_entry if last is None else last
        while first <= last:
            try:
                async with self._client.priority.turn():
                    entries = await reader.read(first, last)
            except EntryUnavailable:
                await asyncio.sleep(RETRY_S)
                entries = await reader.read(first, last)
            first += len(entries)
            for entry in entries:
                yield bytes(entry.payload)

    async def ends(self, reader: ReaderTask) -> list[bytes]:
        """Returns the first and the last entry, or nothing if the ledger is empty."""
        ids = (0, reader.last_entry) if reader.last_entry != NO_ENTRY else ()
        return [payload for entry_id in ids async for payload in self.payloads(reader, entry_id, entry_id)]

    async def size_bytes(self, shard_id: int, ledger_id: int) -> int:
        """Returns the size of a ledger that is not empty, which its last entry records."""
        reader = await self.reader(shard_id, ledger_id)
        [entry] = await reader.read(reader.last_entry, reader.last_entry)
        return envelope.peek(entry.envelope).length

    async def _last_entry(self, record: LedgerRecord) -> int:
        """Finds the end of a ledger as a recovery does, but sets no fence, which would stop a running writer.

        The result includes every entry that was confirmed before the call, and perhaps some unconfirmed entries.
        """
        fragment, query = record.fragments[-1], LacQuery(record.ledger_id, record.epoch, record.token)
        members = [bookie for bookie in fragment.bookies if bookie != VACANT]
        results = await asyncio.gather(*(self._bookies.rpc(bookie).read_lac(query) for bookie in members))
        silent = {
            b: one.message for b, one in zip(members, results, strict=True) if one.outcome is EntryOutcome.UNKNOWN
        }
        if len(silent) >= record.ack_quorum:
            raise EntryUnavailable(record.ledger_id, fragment.first_entry, silent)
        stored = [result for result in results if result.outcome is EntryOutcome.HAVE]
        last = max([fragment.first_entry - 1, *(result.lac for result in stored)])
        highest = max([last, *(result.last_entry for result in stored)])
        reader = self._client.reader(record, lac=lambda: highest)
        try:
            while last < highest:
                last += len(await reader.read(last + 1, highest))
        except ReadError as error:
            denials = sum(response.startswith(EntryOutcome.PROVABLY_NOT.name) for response in error.responses.values())
            if denials <= record.write_quorum - record.ack_quorum:
                raise
        return last
