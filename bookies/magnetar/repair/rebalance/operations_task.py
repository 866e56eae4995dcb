"""Runs the operations that rebalance bookies, in the process of the elected auditor.

A pass (see `operation_loop.py`) does the following for each unfinished operation:

1. Read the bookies and all copy tasks, and then the records of the ledgers that the step needs.
2. Decide the step (see `operations.py`).
3. Store the progress.
4. Withdraw and create tasks. Each transaction is conditional on the records on which the decision was based. If a
   transaction fails, the next pass decides again.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyMove, CopyOperation, OperationState
from magnetar.metadata.store import Compare, MetadataStore
from magnetar.metadata.txns.copies import CopyTxn, drop_orphan, give_up
from magnetar.repair.groups import in_groups
from magnetar.repair.metrics import RepairMetrics
from magnetar.repair.rebalance.operation_loop import HeldOperation, OperationLoop
from magnetar.repair.rebalance.operation_records import BookieListing
from magnetar.repair.rebalance.operation_txns import StoredOperation, create_tasks
from magnetar.repair.rebalance.operations import Observed, OperationStep, RunningOperation

PASS_S = 0.5
PASS_PAUSED_S = 2.0

log = structlog.get_logger("magnetar.repair")


class OperationsTask(OperationLoop[CopyOperation, CopyMove, RunningOperation]):
    """Runs bookie rebalancing operations by turning their moves into copy tasks. Call `run` while elected."""

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        metrics: RepairMetrics,
        *,
        now_us: Callable[[], int],
        pass_s: float = PASS_S,
    ) -> None:
        super().__init__(store, keyspace, now_us, CopyOperation, CopyMove, RunningOperation)
        self._metrics = metrics
        self._pass_s = pass_s

    async def _advance_all(self, live: Sequence[StoredOperation[CopyOperation]], leader: Compare) -> float | None:
        self._report(live)
        if not live:
            return None
        cluster = await self._operation_records.cluster()
        for stored in live:
            await self._advance(stored, cluster, leader)
        return PASS_PAUSED_S if all(one.operation.state is OperationState.PAUSED for one in live) else self._pass_s

    def _report(self, live: Sequence[StoredOperation[CopyOperation]]) -> None:
        operations = [one.operation for one in live]
        remaining = sum(one.size_bytes - one.bytes_done - one.bytes_skipped for one in operations)
        self._metrics.rebalance_remaining.set(remaining)
        self._metrics.rebalance_problems.set(sum(len(one.problems) for one in operations))

    async def _advance(self, stored: StoredOperation[CopyOperation], cluster: BookieListing, leader: Compare) -> None:
        held = await self._held(stored)
        drained = [name for name, by in cluster.draining.items() if by == stored.operation.operation_id]
        seen = Observed(
            self._now_us(), cluster.snapshot(), cluster.given_up, cluster.settings.enabled, cluster.tasks, {}, drained
        )
        before = held.core.operation
        ledger_ids = held.core.to_read(seen)
        found = await in_groups(self._records.closed_ledger, ledger_ids)
        step = held.core.step(replace(seen, ledgers=dict(zip(ledger_ids, found, strict=True))))
        if held.core.operation == before or await self._store_progress(held, leader):
            await self._carry_out(held, step, leader)

    async def _carry_out(self, held: HeldOperation[RunningOperation], step: OperationStep, leader: Compare) -> None:
        name = held.core.operation.operation_id
        txns = [give_up(self._keyspace, ledger, task, None) for ledger, task in step.withdraw]
        txns += [drop_orphan(self._keyspace, task) for task in step.orphans]
        await in_groups(self._send, txns)
        for txn in create_tasks(self._keyspace, name, held.revision, step.create, leader):
            await self._send(txn)

    async def _send(self, txn: CopyTxn) -> None:
        """Runs the transaction. A failed condition means that a record has changed, and the next pass decides again."""
        result = await self._store.txn(txn.compares, txn.operations)
        if not result.succeeded:
            log.info("a rebalancing step conflicted with a concurrent change: trying again")
