"""Handles ledgers that moved after a metadata backup, so that the restored metadata lists their former bookies.

After a restore (see `bookie/garbage_collector.py`), a bookie can hold ledgers whose records do not list it. These are
its *displaced* copies. For each such ledger, the bookie queries the listed bookies. If one of them lacks the ledger,
this bookie replaces that bookie through a copy task, as in a rebalancing move. The task finds all entries already in
place, so only the record changes. The garbage collector keeps the ledger until all listed bookies have it.

The backup may also predate copies that were added for a higher policy. If the ledger is below its policy, this bookie
adds itself to the record in the same way. No reader would find the copy otherwise, so the loss of the listed bookies
would make the ledger unreadable until their repair. The copy is also kept while the policy is undecided.

If all listed bookies are permanently gone, the auditor assigns replacements, which find no source to copy from. Only
one copy of a ledger can run at a time, so such a stalled copy blocks all other copies of the ledger. This bookie
therefore makes itself the target of that copy.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace

import structlog

from magnetar.ledger.placement.promises import Promises, ReadPromises, no_promises
from magnetar.ledger.transport.bookie_rpc import BookieRpc, Bookies, EntryOutcome, ReadGroup
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord, decode_copy
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import NEW_COPY, CopyReason, CopyTask, LedgerRecord
from magnetar.metadata.store import MetadataStore, MetadataUnavailable
from magnetar.metadata.txns import copies
from magnetar.metadata.txns.copies import StoredLedger, StoredTask
from magnetar.repair.copying import NO_SOURCE, runs_of
from magnetar.repair.replicator import Replicator
from magnetar.runtime.supervisor import Supervisor

PASS_S = 10.0
TASKS_MAX = 64
"""No tasks are created while this bookie has this many copy tasks, not counting tasks that found no source."""

log = structlog.get_logger("magnetar.repair")


class DisplacedCopies:
    """Periodically offers this bookie's displaced copies as replacements for listed bookies that lack the ledger.

    Args:
        displaced: Returns the ledgers that this bookie stores although their closed records assign them to other
            bookies.
        found_elsewhere: Called for each displaced ledger that all of its listed bookies have.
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
        promises: ReadPromises = no_promises,
    ) -> None:
        self._promises = promises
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
        self.supervisor = Supervisor(log)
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
                self.supervisor.forget(self)
            except (MetadataUnavailable, DamagedRecord) as reason:
                log.info(
                    "the search for displaced copies is waiting for the metadata store",
                    bookie=self._bookie_id,
                    reason=str(reason),
                )
            except Exception as error:
                self.supervisor.report_bug(error, "find displaced copies", self, bookie=self._bookie_id)

    async def offer(self) -> None:
        """Runs one pass over the displaced ledgers. Raises MetadataUnavailable or DamagedRecord."""
        promises: Promises | None = None
        for ledger_id in sorted(self._displaced()):
            if sum(not task.problem.startswith(NO_SOURCE) for task in self._replicator.tasks()) >= TASKS_MAX:
                return
            ledger = await self._records.closed_ledger(ledger_id)
            if ledger is None or self._bookie_id in ledger.record.roles():
                continue
            missing = await self._missing(ledger.record)
            if missing and await self._take_over(ledger):
                continue
            promises = promises or await self._promises()
            task = await self._replacement(ledger.record, missing) or await self._addition(ledger.record, promises)
            if task is not None:
                await self._order(ledger, task)
            elif not missing and not promises.may_need_copy(ledger.record):
                self._found_elsewhere(ledger_id)

    async def _take_over(self, ledger: StoredLedger) -> bool:
        """Makes this bookie the target of the copy in progress, if that copy has no source and the entries are here."""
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
        """Stores the task.

        If a task for the same replica slot exists, it is kept. The exception is a task that tries to fill gaps on the
        listed bookie and has found no source, which is replaced.
        """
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
        """Returns the bookies listed in the record that lack the ledger or do not respond."""
        return {
            slot for slot in record.bookies() if not await _has(self._bookies.rpc(slot), record, _ends(record, slot))
        }

    async def _replacement(self, record: LedgerRecord, missing: Collection[str]) -> CopyTask | None:
        """Returns a task in which this bookie replaces a bookie that lacks the ledger, preferably in its own rack."""
        racks = {bookie.bookie_id: bookie.rack for bookie in self._bookies.registered()}
        own_rack = racks.get(self._bookie_id)
        for slot in sorted(missing & racks.keys(), key=lambda name: (racks[name] != own_rack, name)):
            if await _has(self._local, record, _ends(record, slot)):
                return self._task(record, slot)
        return None

    async def _addition(self, record: LedgerRecord, promises: Promises) -> CopyTask | None:
        """Returns a task that adds this bookie to the record, if it has a copy that the ledger's policy needs."""
        wanted = promises.to_add(record)
        if wanted is None or not await _has(self._local, record, _ends(record, NEW_COPY)):
            return None
        return replace(self._task(record, NEW_COPY), ack_quorum=wanted.ack_quorum)

    def _task(self, record: LedgerRecord, slot: str) -> CopyTask:
        return CopyTask(record.ledger_id, slot, self._bookie_id, CopyReason.REBALANCE, created_us=self._now_us())


def _ends(record: LedgerRecord, slot: str) -> tuple[int, ...]:
    """Returns the first and last entry that the bookie in the replica slot stores, or an empty tuple if it has none."""
    if slot == NEW_COPY:
        return (0, record.last_entry) if record.last_entry >= 0 else ()
    runs = list(runs_of(record, CopyTask(record.ledger_id, slot, slot, CopyReason.REBALANCE)))
    return (runs[0].first, runs[-1].last) if runs else ()


async def _has(bookie: BookieRpc, record: LedgerRecord, entries: Collection[int]) -> bool:
    for entry in entries:
        group = ReadGroup(record.ledger_id, record.epoch, record.token, entry, entry, headers_only=True)
        responses = (await bookie.read(group)).responses
        if not responses or responses[0].outcome is not EntryOutcome.HAVE:
            return False
    return True
