"""Reads rebalancing operations, and the metadata snapshots on which decisions about them are based."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from magnetar.metadata import listing
from magnetar.metadata.cluster.cluster_records import ClusterRecords
from magnetar.metadata.model.codec import (
    DamagedRecord,
    decode_bookie,
    decode_drain,
    decode_loss,
    decode_moves,
    decode_operation,
)
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import (
    BookieRegistration,
    CopyMove,
    CopyOperation,
    CopyTask,
    LedgerRecord,
    Move,
    MoveState,
    Operation,
    OperationState,
    RepairSettings,
)
from magnetar.metadata.store import MetadataStore
from magnetar.metadata.txns.copies import StoredTask
from magnetar.repair.rebalance.operation_txns import StoredOperation, number
from magnetar.repair.rebalance.planner import LedgerSnapshot
from magnetar.repair.rebalance.progress import MoveT

MOVE_PAGES = 8
"""The number of pages read per request. A page of moves is at most a few hundred kilobytes."""


@dataclass(slots=True)
class BookieListing:
    """A listing of the bookies and the copy tasks.

    Attributes:
        revision: The store's revision when the listing began. Anything that changed later has a higher revision.
        sessions: The revision at which each bookie's session began.
    """

    revision: int
    bookies: dict[str, BookieRegistration] = field(default_factory=dict)
    sessions: dict[str, int] = field(default_factory=dict)
    draining: set[str] = field(default_factory=set)
    given_up: set[str] = field(default_factory=set)
    settings: RepairSettings = field(default_factory=RepairSettings)
    tasks: list[StoredTask] = field(default_factory=list)

    def snapshot(self) -> LedgerSnapshot:
        """Returns the listing as a LedgerSnapshot without any ledgers."""
        return LedgerSnapshot(self.revision, self.bookies, self.sessions, (), {}, self.draining)


class OperationRecords:
    """Reads the records of rebalancing. As in ClusterRecords, each call returns a complete result or raises."""

    def __init__(self, store: MetadataStore, keyspace: Keyspace) -> None:
        self._store = store
        self._keyspace = keyspace
        self._records = ClusterRecords(store, keyspace)

    async def cluster(self) -> BookieListing:
        keys = self._keyspace
        found = [page async for page in listing.pages(self._store, keys.bookies_prefix())]
        cluster = BookieListing(found[0].revision)
        for item in (item for page in found for item in page.items):
            name = keys.parse_bookie(item.key)
            cluster.bookies[name] = decode_bookie(item.value)
            cluster.sessions[name] = item.create_revision
        cluster.draining = {
            decode_drain(item.value).bookie_id async for item in self._records.under(keys.bookie_drains_prefix())
        }
        losses = [decode_loss(item.value) async for item in self._records.under(keys.losses_prefix())]
        cluster.given_up = {loss.bookie_id for loss in losses if loss.given_up}
        cluster.settings = await self._records.repair()
        cluster.tasks = await self._records.copy_tasks()
        return cluster

    async def operations(self) -> list[StoredOperation[Operation]]:
        """Returns all operations, oldest first."""
        prefix = self._keyspace.operations_prefix()
        found = [StoredOperation(decode_operation(i.value), i.mod_revision) async for i in self._records.under(prefix)]
        return sorted(found, key=number)

    async def operation(self, operation_id: str) -> StoredOperation[Operation] | None:
        found = await self._store.get(self._keyspace.operation(operation_id))
        return None if found is None else StoredOperation(decode_operation(found.value), found.mod_revision)

    async def pages(self, operation_id: str) -> list[tuple[tuple[Move, ...], int]]:
        """Returns the moves of each page, together with the revision of the page's key."""
        prefix = self._keyspace.moves_prefix(operation_id)
        found = listing.items(self._store, prefix, page_keys=MOVE_PAGES)
        return [(decode_moves(item.value), item.mod_revision) async for item in found]

    async def moves(self, operation_id: str) -> list[Move]:
        return [move for moves, _ in await self.pages(operation_id) for move in moves]

    async def pending_moves(self, operations: type[Operation], moves: type[MoveT]) -> list[tuple[str, MoveT]]:
        """Returns the pending moves of the operations of this kind, each with its operation's id."""
        found: list[tuple[str, MoveT]] = []
        for stored in await self.operations():
            operation = stored.operation
            if isinstance(operation, operations) and operation.state in (OperationState.RUNNING, OperationState.PAUSED):
                name = operation.operation_id
                pending = of_kind(await self.moves(name), moves)
                found += ((name, move) for move in pending if move.state is MoveState.PENDING)
        return found

    async def snapshot(self) -> LedgerSnapshot:
        """Reads the snapshot that the planner takes as input."""
        cluster = await self.cluster()
        busy = {one.task.ledger_id: "it is waiting to be copied" for one in cluster.tasks}
        in_progress = {one.task.ledger_id: _move_of(one.task) for one in cluster.tasks if one.task.target}
        for name, move in await self.pending_moves(CopyOperation, CopyMove):
            busy[move.ledger_id] = f"{name} moves it"
            in_progress[move.ledger_id] = move
        ledgers: list[LedgerRecord] = []
        changed: dict[int, int] = {}
        async for stored in self._records.closed_ledgers():
            ledger_id = stored.record.ledger_id
            ledgers.append(stored.record)
            changed[ledger_id] = stored.revision
            if stored.revision > cluster.revision:
                busy.setdefault(ledger_id, "it changed while the plan was created")
        return LedgerSnapshot(
            cluster.revision, cluster.bookies, cluster.sessions, ledgers, changed, cluster.draining, busy, in_progress
        )


def of_kind(moves: Sequence[Move], kind: type[MoveT]) -> list[MoveT]:
    """Returns the moves, typed as `kind`. Raises DamagedRecord if any move is of another kind."""
    found = [move for move in moves if isinstance(move, kind)]
    if len(found) != len(moves):
        raise DamagedRecord(f"a stored operation has moves of the wrong kind: expected=`{kind.__name__}`")
    return found


def _move_of(task: CopyTask) -> CopyMove:
    return CopyMove(task.ledger_id, task.replica_slot, task.target, 0)
