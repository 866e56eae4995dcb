"""The loop that runs rebalancing operations, shared by bookie rebalancing and broker rebalancing.

Each kind of operation is run by one elected process in the cluster. That process only caches what is in the metadata
store, so the next elected process can take over. An operation is read again when an operator has paused, cancelled or
throttled it, and when a condition in one of its transactions fails.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

import structlog

from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import CopyOperation, Operation
from magnetar.metadata.store import Change, Compare, KeyValue, MetadataStore, MetadataUnavailable
from magnetar.metadata.watch_prefix import Follower
from magnetar.repair.rebalance.operation_records import OperationRecords, of_kind
from magnetar.repair.rebalance.operation_txns import StoredOperation, store_progress
from magnetar.repair.rebalance.progress import MoveT, OperationProgress, OperationT
from magnetar.runtime.supervisor import Supervisor

RETRY_S = 1.0

log = structlog.get_logger("magnetar.repair")

CoreT = TypeVar("CoreT", bound=OperationProgress[Any, Any])


class HeldOperation[CoreT: OperationProgress[Any, Any]]:
    """An operation, and the revisions at which its record and pages were last read or written."""

    def __init__(self, core: CoreT, revision: int, page_revisions: dict[int, int]) -> None:
        self.core = core
        self.revision = revision
        self.page_revisions = page_revisions


class OperationLoop(ABC, Generic[OperationT, MoveT, CoreT]):  # noqa: UP046
    """The base class for running one kind of rebalancing operation.

    Args:
        operations: The class of the operations to run.
        moves: The class of their moves.
        core: Creates the state machine for an operation from its record and its pages of moves.
    """

    def __init__(
        self,
        store: MetadataStore,
        keyspace: Keyspace,
        now_us: Callable[[], int],
        operations: type[OperationT],
        moves: type[MoveT],
        core: Callable[[OperationT, Sequence[Sequence[MoveT]]], CoreT],
    ) -> None:
        self.supervisor = Supervisor(log)
        self._operations = operations
        self._moves: type[MoveT] = moves
        self._core: Callable[[OperationT, Sequence[Sequence[MoveT]]], CoreT] = core
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)
        self._operation_records = OperationRecords(store, keyspace)
        self._now_us = now_us
        self._running: dict[str, HeldOperation[CoreT]] = {}
        self._changed = asyncio.Event()

    @abstractmethod
    async def _advance_all(self, live: Sequence[StoredOperation[OperationT]], leader: Compare) -> float | None:
        """Advances the operations.

        Returns the delay until the next pass, or None to wait until an operation changes.
        """

    @abstractmethod
    def _report(self, live: Sequence[StoredOperation[OperationT]]) -> None:
        """Sets the gauges for these operations."""

    async def run(self, leader: Compare) -> None:
        """Runs until cancelled, retrying after errors.

        `leader` is a transaction condition that holds while this process is elected.
        """
        follower = Follower(self._store, self._keyspace.operations_prefix(), self._on_listed, self._on_changed)
        self._running.clear()
        try:
            while True:
                try:
                    await follower.start()
                    break
                except MetadataUnavailable:
                    await asyncio.sleep(RETRY_S)
            while True:
                await self._wait(await self._pass(leader))
        finally:
            self._running.clear()
            self._report(())
            self.supervisor.forget(self)
            await follower.close()

    def _on_listed(self, _items: Sequence[KeyValue]) -> None:
        self._changed.set()

    def _on_changed(self, _changes: Sequence[Change]) -> None:
        self._changed.set()

    async def _wait(self, pause_s: float | None) -> None:
        """Sleeps for `pause_s`, or until an operation changes if `pause_s` is None."""
        if pause_s is not None:
            await asyncio.sleep(pause_s)
        else:
            await self._changed.wait()
        self._changed.clear()

    async def _pass(self, leader: Compare) -> float | None:
        try:
            live = [
                StoredOperation(one.operation, one.revision)
                for one in await self._operation_records.operations()
                if isinstance(one.operation, self._operations) and not one.operation.ended_us
            ]
            names = {one.operation.operation_id for one in live}
            self._running = {name: held for name, held in self._running.items() if name in names}
            pause_s = await self._advance_all(live, leader)
        except (MetadataUnavailable, DamagedRecord) as reason:
            log.warning("rebalancing interrupted: trying again", reason=str(reason))
        except Exception as error:
            self.supervisor.report_bug(error, "rebalance", self)
        else:
            self.supervisor.forget(self)
            return pause_s
        self._running.clear()
        return RETRY_S

    async def _held(self, stored: StoredOperation[OperationT]) -> HeldOperation[CoreT]:
        name = stored.operation.operation_id
        held = self._running.get(name)
        if held is None or held.revision != stored.revision:
            pages = await self._operation_records.pages(name)
            core = self._core(stored.operation, [of_kind(moves, self._moves) for moves, _ in pages])
            revisions = {number: revision for number, (_, revision) in enumerate(pages)}
            held = self._running[name] = HeldOperation(core, stored.revision, revisions)
        return held

    async def _store_progress(self, held: HeldOperation[CoreT], leader: Compare) -> bool:
        """Stores the operation's progress.

        Returns False if the operation was changed concurrently. The next pass then reads it again.
        """
        core = held.core
        pages = {number: core.pages[number] for number in sorted(core.changed)}
        txn = store_progress(self._keyspace, core.operation, held.revision, pages, held.page_revisions, leader)
        result = await self._store.txn(txn.compares, txn.operations)
        if not result.succeeded:
            self._running.pop(core.operation.operation_id, None)
            return False
        held.revision = result.revision
        held.page_revisions.update(dict.fromkeys(pages, result.revision))
        core.changed.clear()
        if core.operation.ended_us:
            _log_end(core.operation)
        return True


def _log_end(operation: Operation) -> None:
    sizes = {"bytes_done": operation.bytes_done} if isinstance(operation, CopyOperation) else {}
    log.info(
        "rebalancing ended",
        operation=operation.operation_id,
        state=operation.state.name,
        moves_done=operation.moves_done,
        moves_skipped=operation.moves_skipped,
        **sizes,
    )
