"""Copies that restored metadata looks for at their former bookies: the ledger has moved since the backup was made.

While the metadata may be older than the bookies (`collector.py`), a bookie has ledgers whose records do not name it.
For each it asks the bookies that are named. If one of them lacks the ledger, this bookie takes its place by a copy task
like that of a rebalancing: it finds all entries here, and only the record changes. Until all that are named have the
ledger, the collector keeps it.

If all that are named are gone for good, the auditor lets others replace them, which find no source. Such a copy claims
the ledger, and keeps every other one out. So this bookie takes its place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace

import structlog

from magnetar.ledger.transport.bookie_rpc import BookieRpc, Bookies, EntryOutcome, ReadGroup
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_copy
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyReason, CopyTask, LedgerRecord
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.metadata.txns import copies
from magnetar.metadata.txns.copies import StoredLedger, StoredTask
from magnetar.repair.copying import NO_SOURCE, runs_of
from magnetar.repair.replicator import Replicator

PASS_S = 10.0
TASKS_MAX = 64
"""No more are created while this bookie has as many copy tasks that are not without a source."""

log = structlog.get_logger("magnetar.repair")


class DisplacedCopies:
    """displaced         returns ledgers that are stored here, and that closed records assign to others
    found_elsewhere   is called for each of them that all these others have
    """

    def __init__(
        self,
        bookie_id: str,
        local: BookieRpc,
        replicator: Replicator,
        bookies: Bookies,
        store: MetadataStore,
        keyspace: Keyspace,
        displaced: Callable[[], Collection[int]],
        found_elsewhere: Callable[[int], object],
        now_us: Callable[[], int],
    ) -> None:
        self._bookie_id = bookie_id
        self._local = local
        self._replicator = replicator
        self._bookies = bookies
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._displaced = displaced
        self._found_elsewhere = found_elsewhere
        self._now_us = now_us
        self._root: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._root = asyncio.create_task(self._run(), name=f"displaced copies {self._bookie_id}")

    async def stop(self) -> None:
        if self._root is not None:
            self._root.cancel()
            await asyncio.gather(self._root, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(PASS_S)
            try:
                await self.offer()
            except (MetadataUnavailable, DamagedRecord) as reason:
                log.info("displaced copies wait for the metadata store", bookie=self._bookie_id, reason=str(reason))
            except Exception:
                log.exception("looking for displaced copies failed", bookie=self._bookie_id)

    async def offer(self) -> None:
        """One pass. Raises MetadataUnavailable, DamagedRecord."""
        for ledger_id in sorted(self._displaced()):
            if sum(not task.problem.startswith(NO_SOURCE) for task in self._replicator.tasks()) >= TASKS_MAX:
                return
            ledger = await self._records.closed_ledger(ledger_id)
            if ledger is None or self._bookie_id in ledger.record.roles():
                continue
            missing = await self._missing(ledger.record)
            if not missing:
                self._found_elsewhere(ledger_id)
                continue
            if await self._take_over(ledger):
                continue
            task = await self._replacement(ledger.record, missing)
            if task is not None:
                await self._order(ledger, task)

    async def _take_over(self, ledger: StoredLedger) -> bool:
        """Makes this bookie the target of the copy in progress, if that finds no source, and the entries are here."""
        record = ledger.record
        if record.copy is None:
            return False
        slot = record.copy.replaces
        found = await self._store.get(self._keyspace.copy(record.ledger_id, slot))
        if found is None:
            return False
        stalled = StoredTask(decode_copy(found.value), found.mod_revision)
        if not stalled.task.problem.startswith(NO_SOURCE) or not await _has(self._local, record, _ends(record, slot)):
            return False
        task = replace(stalled.task, target=self._bookie_id, problem="")
        txn = copies.give_up(self._keyspace, ledger, stalled, task)
        return (await self._store.txn(txn.compares, txn.operations)).succeeded

    async def _order(self, ledger: StoredLedger, task: CopyTask) -> None:
        """Another task of this replica slot comes first, unless the bookie there found no copy to complete its own."""
        found = await self._store.get(self._keyspace.copy(task.ledger_id, task.replica_slot))
        if found is None:
            txn = copies.create_task(self._keyspace, ledger, task)
        else:
            stalled = StoredTask(decode_copy(found.value), found.mod_revision)
            if not (stalled.task.completes and stalled.task.problem.startswith(NO_SOURCE)):
                return
            txn = copies.change_task(self._keyspace, stalled, task)
        await self._store.txn(txn.compares, txn.operations)

    async def _missing(self, record: LedgerRecord) -> set[str]:
        """The bookies that the record names and that lack the ledger, or do not answer."""
        return {
            slot for slot in record.bookies() if not await _has(self._bookies.rpc(slot), record, _ends(record, slot))
        }

    async def _replacement(self, record: LedgerRecord, missing: Collection[str]) -> CopyTask | None:
        """The task by which this bookie replaces one that lacks the ledger, one of its own rack if possible."""
        racks = {bookie.bookie_id: bookie.rack for bookie in self._bookies.registered()}
        own_rack = racks.get(self._bookie_id)
        for slot in sorted(missing & racks.keys(), key=lambda name: (racks[name] != own_rack, name)):
            if await _has(self._local, record, _ends(record, slot)):
                return self._task(record, slot)
        return None

    def _task(self, record: LedgerRecord, slot: str) -> CopyTask:
        return CopyTask(record.ledger_id, slot, self._bookie_id, CopyReason.REBALANCE, created_us=self._now_us())


def _ends(record: LedgerRecord, slot: str) -> tuple[int, ...]:
    """The first and the last entry that the bookie in this replica slot stores; empty if it stores none."""
    runs = list(runs_of(record, CopyTask(record.ledger_id, slot, slot, CopyReason.REBALANCE)))
    return (runs[0].first, runs[-1].last) if runs else ()


async def _has(bookie: BookieRpc, record: LedgerRecord, entries: Collection[int]) -> bool:
    for entry in entries:
        group = ReadGroup(record.ledger_id, record.epoch, record.token, entry, entry, headers_only=True)
        responses = (await bookie.read(group)).responses
        if not responses or responses[0].outcome is not EntryOutcome.HAVE:
            return False
    return True
